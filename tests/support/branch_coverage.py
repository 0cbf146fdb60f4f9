"""The pytest plugin behind `tests/run --coverage`. It measures the xdist workers, but not their child processes.

SlipCover removes each probe once it has fired. A tracing tool triples the CPU time, which changes what the tests on a
real clock exercise.
"""

import json
import os
from contextlib import ExitStack
from functools import reduce
from pathlib import Path

import pytest
import slipcover

PACKAGES = ["settlement", "actors", "links"]
REPORT = Path(".run/coverage.json")

_recorder = slipcover.Slipcover(branch=True, immediate=True)
_reports = []
_import_hook = ExitStack()
if "PYTEST_XDIST_WORKER" in os.environ:  # at import, because conftest.py files import the library
    _import_hook.enter_context(slipcover.ImportManager(_recorder, slipcover.FileMatcher(sources=PACKAGES)))


@pytest.hookimpl(tryfirst=True)
def pytest_sessionfinish(session):
    _import_hook.close()
    if hasattr(session.config, "workeroutput"):
        session.config.workeroutput["coverage"] = json.dumps(_recorder.get_coverage())


def pytest_testnodedown(node):
    if report := getattr(node, "workeroutput", {}).get("coverage"):
        _reports.append(json.loads(report))


def pytest_terminal_summary(terminalreporter):
    if not _reports:
        return
    merged = reduce(slipcover.merge_coverage, _reports)
    REPORT.parent.mkdir(exist_ok=True)
    REPORT.write_text(json.dumps(merged))
    for kind in ("lines", "branches"):
        covered = merged["summary"][f"covered_{kind}"]
        total = covered + merged["summary"][f"missing_{kind}"]
        terminalreporter.write_line(f"{covered} of {total} {kind} covered ({covered / total:.2%}); see {REPORT}")
