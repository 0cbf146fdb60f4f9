"""Skip the tests of a missing server, or fail them under `tests/run --require`."""

import os
from contextlib import contextmanager

import pytest

from tests.servers.packages import Unavailable

OPTIONAL = "optional server: "
"""The prefix of a skip reason that `--require` accepts, used for additional versions of a required server."""
IMPOSSIBLE = "impossible on this transport: "
"""The same for a test that the server is known to be unable to take."""


@contextmanager
def skip_if_unavailable(name, *, optional=False):
    """Skip the test if the block cannot install a server."""
    try:
        yield
    except Unavailable as error:
        pytest.skip(f"{OPTIONAL if optional else ''}{name} is unavailable: {error}")


def _reason_of(skipped):
    """pytest-trio replaces the skip of an async test by one without a reason, so look for the original."""
    original = skipped.__context__
    while isinstance(original, BaseExceptionGroup):
        original = original.exceptions[0]
    return str(skipped.msg or original)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Turn the skipped tests of a required transport into failures."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        required = [
            name for name in os.environ.get("SETTLEMENT_REQUIRE", "").split(",") if item.get_closest_marker(name)
        ]
        reason = _reason_of(call.excinfo.value)
        report.longrepr = (*report.longrepr[:2], f"Skipped: {reason}")
        if required and not reason.startswith((OPTIONAL, IMPOSSIBLE)):
            report.outcome, report.longrepr = "failed", f"{', '.join(required)} is required, but: {reason}"
    return report
