"""`run --processes` and `run --reload`, on SQLite. Each command has a process group of its own, as under a shell."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx  # noqa: ASYNC127 -- the client that the tests lock
import pytest

from tests.support.command import call, sql
from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE, block_until

pytestmark = [pytest.mark.servers, pytest.mark.sqlite]

SHOP = """
import os, subprocess, time
from pathlib import Path
import trio
from actors import App, Job
from links.sql import SqlBroker

VERSION = 1

def record(name, text=""):
    with open(name, "a") as file:
        file.write(f"{os.getpid()} {text}\\n")

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)

record("imports")
app = App(SqlBroker("sqlite:///shop.db"))
ORDERS = Job("orders", int)
"""
ASYNC = """
@app.handle(ORDERS)
async def ship(delivery):
    record("calls", f"{VERSION} {delivery.attempt}")
    while not Path("finish").exists():
        await trio.sleep(0.02)
"""
BLOCKING = """
@app.handle(ORDERS)
def ship(delivery):
    record("calls", f"{VERSION} {delivery.attempt}")
    wait_for("finish")
"""
MODULE = ("-m", "actors.cli", "run", "shop:app")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    save(ASYNC)
    call("create shop:app")
    Path("imports").unlink()


def save(handler, version=1):
    """Replace the application in one step, so that a save is one change."""
    Path("shop.new").write_text(SHOP.replace("VERSION = 1", f"VERSION = {version}") + handler)
    Path("shop.new").replace("shop.py")


def publish(count):
    for _ in range(count):
        sql("INSERT INTO orders (body) VALUES (?)", b"1")


def log():
    return Path("log").read_text()


def records(name):
    lines = Path(name).read_text().splitlines() if Path(name).exists() else []
    return [tuple(map(int, line.split())) for line in lines]


def group_of(command):
    """Return the live processes of a command's process group. An orphan's zombie may never be reaped."""
    members = set()
    for path in Path("/proc").glob("[0-9]*/stat"):
        with suppress(OSError):
            state, _, group = path.read_text().rpartition(")")[2].split()[:3]
            if int(group) == command.pid and state != "Z":
                members.add(int(path.parent.name))
    return members


@contextmanager
def running(options, program=MODULE, **streams):
    with open("log", "w") as errors, open("out", "w") as output:  # noqa: PTH123
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors, **streams}
        arguments = [sys.executable, *program, *options.split()]
        with subprocess.Popen(arguments, start_new_session=True, text=True, **streams) as command:
            try:
                yield command
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(command.pid, signal.SIGKILL)


def wait(condition, command=None):
    block_until(condition, command, explain=log)


def busy_workers(command, count):
    """Publish jobs until this many workers have begun one, and return their process ids."""

    def workers():
        return sorted({pid for pid, *_ in records("calls")})

    def are_busy():
        if len(workers()) >= count:
            return True
        # A busy worker may have claimed ahead the job that was meant for another.
        if not sql("SELECT id FROM orders WHERE locked_until IS NULL"):
            publish(1)
        return False

    wait(are_busy, command)
    return workers()


def ends(command):
    """Return a command's exit code, and check that it has left no process."""
    code = command.wait(PATIENCE)
    assert group_of(command) == set()
    return code


def used_attempts():
    return sql("SELECT count(*) FROM orders WHERE attempt > 1 OR locked_until IS NOT NULL")[0][0]


def free_ports(stack, count):
    """Return sockets that are bound to consecutive ports. They do not listen, so a server can bind there too."""
    while True:
        with ExitStack() as attempt, suppress(OSError, OverflowError):
            sockets = [attempt.enter_context(socket.socket()) for _ in range(count)]
            for index, each in enumerate(sockets):
                each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                each.bind(("127.0.0.1", index and sockets[0].getsockname()[1] + index))
            stack.push(attempt.pop_all())
            return sockets


# --- stopping

STOPS = {
    "SIGTERM": lambda command: command.terminate(),
    "Ctrl-C": lambda command: os.killpg(command.pid, signal.SIGINT),
}


@pytest.mark.costly
@pytest.mark.parametrize("stop", STOPS)
def test_one_signal_drains_every_worker(stop):
    with running("--processes 2 --grace 600") as command:
        workers = busy_workers(command, 2)
        STOPS[stop](command)
        wait(lambda: log().count("draining") == 2, command)
        Path("finish").touch()
        assert ends(command) == 0

    assert "second signal" not in log()
    assert {pid for (pid,) in records("imports")} == {*workers}  # The parent has not imported the application.
    labels = re.findall(r"^\[worker (\d)] orders: .* 1 acked", Path("out").read_text(), re.MULTILINE)
    assert sorted(labels) == ["0", "1"]


