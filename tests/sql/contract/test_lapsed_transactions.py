"""A handler that is inside a transaction when the network goes silent ends with its lease."""

from urllib.parse import urlsplit

import pytest
import trio

from actors import App, Job
from links.base.cleanup import cleaning_up
from links.memory import MemoryBroker
from links.sql import SqlBroker, transaction
from links.sql.model.timing import TIMING
from settlement import Retry
from tests.support.faulty_network import faulty_network
from tests.support.sql_variants import backends
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow

WORK = Job("work", int)


async def in_a_statement(_broker, delivery, write, silence):
    async with transaction(delivery) as connection:
        await write(connection)
        silence()
        await connection.execute("SELECT 1")


async def between_two_blocks(_broker, delivery, write, silence):
    async with transaction(delivery) as connection:
        await write(connection)
    silence()
    async with transaction(delivery) as connection:
        await connection.execute("SELECT 1")


async def after_its_own_timeout(_broker, delivery, write, silence):
    with trio.CancelScope() as timeout:
        async with transaction(delivery) as connection:
            await write(connection)
            if silence():
                timeout.relative_deadline = 0.1
            await connection.execute("SELECT 1")


async def in_a_transaction_of_the_broker(broker, _delivery, write, silence):
    async with broker.transaction() as connection:
        await write(connection)
        silence()
        await connection.execute("SELECT 1")


async def test_only_a_lost_lease_shortens_the_wait(autojump_clock):
    app = App(MemoryBroker())
    waited = []

    @app.handle(WORK, lease=30, within=100, on_error=Retry())
    async def handle(_delivery):
        if not waited:
            app.broker.expire("work")
        try:
            await trio.sleep_forever()
        finally:
            began = trio.current_time()
            with cleaning_up(5):
                await trio.sleep_forever()  # noqa: ASYNC102 -- the test limits this wait
            waited.append(trio.current_time() - began)

    async with app.open():
        await app.publish(WORK, 1)
        await trio.sleep(150)

    assert waited[:2] == [0.75, 5]


@backends("postgres lease", "mariadb lease", "mysql lease")
@pytest.mark.parametrize(
    "work", [in_a_statement, between_two_blocks, after_its_own_timeout, in_a_transaction_of_the_broker]
)
async def test_the_handler_ends_while_the_network_is_silent(site, work, monkeypatch):
    # No other limit can end the wait for the statement.
    for name in ("cancellation", "silence", "costly_silence", "unanswered", "statement"):
        monkeypatch.setattr(TIMING, name, 10 * PATIENCE)
    attempts = []
    ended = trio.Event()

    async def write(connection):
        await site.backend.execute(connection, "INSERT INTO dead (payload) VALUES (?)", b"%d" % len(attempts))

    async with faulty_network("127.0.0.1", urlsplit(site.url).port) as network:
        app = App(SqlBroker(network.url(site.url), poll_interval=0.05))

        def silence():
            if not ended.is_set():
                network.freeze()
            return not ended.is_set()

        @app.handle(WORK, lease=2)
        async def handle(delivery):
            attempts.append(delivery.attempt)
            try:
                await work(app.broker, delivery, write, silence)
            finally:
                ended.set()

        async with app.open(create=True):
            await app.publish(WORK, 1)
            try:
                await until(ended.is_set)
            finally:
                network.thaw()
            await until(lambda: not site.bodies("work"))

    assert set(attempts) == {1}
    assert site.backend.payloads("dead") == [b"%d" % len(attempts)]
