"""Servers that all pytest workers share, each started on first use.

The pytest controller creates a folder for the run and holds a lock in it. The first worker that needs a server starts a
keeper process, which writes the server's addresses to the folder and then waits for that lock. The servers therefore
stop when the controller ends, even if it is killed.
"""

import fcntl
import json
import os
import subprocess
import sys
import traceback
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path

from tests.servers.folders import temporary_folder
from tests.servers.packages import Unavailable, locked

VARIABLE = "SETTLEMENT_SERVERS"


@contextmanager
def sharing():
    """Let this process and its children share servers, and stop them on exit. A nested run uses those of its parent."""
    if VARIABLE in os.environ:
        yield
        return
    with temporary_folder("run") as folder:
        os.environ[VARIABLE] = str(folder)
        try:
            with locked(folder / "running"):
                yield
        finally:
            del os.environ[VARIABLE]
            for keeper in folder.glob("*.keeper"):
                _wait_for_unlock(keeper)


@cache
def addresses(name):
    """Return the addresses of a shared server. Raises `Unavailable`, or `AssertionError` if it failed to start."""
    folder = Path(os.environ[VARIABLE])
    state = folder / f"{name}.json"
    with locked(folder / f"{name}.starting"):
        if not state.exists():
            command = ["setsid", "--fork", sys.executable, "-m", "tests.servers", "keep", name]
            with (folder / f"{name}.log").open("w+") as log:
                root = Path(__file__).parents[2]
                done = subprocess.run(
                    command, cwd=root, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log, check=True
                )
                log.seek(0)
                state.write_text(done.stdout.decode() or json.dumps({"failed": log.read()}))
    result = json.loads(state.read_text())
    if "unavailable" in result:
        raise Unavailable(result["unavailable"])
    assert "failed" not in result, f"{name} did not start: {result['failed']}"
    return result["addresses"]


def keep(name, server):
    """Enter the context manager `server`, report on standard output, and wait for the end of the run."""
    folder = Path(os.environ[VARIABLE])
    with locked(folder / f"{name}.keeper"), ExitStack() as stack:
        try:
            result = {"addresses": stack.enter_context(server)}
        except Unavailable as error:
            result = {"unavailable": str(error)}
        except Exception:  # noqa: BLE001 -- every test that needs the server reports it
            result = {"failed": traceback.format_exc()}
        sys.stdout.write(json.dumps(result))
        sys.stdout.flush()
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # the worker reads until the pipe is closed
        _wait_for_unlock(folder / "running")


def _wait_for_unlock(path):
    with path.open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
