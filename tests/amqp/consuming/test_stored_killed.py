"""Delayed retries after `kill -9`: `Stored` may duplicate a message but loses none, and `Copies` loses them all."""

import sqlite3
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.support.waiting import until

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import connected
from links.amqp import AmqpBroker, EmbeddedBroker
from tests.support.rabbitmq_fixtures import Rabbit, any_broker
from tests.support.stored_consumer import DELAYS, POINTS, Child, Target, child_process, in_this_process

pytestmark = [pytest.mark.amqp, pytest.mark.sqlite, pytest.mark.servers, pytest.mark.slow]

BODIES = [f"order {number}" for number in range(12)]
DELAY = 0.2
HOUR = 3600.0
CONCURRENT_POINTS = (3, 6)
"""The kill points that several messages can reach at once."""


def create_database(path: Path) -> str:
    database = path / "delays.db"
    with closing(sqlite3.connect(database)) as connection:
        connection.executescript(DELAYS.ddl("sqlite"))
    return f"sqlite:///{database}"


def row_count(path: Path) -> int:
    with closing(sqlite3.connect(path / "delays.db", timeout=30)) as connection:
        (count,) = connection.execute("SELECT count(*) FROM delays").fetchone()
        return int(count)


def update(path: Path, assignment: str, *values: object) -> None:
    with closing(sqlite3.connect(path / "delays.db", timeout=30)) as connection, connection:
        connection.execute(f"UPDATE delays SET {assignment}", values)  # noqa: S608


def progress(child: Child) -> str:
    """Describe how far the child has come, for a wait that fails."""
    errors = child.log.with_suffix(".err").read_text()
    return f"{len(child.calls())} calls; {errors[-2000:]}"


def make_due_soon(path: Path) -> float:
    """Move every row's due time to `DELAY` from now, and return that time."""
    due = time.time() + DELAY
    update(path, "due = ?", due)
    return due


@pytest.fixture
async def embedded_server() -> AsyncGenerator[tuple[EmbeddedBroker, str]]:
    server = EmbeddedBroker()
    async with server.serve() as url:
        yield server, url


async def fill(url: str, queue: str, bodies: list[str]) -> None:
    broker = AmqpBroker(url)
    async with connected(broker):
        for body in bodies:
            await broker.publisher(queue).publish(body.encode())


@pytest.mark.costly
@pytest.mark.parametrize("point", range(1, len(POINTS) + 1), ids=[each.replace(" ", "-") for each in POINTS])
async def test_kill_at_any_step_loses_nothing(
    embedded_server: tuple[EmbeddedBroker, str], tmp_path: Path, report_measurement: Callable[[str], None], point: int
) -> None:
    """A second consumer finishes the twelve messages that the killed one was working on."""
    server, url = embedded_server
    await fill(url, "orders", BODIES)

    def done() -> bool:
        return not (server.ready("orders") or server.unsettled("orders") or row_count(tmp_path))

    target, log = Target(url, "orders", create_database(tmp_path)), tmp_path / "log"
    calls = 1 if point in CONCURRENT_POINTS else 3
    with child_process(log, target, stored=True, delay=DELAY, point=point, calls=calls) as child:
        await until(lambda: child.code is not None, explain=partial(progress, child))
        assert child.code == -9, (tmp_path / "log.err").read_text()
    update(tmp_path, "locked_until = locked_until - ?", HOUR)  # expire the killed process's leases
    async with in_this_process(log, target, stored=True, delay=DELAY):
        await until(
            lambda: done() and len({call.body for call in child.calls() if call.attempt > 1}) == 12,
            explain=partial(progress, child),
        )
        handled = child.calls()
    first = {call.body: call.at for call in reversed(handled) if call.attempt == 1}
    retries = [call for call in handled if call.attempt > 1]
    assert {call.body for call in retries} == set(BODIES)
    # Only copies wait: the broker redelivers an original that was unsettled at the kill at once, as attempt 2.
    assert all(call.at - first[call.body] >= DELAY for call in retries if call.is_copy)
    report_measurement(f"kill point {POINTS[point - 1]!r}: {len(handled) - 24} duplicates in addition to 24 calls")


