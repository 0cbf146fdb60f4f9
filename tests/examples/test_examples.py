"""Test `examples/run` and the examples that need no server, including kills, signals and injected bugs."""

import os
import re
import runpy
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.waiting import block_until

ROOT = Path(__file__).parents[2]
ORDERS = ROOT / "examples" / "orders.jsonl"

CONCURRENCY = 4
"""The concurrency of `examples/sigterm.py`."""

pytestmark = [pytest.mark.servers, pytest.mark.sqlite]

WITH_BUG = """
import sys
sys.path.insert(0, {root!r})
sys.argv[0] = {orders!r}
from examples import orders
from links.sql.leases.link import LeaseLink
count = 0
settle = LeaseLink.settle
async def skipping(self, batch):
    global count
    kept = []
    for order in batch:
        count += 1
        if count % 7:
            kept.append(order)
        else:
            self._rows.held.pop(order.received.token.id)
    verdicts = dict(zip(map(id, kept), await settle(self, kept)))
    return [verdicts.get(id(order)) for order in batch]
LeaseLink.settle = skipping
sys.exit(orders.main(["--folder", {folder!r}]))
"""

HELD = """
import itertools, sys
from pathlib import Path
sys.path.insert(0, {root!r})
import trio
from examples import orders
folder = Path(sys.argv[1])
calls = itertools.count(1)
fulfil = orders.fulfil
async def fulfil_or_wait(delivery):
    if next(calls) > 60:
        (folder / "held").touch()
        while not (folder / "go on").exists():
            await trio.sleep(0.02)
    return await fulfil(delivery)
orders.fulfil = fulfil_or_wait
sys.exit(orders.main(["--folder", str(folder)]))
"""
"""`examples/orders.py` with handlers that wait for the file `go on` once 60 calls have begun."""

ENDLESS = """
import sys
from pathlib import Path
sys.path.insert(0, {root!r})
import trio
from examples import sigterm
async def work(delivery):
    Path(sys.argv[1], "working").touch()
    await trio.sleep_forever()
sigterm.work = work
sys.exit(sigterm.main(sys.argv[1:]))
"""
"""`examples/sigterm.py` with a handler that never returns."""


def start(*arguments: str | Path, program: Path = ROOT / "examples" / "orders.py") -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, program, *arguments], stdout=subprocess.PIPE, text=True)


def run(folder: Path) -> tuple[int, str]:
    process = start("--folder", folder)
    out, _ = process.communicate(timeout=120)
    return process.returncode, out


