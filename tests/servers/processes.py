"""Start and stop server processes on loopback."""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import time
from contextlib import contextmanager
from urllib.error import HTTPError

NOBODY = 65534
START_TIMEOUT = 180.0
STOP_TIMEOUT = 30.0


def free_port():
    """Reserve a port until this process exits.

    The port is below the kernel's ephemeral range, so no client takes it while its server restarts. An abstract Unix
    socket named after the port keeps other test processes from choosing it.
    """
    for _ in range(1000):
        port = 20000 + secrets.randbelow(12000)
        with socket.socket(socket.AF_UNIX) as reservation, socket.socket() as probe:
            try:
                reservation.bind(f"\0trio-settlement-port-{port}")
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            reservation.detach()
            return port
    raise AssertionError("no free port")


def run_as(death_signal="INT"):
    """Return a command prefix that gives up root, and signals the command when the thread that started it ends."""
    user = [f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"] if os.getuid() == 0 else []
    return [shutil.which("setpriv") or "setpriv", f"--pdeathsig={death_signal}", *user]


def give_to_server(path):
    """Make the user that servers run as the owner of a file or a directory tree."""
    if os.getuid() == 0:
        for each in (path, *path.rglob("*")):
            os.chown(each, NOBODY, NOBODY)


def start(command, folder, probe, errors=OSError, env=None):
    """Start a server in `folder`, and return its process once `probe()` no longer raises `errors`."""
    log = folder / "log"
    with log.open("ab") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, cwd=folder, env=env)
    deadline = time.monotonic() + START_TIMEOUT
    try:
        while True:
            try:
                probe()
            except errors as error:
                if isinstance(error, HTTPError):  # It holds the response of a server that is not ready yet.
                    error.close()
                if process.poll() is not None or time.monotonic() > deadline:
                    tail = log.read_text(errors="replace")[-4000:]
                    raise AssertionError(f"the server did not start:\n{tail}") from error
                time.sleep(0.05)
            else:
                return process
    except BaseException:
        stop(process)
        raise


def stop(process, stop_signal=signal.SIGKILL):
    """Signal a process and wait for it; kill it if it does not exit."""
    process.send_signal(stop_signal)
    try:
        process.wait(STOP_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait(STOP_TIMEOUT)


@contextmanager
def running(*arguments, **options):
    """Run a server until the block exits. The arguments are those of `start`."""
    process = start(*arguments, **options)
    try:
        yield process
    finally:
        stop(process)


def check_port(port):
    """Raise `OSError` unless a server accepts connections on this port."""
    socket.create_connection(("127.0.0.1", port), timeout=2).close()
