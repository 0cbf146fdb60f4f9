"""Tables that 0.5.0 used with FIFO groups or `publish_once` keep every row through the changelog's upgrade steps."""

import os
import re
import subprocess
import sys

import pytest

from actors import App, Job, Subscription, open_runtime
from actors.admin import DeadLetters, check
from links.sql import Table, insert
from settlement import Backoff, Policy, RetryAfter
from tests.support.availability import IMPOSSIBLE
from tests.support.releases import unpack
from tests.support.sql_databases import application_connection, dialect_of, url_of, variants
from tests.support.sql_variants import Backend
from tests.support.waiting import PATIENCE

pytestmark = [
    pytest.mark.servers,
    pytest.mark.slow,
    pytest.mark.parametrize("backend", variants("lease", long=()), indirect=True),
]

LAST_WITH_BOTH = "08c765e2"
"""Version 0.5.0."""
PAYMENTS = {"id": "id", "payload": "body", "group": "queue", "retry_after": "due", "attempt": "attempt"}
RELEASE = """
import sys
from datetime import UTC, datetime, timedelta

import trio

from actors import Subscription, open_runtime
from links.sql import SqlBroker, Table
from settlement import DeadLetter, Policy

broker = SqlBroker(sys.argv[1])


async def dead_letter_one(queue, to):
    async def reject(delivery):
        return DeadLetter()

    policy = Policy(max_attempts=5, dead_letter=to)
    async with open_runtime(Subscription(queue, reject, name="q", policy=policy)) as runtime:
        await runtime.wait_for("q", dead_lettered=1)
"""
FILL_FIFO = """
async def main():
    table = Table("payments", **{roles}, fifo=True)
    await broker.create(table)
    async with broker.connect():
        await broker.publisher(table, group="refunds").publish(b"0")
        await dead_letter_one(broker.queue(table, group="refunds"), "dead")
        for group in ("refunds", "charges"):
            for number, minutes_ago, priority in {rows}:
                due = datetime.now(UTC) - timedelta(minutes=minutes_ago)
                priority = priority if table.priority else None
                await broker.publisher(table, group=group).publish(b"%d" % number, due=due, priority=priority)
"""
FILL_ONCE = """
async def main():
    table = Table.standard("orders", id_type={id_type!r})
    await broker.create(table)
    async with broker.connect():
        dead, *waiting = {ids}
        await broker.publisher(table).publish_once(dead, b"0")
        await dead_letter_one(broker.queue(table), "dead_orders")
        for number, each in enumerate(waiting, 1):
            assert await broker.publisher(table).publish_once(each, b"%d" % number)
"""


@pytest.fixture
def backend(request):
    """A database without tables."""
    return Backend.of(request.param, 1, request)


def run_release(backend, program):
    root = unpack(LAST_WITH_BOTH)
    command = [sys.executable, "-c", f"{RELEASE}{program}\ntrio.run(main)", url_of(backend)]
    subprocess.run(command, cwd=root, env={**os.environ, "PYTHONPATH": str(root)}, check=True, timeout=120)


async def run_what_check_prints(backend, subscription):
    """Create the indexes that `check` asks for. On MySQL, it reports the one for claims before the others."""
    for _ in range(2):
        for finding in await check(subscription):
            for statement in re.findall(r"CREATE (?:UNIQUE )?INDEX [^;]*", finding.text):
                backend.run(statement)
    assert await check(subscription) == []