@pytest.mark.costly
@pytest.mark.parametrize("kind", ["Stored", "Copies"])
async def test_kill_with_two_hundred_waiting_messages(
    embedded_server: tuple[EmbeddedBroker, str], tmp_path: Path, report_measurement: Callable[[str], None], kind: str
) -> None:
    """`Stored` redelivers every message on time, and `Copies` redelivers none."""
    server, url = embedded_server
    bodies = [f"order {number}" for number in range(200)]
    await fill(url, "orders", bodies)
    target, log = Target(url, "orders", create_database(tmp_path)), tmp_path / "log"
    stored, delay = kind == "Stored", HOUR

    def settled() -> bool:
        return not (server.ready("orders") or server.unsettled("orders"))

    with child_process(log, target, stored=stored, delay=delay) as child:
        await until(lambda: len(child.calls()) == 200 and settled(), explain=partial(progress, child))
        assert [call.attempt for call in child.calls()] == [1] * 200
        assert row_count(tmp_path) == (200 if stored else 0)
    assert {call.body for call in child.calls()} == set(bodies)
    await until(lambda: not server.peers, explain=partial(progress, child))
    due = make_due_soon(tmp_path)
    async with in_this_process(log, target, stored=stored, delay=delay):
        await until(
            lambda: bool(server.peers) and not row_count(tmp_path) and settled(), explain=partial(progress, child)
        )  # no work is left
    retries = child.calls()[200:]
    early = [call for call in retries if call.at < due]
    report_measurement(f"{kind}: {len({call.body for call in retries})} of 200 redelivered, {len(early)} of them early")
    assert sorted(call.body for call in retries) == (sorted(bodies) if stored else [])
    assert {call.attempt for call in retries} == ({2} if stored else set())
    assert early == []


async def test_another_process_relays_the_rows_of_a_killed_one(
    embedded_server: tuple[EmbeddedBroker, str], tmp_path: Path
) -> None:
    """The surviving process publishes each row once, although it does not consume from that queue."""
    server, url = embedded_server
    await fill(url, "orders", BODIES)
    database = create_database(tmp_path)
    target, other_target = Target(url, "orders", database), Target(url, "others", database)
    log = tmp_path / "log"
    async with in_this_process(log, other_target, stored=True, delay=DELAY):
        with child_process(log, target, stored=True, delay=HOUR) as child:
            await until(
                lambda: row_count(tmp_path) == 12 and not server.unsettled("orders"), explain=partial(progress, child)
            )
        assert server.ready("orders") == []
        await until(lambda: len(server.peers) == 1, explain=partial(progress, child))
        make_due_soon(tmp_path)
        await until(lambda: not row_count(tmp_path), explain=partial(progress, child))
    assert sorted(message.body.decode() for message in server.ready("orders")) == sorted(BODIES)
    assert [message.headers["x-ruststream-retry-count"] for message in server.ready("orders")] == [b"1"] * 12
    assert len(child.calls()) == 12


@any_broker
async def test_stored_delays_survive_a_kill_on_rabbitmq(
    rabbit: Rabbit, tmp_path: Path, report_measurement: Callable[[str], None]
) -> None:
    name = await rabbit.queue()
    await fill(rabbit.url, name, BODIES)
    target, log = Target(rabbit.url, name, create_database(tmp_path)), tmp_path / "log"
    with child_process(log, target, stored=True, delay=HOUR) as child:
        await until(lambda: row_count(tmp_path) == 12, explain=partial(progress, child))
    due = make_due_soon(tmp_path)
    async with in_this_process(log, target, stored=True, delay=DELAY):
        # An original that was not yet accepted is redelivered at once; only its copy has to wait.
        await until(
            lambda: {call.body for call in child.calls() if call.is_copy} == set(BODIES),
            explain=partial(progress, child),
        )
        await until(lambda: not row_count(tmp_path), explain=partial(progress, child))
        await rabbit.until_depth(name, 0)
    assert all(call.at >= due for call in child.calls() if call.is_copy)
    report_measurement(f"{len(child.calls()) - 12} redelivered")
