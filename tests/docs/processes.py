"""Run the manual's services and commands as processes."""

import os
import subprocess
import sys
from contextlib import contextmanager

from tests.support.programs import ROOT, python


def succeed(folder, *arguments):
    """Run Python to its end, check that it succeeded, and return its output."""
    result = python(folder, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@contextmanager
def running(folder, *arguments, log="log", **options):
    """Yield a Python process whose standard error goes to the file `log`. Kill it at the end if it still runs."""
    command, environment = [sys.executable, *arguments], {**os.environ, "PYTHONPATH": str(ROOT)}
    with (
        (folder / log).open("w") as errors,
        subprocess.Popen(
            command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=errors, text=True, **options
        ) as process,
    ):
        try:
            yield process
        finally:
            process.kill()
