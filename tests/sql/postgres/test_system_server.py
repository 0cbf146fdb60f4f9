"""Rerun the core PostgreSQL tests on the version that the operating system provides, if any."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.servers.postgres import server
from tests.support.availability import OPTIONAL

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow]

ROOT = Path(__file__).parents[3]
FILES = [
    "contract/test_settle",
    "contract/test_lease",
    "contract/test_advisory",
    "postgres/test_settle",
    "postgres/test_prepared",
]
if os.environ.get("SETTLEMENT_TESTS") == "long":
    FILES += ["postgres/test_row_lock", "postgres/test_advisory"]
SELECTION = ["-m", "postgres and not long", "-k", "not slow_handler"]


def test_core_tests_pass_on_the_system_postgres() -> None:
    binaries = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: int(path.parts[-3]))
    if not binaries:
        pytest.skip(f"{OPTIONAL}no /usr/lib/postgresql/*/bin/initdb")
    with server(binaries[-1].parent, max_connections="200", fsync="off", full_page_writes="off") as url:
        files = [f"tests/sql/{name}.py" for name in FILES]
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
