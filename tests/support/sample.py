"""Choose the cases of each test that a plain `tests/run` has time for. The choice is the same in every run.

Only tests that are marked `servers` or `slow` lose cases. Such a test still runs on each transport, and there with each
value of each parameter, except that the SQL databases share the values and the claim strategies between them.
PostgreSQL, MariaDB and MySQL stand in for each other, except in the tests of one dialect.

A test that is marked `costly` has one case on each transport, where all SQL databases count as one transport. A test
that is marked `every_case` loses nothing. If a test has both markers, `costly` decides.
"""

import re
import zlib
from collections import defaultdict

TRANSPORTS = ("memory", "sqlite", "amqp", "postgres", "mysql", "pubsub")
_SQL = ("sqlite", "postgres", "mysql")
_BACKEND = re.compile(r"(sqlite|server|mariadb|mysql) (lease|tables|row lock|advisory)")
_SQL_SERVER = re.compile(r"^(postgres|mariadb|mysql)(?= |$)")
_MYSQL_DIALECT = "tests/sql/mysql/"


def needs(transports, parameters):
    """Return what a case contributes. The chosen cases of a test must together contribute as much as all of them."""
    place = frozenset("sql" if name in _SQL else name for name in transports)
    found = {("transports", frozenset(_SQL_SERVER.sub("server", name) for name in transports)), ("place", place)}
    for name, value in parameters.items():
        if isinstance(value, str) and (backend := _BACKEND.match(value)):
            found |= {("server", backend[1]), ("strategy", backend[2])}
        else:  # pytest passes the same object to every case that has the value
            found.add((place, name, repr(value) if isinstance(value, str | int | float | bytes) else id(value)))
    return found


def parameters_of(item):
    """Return the parameters of a pytest item, with one name for the SQL servers that stand in for each other."""
    if item.nodeid.startswith(_MYSQL_DIALECT):
        return item.callspec.params
    return {
        name: _SQL_SERVER.sub("server", value) if isinstance(value, str) else value
        for name, value in item.callspec.params.items()
    }


def shuffled(cases):
    """Return the names of the cases in an order that differs between tests, so that they get different combinations."""
    return sorted(cases, key=lambda name: zlib.crc32(name.encode()))


def cover(cases, given):
    """Return few cases that contribute everything that is not `given`."""
    order, chosen = shuffled(cases), set()
    missing = set().union(*cases.values()) - given

    def merit(name):
        """Of the cases that contribute most, prefer one on SQLite. A server takes several times as much CPU."""
        return len(cases[name] & missing), ("transports", frozenset({"sqlite"})) in cases[name]

    while missing:
        best = max(order, key=merit)
        chosen.add(best)
        missing -= cases[best]
    return chosen


def one_in_each_place(cases):
    """Return one case for each transport. The SQL databases get one between them, and take turns from test to test."""
    chosen = {}
    for name in shuffled(cases):
        place = next(need for need in cases[name] if need[0] == "place")
        chosen.setdefault(place, name)
    return set(chosen.values())


def left_out(items):
    """Return the ids of the pytest items that are not in the sample."""
    tests, given = defaultdict(dict), defaultdict(set)  # the second has what the cases that always run contribute
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if not hasattr(item, "callspec"):
            continue
        test = item.nodeid.partition("[")[0]
        found = needs(frozenset(marks.intersection(TRANSPORTS)), parameters_of(item))
        if marks & {"servers", "slow", "costly"} and ("costly" in marks or "every_case" not in marks):
            tests[test, "costly" in marks][item.nodeid] = found
        else:
            given[test] |= found
    unwanted = set()
    for (test, is_costly), cases in tests.items():
        unwanted |= cases.keys() - (one_in_each_place(cases) if is_costly else cover(cases, given[test]))
    return unwanted
