"""Choose the cases of each test that a plain `tests/run` has time for. The choice is the same in every run.

Only tests that are marked `servers` or `slow` lose cases. Such a test still runs on each transport, and there with each
value of each parameter, except that the SQL databases share the values and the claim strategies between them. The
markers `costly` and `every_case` ask for fewer cases or for all. If a test has both, `costly` decides.
"""

import re
import zlib
from collections import defaultdict

TRANSPORTS = ("memory", "sqlite", "amqp", "postgres", "mysql", "pubsub")
_SQL = ("sqlite", "postgres", "mysql")
_BACKEND = re.compile(r"(sqlite|postgres|mariadb|mysql) (lease|tables|row lock|advisory)")


def needs(transports, parameters):
    """Return what a case contributes. The chosen cases of a test must together contribute as much as all of them."""
    found = {(transports,)}
    place = frozenset("sql" if name in _SQL else name for name in transports)
    for name, value in parameters.items():
        if isinstance(value, str) and (backend := _BACKEND.match(value)):
            found |= {("server", backend[1]), ("strategy", backend[2])}
        else:  # pytest passes the same object to every case that has the value
            found.add((place, name, repr(value) if isinstance(value, str | int | float | bytes) else id(value)))
    return found


def cover(cases, enough, given):
    """Return few cases that contribute everything that is not `given` and for which `enough` is true."""
    order = sorted(cases, key=lambda name: zlib.crc32(name.encode()))  # different tests get different combinations
    missing, chosen = set().union(*cases.values()) - given, set()

    def merit(name):
        """Of the cases that contribute most, prefer one on SQLite. A server takes several times as much CPU."""
        return len(cases[name] & missing), (frozenset({"sqlite"}),) in cases[name]

    while required := set(filter(enough, missing)):
        best = max((name for name in order if cases[name] & required), key=merit)
        chosen.add(best)
        missing -= cases[best]
    return chosen


def left_out(items):
    """Return the ids of the pytest items that are not in the sample."""
    tests, given = defaultdict(dict), defaultdict(set)  # the second has what the cases that always run contribute
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if not hasattr(item, "callspec"):
            continue
        test = item.nodeid.partition("[")[0]
        found = needs(frozenset(marks.intersection(TRANSPORTS)), item.callspec.params)
        if marks & {"servers", "slow", "costly"} and ("costly" in marks or "every_case" not in marks):
            tests[test, "costly" in marks][item.nodeid] = found
        else:
            given[test] |= found
    return {
        name
        for (test, costly), cases in tests.items()
        for name in cases.keys() - cover(cases, _is_transport if costly else bool, given[test])
    }


def _is_transport(need):
    return len(need) == 1