@pytest.mark.costly
@pytest.mark.parametrize("shape", ["plain", "priorities", "row locks"])
async def test_a_fifo_table_becomes_an_ordered_one(backend, shape):
    if shape == "row locks" and backend.sqlite:
        pytest.skip(f"{IMPOSSIBLE}SQLite has no row locks")
    roles = PAYMENTS | ({} if shape == "row locks" else {"locked_until": "locked_until"})
    rows = [(1, 4, 0), (2, 3, 0), (3, 2, 0), (4, 1, 0)]
    if shape == "priorities":  # which, like the due times, make the order differ from that of the ids
        roles["priority"] = "priority"
        rows = [(4, 3, 1), (2, 1, 0), (3, 4, 1), (1, 2, 0)]
    run_release(backend, FILL_FIFO.format(roles=roles, rows=rows))

    backend.run("ALTER TABLE payments ADD COLUMN order_key VARCHAR(190) NOT NULL DEFAULT 'all'")
    if shape == "row locks":
        time = backend.choose(postgres="timestamptz", mysql="DATETIME(6)")
        backend.run(f"ALTER TABLE payments ADD COLUMN locked_until {time}")
    if shape == "priorities":
        backend.run("CREATE TABLE old_payments AS SELECT * FROM payments")
        backend.run("DELETE FROM payments")
        backend.run(
            "INSERT INTO payments (queue, body, due, attempt) "
            "SELECT queue, body, due, attempt FROM old_payments ORDER BY priority, due, id"
        )
        backend.run("DROP TABLE old_payments")
    table = Table("payments", **PAYMENTS, locked_until="locked_until", partition_key="order_key", ordered=True)

    broker, calls = backend.broker(), {"refunds": [], "charges": []}

    def subscribe(group):
        async def handle(delivery):
            calls[group].append(int(delivery.body))
            return RetryAfter(0.1) if len(calls[group]) == 1 else None

        policy = Policy(max_attempts=5, dead_letter="dead", on_error=Backoff())
        return Subscription(broker.queue(table, group=group), handle, name=group, policy=policy, concurrency=4)

    await run_what_check_prints(backend, subscribe("refunds"))
    async with open_runtime(*map(subscribe, calls)) as runtime:
        for group in calls:
            await broker.publisher(table, group=group).publish(b"5")  # a publisher needs no key
        for group in calls:
            await runtime.wait_for(group, acked=5, within=PATIENCE)
    assert calls == {"refunds": [1, 1, 2, 3, 4, 5], "charges": [1, 1, 2, 3, 4, 5]}
    assert backend.run("SELECT queue, body FROM payments") == [("dead", b"0")]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("id_type", "ids"),
    [("integer", [-1, -2, -3]), ("integer", [1, 2, 3]), ("text", ["order 1", "order 2", "order 3"])],
    ids=["negative", "positive", "text"],
)
async def test_chosen_ids_become_unique_keys(backend, id_type, ids):
    run_release(backend, FILL_ONCE.format(id_type=id_type, ids=ids))

    table = Table.standard("orders", id_type=id_type, unique_key=True)
    job, app, handled = Job("orders", int, table=table), App(backend.broker()), []

    @app.handle(job)
    async def handle(delivery):
        handled.append(delivery.message)

    (column,) = re.findall(
        r"(?m)^ +([\"`]?unique_key\b.*?),?(?: *--.*)?$", table.ddl_statements(dialect_of(backend))[0]
    )
    for name in ("dead_orders", "orders"):
        backend.run(f"ALTER TABLE {name} ADD {column}")
    backend.run("CREATE UNIQUE INDEX orders_unique ON orders (unique_key)")
    backend.run("UPDATE orders SET unique_key = id")
    backend.run("UPDATE dead_orders SET unique_key = id")
    if backend.postgres and id_type == "integer":
        backend.run("SELECT setval(pg_get_serial_sequence('orders', 'id'), max(id)) FROM orders HAVING max(id) > 0")

    assert await check(app.subscription(job)) == []
    async with app.open(consume=False):
        with application_connection(backend) as connection:
            assert not insert(connection, job, 8, unique_key=str(ids[1]))
            assert insert(connection, job, 4, unique_key="new")
            assert insert(connection, job, 5, unique_key="newer")
            connection.commit()
        assert not await app.broker.publisher(table).publish_unique(str(ids[2]), b"9")
        assert await app.broker.publisher(table).publish_unique("newest", b"6")
    assert (await DeadLetters(app.subscription(job)).replay()).done == 1
    async with app.open(consume=False):
        assert not await app.broker.publisher(table).publish_unique(str(ids[0]), b"7")
    async with app.open() as runtime:
        await runtime.wait_for("orders", acked=6, within=PATIENCE)
    assert sorted(handled) == [0, 1, 2, 4, 5, 6]