@pytest.mark.long
@pytest.mark.parametrize(("stop", "code"), [("SIGTERM", 143), ("Ctrl-C", 130)])
def test_the_second_signal_cancels_and_the_third_exits_even_with_a_frozen_worker(stop, code):
    save(BLOCKING)
    with running("--processes 2 --grace 600") as command:
        workers = busy_workers(command, 2)
        for text in ("draining", "second signal"):
            STOPS[stop](command)
            wait(lambda: log().count(text) == 2, command)  # noqa: B023
        assert group_of(command) == {command.pid, *workers}
        os.kill(workers[0], signal.SIGSTOP)
        STOPS[stop](command)
        assert ends(command) == code


def test_a_killed_worker_drains_the_others_and_their_next_signal_is_the_first():
    save(BLOCKING)
    with running("--processes 2 --grace 600") as command:
        killed, _ = busy_workers(command, 2)
        os.kill(killed, signal.SIGKILL)
        wait(lambda: "running handlers have" in log(), command)
        STOPS["Ctrl-C"](command)
        STOPS["SIGTERM"](command)
        wait(lambda: "second signal" in log(), command)
        Path("finish").touch()
        assert ends(command) == 128 + signal.SIGKILL

    assert f"process {killed}" in log()
    assert "exiting now" not in log()


@pytest.mark.parametrize(("options", "count"), [("--processes 2", 2), ("--reload", 1)])
def test_workers_drain_when_their_parent_is_killed(options, count):
    with running(f"{options} --grace 600") as command:
        busy_workers(command, count)
        command.kill()
        wait(lambda: log().count("draining") == count)
        Path("finish").touch()
        wait(lambda: not group_of(command))

    assert Path("out").read_text().count("1 acked") == count


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_workers_that_are_still_importing_end_with_their_parent(number):
    save("wait_for('never')")
    with running("--processes 2") as command:
        wait(lambda: len(records("imports")) == 2, command)
        command.send_signal(number)
        wait(lambda: not group_of(command))
        assert command.wait() == (143 if number == signal.SIGTERM else -number)


# --- starting


def test_each_worker_has_the_next_port():
    with ExitStack() as stack:
        first, second = (each.getsockname()[1] for each in free_ports(stack, 2))
        command = stack.enter_context(running(f"--processes 2 --port {first} --json"))
        wait(lambda: log().count("status page") == 2, command)
        pages = [json.loads(line) for line in log().splitlines() if "status page" in line]
        ports = {each["worker"]: int(each["message"].rpartition(":")[2]) for each in pages}
        assert ports == {0: first, 1: second}
        assert httpx.get(f"http://127.0.0.1:{second}/live", trust_env=False, timeout=PATIENCE).status_code == 200


def test_port_0_gives_each_worker_a_free_port():
    with running("--processes 2 --port 0") as command:
        wait(lambda: log().count("status page") == 2, command)
    assert min(map(int, re.findall(r"127\.0\.0\.1:(\d+)", log()))) >= 1024


@pytest.mark.parametrize("options", ["0", "-1", "two", "100000", "2 --port 65535"])
def test_an_unusable_count_is_refused(options):
    assert "--processes" in call(f"run shop:app --processes {options}", 2).stderr
    assert not records("imports")


def test_a_port_that_is_taken_ends_the_command_before_any_worker_starts():
    with ExitStack() as stack:
        first, second = free_ports(stack, 2)
        second.listen()
        command = stack.enter_context(running(f"--processes 2 --reload --port {first.getsockname()[1]}"))
        assert ends(command) == 2
        assert log().count(f"port {second.getsockname()[1]}") == 1
    assert not records("imports")


@pytest.mark.costly
@pytest.mark.parametrize(
    ("source", "cause", "code"),
    [("raise KeyError('no_setting')", "no_setting", 2), (ASYNC.replace("ORDERS", "Job('lost', int)"), "lost", 3)],
    ids=["import", "missing table"],
)
def test_a_failure_at_start_up_is_reported_once(source, cause, code):
    save(source)
    with running("--processes 3 --json") as command:
        assert ends(command) == code
    entries = [json.loads(line) for line in log().splitlines()]
    assert len([each for each in entries if cause in each["message"] and "time" not in each]) == 1


EMBEDDING = """
import sys
from actors.cli.serving import run

def application():
    import shop
    return shop.app

run.main(sys.argv[1:], obj=application)
"""
NESTED = """
@app.handle(ORDERS)
def ship(delivery):
    subprocess.run("env > environment; ls -l /proc/self/fd/ > descriptors", shell=True, close_fds=False, check=True)
    record("calls")
"""


def test_another_program_can_embed_the_command_and_what_its_handlers_start_is_no_worker():
    save(NESTED)
    Path("manage.py").write_text(EMBEDDING)
    publish(1)
    with running("--processes 2", ["manage.py", "tasks"]) as command:
        wait(lambda: records("calls"), command)
    assert "TRIO_SETTLEMENT_WORKER" not in Path("environment").read_text()
    assert not re.search(r"socket:|pipe:", Path("descriptors").read_text())


