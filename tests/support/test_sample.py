"""The cases that a plain tests/run chooses."""

from itertools import product
from types import SimpleNamespace

import pytest

from tests.support.sample import left_out
from tests.support.sql_variants import BACKENDS

OUTCOMES = ("ack", "retry", "drop", "dead letter")


def chosen(*marks):
    """Return the backends and outcomes that remain of a test that has all their combinations."""
    items = {}
    for backend, outcome in product(BACKENDS, OUTCOMES):
        found = [*backend.marks, *marks]
        items[backend.id, outcome] = SimpleNamespace(
            nodeid=f"test[{backend.id}-{outcome}]",
            callspec=SimpleNamespace(params={"variant": backend.id, "outcome": outcome}),
            iter_markers=found.__iter__,
        )
    unwanted = left_out(items.values())
    assert unwanted == left_out(reversed(items.values())), "every worker must choose the same cases"
    return {case for case, item in items.items() if item.nodeid not in unwanted}


def test_each_server_strategy_and_value_remains_and_quick_cases_all_do():
    on_servers = {(*name.split(" ", 1), outcome) for name, outcome in chosen() if "sqlite" not in name}
    servers, strategies, _ = map(set, zip(*on_servers, strict=True))
    assert (servers, len(on_servers)) == ({"postgres", "mariadb", "mysql"}, 3)
    assert "row lock" in strategies, "SQLite has the other strategies, and all values"
    assert chosen() >= {*product(("sqlite lease", "sqlite advisory"), OUTCOMES)}


def test_a_costly_test_has_one_case_for_each_transport():
    assert sorted(name.replace("mariadb", "mysql").split()[0] for name, _ in chosen(pytest.mark.costly)) == [
        "mysql",
        "postgres",
        "sqlite",
    ]


def test_every_case_can_be_kept():
    assert len(chosen(pytest.mark.every_case)) == len(BACKENDS) * len(OUTCOMES)