@pytest.fixture
def running() -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Yield a function that starts an example. Kill the processes that are still running at teardown."""
    started: list[subprocess.Popen[str]] = []

    def begin(*arguments: str | Path, program: Path = ROOT / "examples" / "orders.py") -> subprocess.Popen[str]:
        started.append(start(*arguments, program=program))
        return started[-1]

    yield begin
    for process in started:
        if process.poll() is None:
            process.kill()
        process.communicate()


def rows(folder: Path, query: str) -> list[tuple[Any, ...]]:
    with closing(sqlite3.connect(folder / "orders.db", timeout=10)) as connection:
        return connection.execute(query).fetchall()


@pytest.fixture
def held(tmp_path: Path, running: Callable[..., subprocess.Popen[str]]) -> subprocess.Popen[str]:
    """The orders example, with some orders finished and others in flight. It cannot end before the test has acted."""
    program = tmp_path / "held.py"
    program.write_text(HELD.format(root=str(ROOT)))
    process = running(tmp_path, program=program)
    block_until((tmp_path / "held").exists, process)
    block_until(lambda: len(rows(tmp_path, "SELECT id FROM orders WHERE processed_at IS NOT NULL")) >= 30, process)
    return process


def test_hello_acks_retries_and_dead_letters_in_30_lines() -> None:
    hello = ROOT / "examples" / "hello.py"

    output = subprocess.check_output([sys.executable, hello], text=True, timeout=60)

    assert output.splitlines() == [
        "Hello, Ada! (attempt 1)",
        *(f"Hello, Godot! (attempt {attempt})" for attempt in (1, 2, 3)),
        "Gave up on Godot",
    ]
    assert len(hello.read_text().splitlines()) <= 30


def test_the_readme_lists_every_example_starting_with_hello() -> None:
    listed = re.findall(r"\]\((\w+\.py)\)", (ROOT / "examples" / "README.md").read_text())

    assert listed[0] == "hello.py"
    assert sorted(listed) == sorted(path.name for path in (ROOT / "examples").glob("*.py"))


def test_orders_balances_and_a_second_run_publishes_nothing(tmp_path: Path) -> None:
    first, output = run(tmp_path)
    second, second_output = run(tmp_path)

    assert (first, second) == (0, 0)
    assert output.rstrip().endswith("ledger balances")
    assert "360 lines in the file = 350 rows finished + 10 rows dead + 0 rows open" in output
    assert "cancelled with" in output
    assert second_output.rstrip().endswith("ledger balances")
    assert "published 0 of 360 lines as new orders" in second_output


def test_orders_resumes_after_sigkill_without_repeating_finished_orders(
    tmp_path: Path, held: subprocess.Popen[str]
) -> None:
    held.kill()
    held.wait()
    finished = dict(rows(tmp_path, "SELECT id, processed_at FROM orders WHERE processed_at IS NOT NULL"))
    in_flight = rows(tmp_path, "SELECT count(*) FROM orders WHERE processed_at IS NULL AND locked_until IS NOT NULL")
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection, connection:
        connection.execute("UPDATE orders SET locked_until = locked_until - 3")  # instead of waiting for the leases

    code, output = run(tmp_path)

    assert in_flight[0][0] != 0
    assert code == 0, output
    assert "resuming: " in output
    assert output.rstrip().endswith("ledger balances")
    after = dict(rows(tmp_path, "SELECT id, processed_at FROM orders WHERE processed_at IS NOT NULL"))
    assert {order: after[order] for order in finished} == finished
    everything = rows(tmp_path, "SELECT id FROM orders UNION ALL SELECT id FROM dead_orders")
    assert len(everything) == len(set(everything)) == len(ORDERS.read_bytes().splitlines())


def test_orders_detects_a_deleted_row(tmp_path: Path, held: subprocess.Popen[str]) -> None:
    with closing(sqlite3.connect(tmp_path / "orders.db", timeout=10, isolation_level=None)) as connection:
        deleted = connection.execute(
            "DELETE FROM orders WHERE id = (SELECT min(id) FROM orders WHERE processed_at IS NOT NULL)"
        ).rowcount
    (tmp_path / "go on").touch()

    out, _ = held.communicate(timeout=120)

    assert deleted == 1
    assert held.returncode == 1, out
    assert "ledger does not balance: +1 lines in the file" in out


@pytest.mark.long
def test_orders_detects_skipped_settlements(tmp_path: Path) -> None:
    """The link reports every seventh settlement as applied without executing it."""
    program = WITH_BUG.format(root=str(ROOT), orders=str(ROOT / "examples/orders.py"), folder=str(tmp_path))

    result = subprocess.run([sys.executable, "-c", program], check=False, capture_output=True, text=True, timeout=120)

    assert result.returncode == 1, result.stdout + result.stderr
    assert "ledger does not balance: " in result.stdout


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_drains_and_releases_unstarted_jobs(
    tmp_path: Path, running: Callable[..., subprocess.Popen[str]], number: signal.Signals
) -> None:
    process = running(tmp_path, program=ROOT / "examples" / "sigterm.py")
    assert process.stdout is not None
    assert process.stdout.readline().startswith("serving")
    process.send_signal(number)

    out, _ = process.communicate(timeout=30)

    assert process.returncode == 0, out
    assert f"{number.name}: draining" in out
    received, acked, released = (
        int(re.findall(rf"(\d+) {status}", out)[0]) for status in ("received", "acked", "released")
    )
    assert received == acked + released, out
    assert released <= CONCURRENCY, out  # claimed, but not yet passed to a handler
    assert "0 unsettled + 0 unknown + 0 in flight" in out
    with closing(sqlite3.connect(tmp_path / "sigterm.db")) as connection:
        assert connection.execute("SELECT count(*) FROM jobs WHERE locked_until IS NOT NULL").fetchone() == (0,)


def test_a_second_signal_cancels_handlers_and_releases_their_leases(
    tmp_path: Path, running: Callable[..., subprocess.Popen[str]]
) -> None:
    program = tmp_path / "endless.py"
    program.write_text(ENDLESS.format(root=str(ROOT)))
    process = running(tmp_path, program=program)
    assert process.stdout is not None
    assert process.stdout.readline().startswith("serving")
    while not (tmp_path / "working").exists():  # without a running handler, the drain would finish immediately
        assert process.poll() is None
        time.sleep(0.005)
    process.send_signal(signal.SIGTERM)
    assert process.stdout.readline() == "SIGTERM: draining\n"
    process.send_signal(signal.SIGTERM)

    out, _ = process.communicate(timeout=30)

    assert process.returncode == 0, out
    assert "SIGTERM again: cancelling the running handlers" in out
    with closing(sqlite3.connect(tmp_path / "sigterm.db")) as connection:
        assert connection.execute("SELECT count(*) FROM jobs WHERE locked_until IS NOT NULL").fetchone() == (0,)


@pytest.mark.parametrize(
    ("name", "argument"),
    [
        ("orders", "--fresh"),
        ("sigterm", "folder"),
        ("amqp_orders", "--url"),
        ("own_table", "--url"),
        ("pubsub_orders", "--emulator"),
        ("outbox", "--sell"),
        ("payments", "--no-inbox"),
        ("uploads", "--port"),
    ],
)
def test_help_prints_usage_and_exits(
    name: str, argument: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    if name.startswith("amqp") or name == "outbox":
        pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    monkeypatch.setattr(sys, "argv", [name, "--help"])

    with pytest.raises(SystemExit) as exited:
        runpy.run_path(str(ROOT / "examples" / f"{name}.py"), run_name="__main__")

    out = capsys.readouterr().out
    assert exited.value.code == 0
    assert out.startswith("usage: examples/run")
    assert argument in out


def test_an_unknown_name_lists_the_examples() -> None:
    result = subprocess.run(
        [ROOT / "examples" / "run", "sigtrem"], check=False, capture_output=True, text=True, timeout=30
    )

    assert result.returncode == 2
    assert result.stderr.startswith("unknown example 'sigtrem'; choose from: ")
    names = "amqp_orders documents hello orders outbox own_table payments pubsub_orders signup sigterm uploads webhooks"
    assert result.stderr.partition("choose from: ")[2].strip() == names


def test_the_run_scripts_are_executable() -> None:
    assert all(os.access(ROOT / command, os.X_OK) for command in ("examples/run", "tests/run", "benchmarks/run"))
