"""Rerun the core PostgreSQL tests on the operating system's version, if any, and on the oldest supported one."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.servers import packages
from tests.servers.postgres import server
from tests.support.availability import OPTIONAL, skip_if_unavailable

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
CORE = ["contract/test_settle", "contract/test_lease", "contract/test_advisory", "postgres/test_settle"]
SELECTION = ["-m", "postgres and not long", "-k", "not slow_handler"]


def run_tests(binaries: Path, *names: str) -> None:
    with server(binaries, max_connections="200", full_page_writes="off") as url:
        files = [f"tests/sql/{name}.py" for name in names]
        result = subprocess.run(
            [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *SELECTION, *files],
            cwd=ROOT,
            env={**os.environ, "TEST_POSTGRES_URL": url},
            check=False,
            capture_output=True,
            text=True,
            timeout=500,
        )
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.long
def test_core_tests_pass_on_the_system_postgres() -> None:
    binaries = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: int(path.parts[-3]))
    if not binaries:
        pytest.skip(f"{OPTIONAL}no /usr/lib/postgresql/*/bin/initdb")
    run_tests(binaries[-1].parent, *CORE, "postgres/test_row_lock", "postgres/test_advisory", "postgres/test_prepared")


@pytest.mark.long
def test_core_tests_pass_on_postgres_12() -> None:
    """Many other tests set up their cases with functions or syntax that version 12 lacks."""
    with skip_if_unavailable("PostgreSQL 12"):
        prefix = packages.conda("postgresql", "12")
    more = ("conformance", "create", "ddl", "fifo", "idle", "isolation", "many_jobs", "outbox", "publish")
    run_tests(prefix / "bin", *CORE, "postgres/test_row_lock", *(f"contract/test_{name}" for name in more))
