"""The metrics, routes, command-line arguments and JSON keys of the previous release still exist."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import ROOT

HERE = Path(__file__).parent


@pytest.mark.slow
@pytest.mark.sqlite
def test_no_released_name_is_lost() -> None:
    program = [sys.executable, HERE / "operator_names.py"]
    current = subprocess.check_output(program, env={**os.environ, "PYTHONPATH": str(ROOT)}, text=True, timeout=100)
    released = set((HERE / "operator_names.txt").read_text().splitlines())
    assert released
    assert released - set(current.splitlines()) == set()
