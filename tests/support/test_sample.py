"""The cases that a plain tests/run chooses."""

from itertools import product
from types import SimpleNamespace

import pytest

from tests.support.sample import left_out
from tests.support.sql_variants import BACKENDS

OUTCOMES = ("ack", "retry", "drop", "dead letter")


def chosen(*marks, name="test"):
    """Return the backends and outcomes that remain of a test that has all their combinations."""
    items = {}
    for backend, outcome in product(BACKENDS, OUTCOMES):
        found = [*backend.marks, *marks]
        items[backend.id, outcome] = SimpleNamespace(
            nodeid=f"{name}[{backend.id}-{outcome}]",
            callspec=SimpleNamespace(params={"variant": backend.id, "outcome": outcome}),
            iter_markers=found.__iter__,
        )
    unwanted = left_out(items.values())
    assert unwanted == left_out(reversed(items.values())), "every worker must choose the same cases"
    return {case for case, item in items.items() if item.nodeid not in unwanted}


def test_a_server_and_each_strategy_and_value_remain_and_quick_cases_all_do():
    (on_a_server,) = [name for name, _ in chosen() if "sqlite" not in name]
    assert on_a_server.endswith("row lock"), "SQLite has the other strategies, and all values"
    assert chosen() >= {*product(("sqlite lease", "sqlite advisory"), OUTCOMES)}


def servers_of(cases):
    return {backend.split()[0] for backend, _ in cases}


@pytest.mark.parametrize("marks", [[], [pytest.mark.costly]], ids=["plain", "costly"])
def test_the_databases_take_turns_from_test_to_test(marks):
    cases = set().union(*(chosen(*marks, name=f"test_{number}") for number in range(20)))
    assert servers_of(cases) == {"sqlite", "postgres", "mariadb", "mysql"}


def test_the_tests_of_their_dialect_run_on_both_mariadb_and_mysql():
    assert servers_of(chosen(name="tests/sql/mysql/test_it.py::test_it")) >= {"mariadb", "mysql"}


def test_a_costly_test_has_one_case_on_the_sql_databases():
    assert len(chosen(pytest.mark.costly)) == 1


def test_every_case_can_be_kept():
    assert len(chosen(pytest.mark.every_case)) == len(BACKENDS) * len(OUTCOMES)
