"""Choose the cases of each test that a plain `tests/run` has time for. The choice is the same in every run.

Only tests that are marked `servers` or `slow` lose cases. Such a test still runs on each transport, and there with each
value of each parameter, except that PostgreSQL and MySQL share the values and the claim strategies between them. The
markers `costly` and `every_case` ask for fewer cases or for all.
"""

import re
import zlib
from collections import defaultdict

TRANSPORTS = ("memory", "sqlite", "amqp", "postgres", "mysql", "pubsub")
_BACKEND = re.compile(r"(postgres|mariadb|mysql) (lease|tables|row lock|advisory)")


def needs(transports, parameters):
    """Return what a case contributes. The chosen cases of a test must together contribute as much as all of them."""
    found = {(transports,)}
    place = frozenset("postgres" if name == "mysql" else name for name in transports)
    for name, value in parameters.items():
        if isinstance(value, str) and (backend := _BACKEND.match(value)):
            found |= {("server", backend[1]), ("strategy", backend[2])}
        else:  # pytest passes the same object to every case that has the value
            found.add((place, name, repr(value) if isinstance(value, str | int | float | bytes) else id(value)))
    return found


def cover(cases, enough):
    """Given what each case contributes, return few cases that contribute everything for which `enough` is true."""
    order = sorted(cases, key=lambda name: zlib.crc32(name.encode()))  # different tests get different combinations
    missing, chosen = set().union(*cases.values()), set()
    while required := set(filter(enough, missing)):
        best = max((name for name in order if cases[name] & required), key=lambda name: len(cases[name] & missing))
        chosen.add(best)
        missing -= cases[best]
    return chosen


def left_out(items):
    """Return the ids of the pytest items that are not in the sample."""
    tests = defaultdict(dict)
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if hasattr(item, "callspec") and marks & {"servers", "slow", "costly"} and "every_case" not in marks:
            transports = frozenset(marks.intersection(TRANSPORTS))
            test = item.nodeid.partition("[")[0], "costly" in marks
            tests[test][item.nodeid] = needs(transports, item.callspec.params)
    return {
        name
        for (_, costly), cases in tests.items()
        for name in cases.keys() - cover(cases, _is_transport if costly else bool)
    }


def _is_transport(need):
    return len(need) == 1
