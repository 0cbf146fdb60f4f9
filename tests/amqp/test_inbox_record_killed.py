"""`InboxTable.record` gives ORMs exact balances, although each message is published twice and workers are killed."""

import random
import subprocess
import sys
from collections import Counter

import psycopg
import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from links.amqp import AmqpBroker
from tests.support.orm_worker import SEEN
from tests.support.programs import ROOT
from tests.support.rabbitmq_fixtures import DEFAULT_VERSION, Depth, shapes

pytestmark = [pytest.mark.amqp, pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow, pytest.mark.long]

PAYMENTS, ACCOUNTS, KILLS = 600, 10, 8


@shapes(DEFAULT_VERSION, "quorum")
@pytest.mark.parametrize("orm", ["sync", "async", "django"])
async def test_balances_are_exact(orm, rabbit, database):
    chance = random.Random(orm)  # noqa: S311 -- not cryptography
    payments = [(event, chance.randrange(ACCOUNTS), chance.randrange(1, 1000)) for event in range(PAYMENTS)]
    # Most copies are close enough to run at the same time.
    copies = sorted(2 * payments, key=lambda payment: payment[0] + chance.expovariate(0.2))
    queue, broker, expected = await rabbit.queue(), AmqpBroker(rabbit.url, durable=True), Counter()
    for _, account, cents in payments:
        expected[account] += cents
    async with broker.connect():
        for each in copies:
            await broker.publisher(queue).publish(b"%d %d %d" % each)

    def start():
        command = [sys.executable, "-m", "tests.support.orm_worker", orm, database, rabbit.url, queue]
        return subprocess.Popen(command, cwd=ROOT)

    def kill(worker):
        worker.kill()
        worker.wait()

    async def pause():
        assert [each.poll() for each in workers] == [None, None], "a worker has crashed"
        await trio.sleep(0.02)

    def paid():
        return connection.execute("SELECT sum(cents) FROM accounts").fetchone()[0]

    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(SEEN.ddl("postgresql"))
        connection.execute("CREATE TABLE accounts (id int PRIMARY KEY, cents int)")
        connection.execute("INSERT INTO accounts SELECT generate_series(1, %s::int) - 1, 0", [ACCOUNTS])
        workers = [start(), start()]
        try:
            with trio.fail_after(240):
                for total in sorted(chance.sample(range(1, expected.total() * 9 // 10), KILLS)):
                    while paid() < total:
                        await pause()
                    kill(workers.pop(0))
                    workers.append(start())
                while paid() < expected.total() or await rabbit.depth(queue) != Depth(0, 0):
                    await pause()
        finally:
            for each in workers:
                kill(each)
        assert dict(connection.execute("SELECT id, cents FROM accounts").fetchall()) == expected
        assert connection.execute("SELECT count(*) FROM seen").fetchone() == (PAYMENTS,)