# --- output

NOISY = """
import logging

@app.handle(ORDERS)
async def ship(delivery):
    record("calls")
    await trio.to_thread.run_sync(wait_for, "finish")
    for _ in range(30):
        logging.getLogger("shop").warning("x" * 100_000)
        print('{"printed":', f'"{"y" * 100_000}"', "}")
"""


@pytest.mark.long
def test_long_lines_stay_whole_in_a_pipe_and_name_their_worker():
    save(NOISY)
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with running("--processes 2 --json --log-jobs --grace 600", ["-u", *MODULE], **streams) as command:
        busy_workers(command, 2)
        Path("finish").touch()
        command.terminate()
        entries = [json.loads(line) for line in command.stdout]
        assert ends(command) == 0

    for key in ("level", "outcome", "received"):
        assert {each["worker"] for each in entries if key in each} == {0, 1}
    assert len([each for each in entries if "printed" in each]) >= 60


def test_a_breakpoint_reads_the_commands_input(monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    save("@app.handle(ORDERS)\ndef ship(delivery):\n    breakpoint()\n    record('calls')")
    publish(1)
    with running("--reload", stdin=subprocess.PIPE) as command:
        print("p delivery.message + 41\ncontinue", file=command.stdin, flush=True)
        wait(lambda: records("calls"), command)
    assert "(Pdb) 42" in Path("out").read_text()


# --- reloading


@pytest.mark.costly
@pytest.mark.parametrize(("count", "stop"), [(1, "Ctrl-C"), (2, "SIGTERM")])
def test_a_reload_uses_no_attempt_and_leaves_no_process(count, stop):
    with running(f"--reload --processes {count}") as command:
        old = busy_workers(command, count)
        save(ASYNC, version=2)
        busy_workers(command, 2 * count)
        assert group_of(command).isdisjoint(old)
        STOPS[stop](command)
        assert ends(command) == 0

    assert {(version, attempt) for _, version, attempt in records("calls")} == {(1, 1), (2, 1)}
    assert "the grace period of 0 s" in log()
    assert used_attempts() == 0


def test_a_reload_waits_for_a_def_handler_however_often_files_are_saved():
    save(BLOCKING)
    publish(1)
    with running("--reload") as command:
        wait(lambda: records("calls"), command)
        ((old,),) = records("imports")
        save(BLOCKING, version=2)
        wait(lambda: "runs in a thread" in log(), command)
        save(BLOCKING, version=3)
        Path("finish").touch()
        wait(lambda: len(records("imports")) >= 2, command)  # A save that is noticed late causes another reload.
        publish(1)
        wait(lambda: not sql("SELECT id FROM orders"), command)
        assert old not in group_of(command)

    assert [call[1:] for call in records("calls")] == [(1, 1), (3, 1)]


def test_a_file_that_cannot_be_imported_waits_for_the_next_save():
    save("def broken(:")
    publish(1)
    with running("--reload") as command:
        wait(lambda: "save a Python file" in log(), command)
        assert "SyntaxError" in log()
        assert group_of(command) == {command.pid}
        save(ASYNC)
        wait(lambda: records("calls"), command)


def test_only_the_projects_python_files_are_watched():
    ignored = [Path(each) for each in ("env/lib/a.py", "conda/a.py", ".tox/a.py", "node_modules/a.py", ".#shop.py")]
    for path in [*ignored, Path("env/pyvenv.cfg"), Path("conda/conda-meta/history")]:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    Path("finish").touch()
    with running("--reload") as command:
        wait(lambda: records("imports"), command)
        for path in ignored:
            path.write_text("changed = True")
        Path("new/package").mkdir(parents=True)
        publish(1)
        wait(lambda: not sql("SELECT id FROM orders"), command)
        Path("new/package/module.py").touch()
        wait(lambda: len(records("imports")) == 2, command)

    assert re.findall(r"reloading, because (.*) changed", log()) == ["new/package/module.py"]


def test_an_edit_that_python_would_take_for_the_cached_version_is_loaded(monkeypatch):
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    second = 1_700_000_000
    os.utime("shop.py", (second, second))
    with running("--reload") as command:
        busy_workers(command, 1)
        Path("shop.new").write_text(Path("shop.py").read_text().replace("VERSION = 1", "VERSION = 2"))
        os.utime("shop.new", (second, second + 0.5))
        Path("shop.new").replace("shop.py")
        wait(lambda: len(records("calls")) == 2, command)

    assert [version for _, version, _ in records("calls")] == [1, 2]


def test_reloading_without_the_extra_says_what_to_install():
    without = "import sys; sys.modules['watchfiles'] = None; import actors.cli; actors.cli.main()"
    with running("--reload", ["-c", without, "run", "shop:app"]) as command:
        assert ends(command) == 2
    assert "'reload' extra" in log()
    assert "watchfiles" in log()
