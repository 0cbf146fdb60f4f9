"""The id that `forward` makes is the same for all copies of a row, and differs for every other row."""

import json

import pytest
import trio

from actors import Subscription, open_runtime
from links.memory import MemoryBroker
from links.sql import forward, transaction
from links.sql.model.timing import TIMING
from settlement import Ack, Retry
from tests.support.sql_variants import Backend, backends
from tests.support.sqlite_fixtures import WriteLockHolder
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow
UNSALTED = b"1-d5751812e64bd29e"
"""The id of the row that `add` inserts, without a salt. Consumers have stored such ids, so it must never change."""


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request).create()


def add(backend, attempt=1, headers=None):
    backend.run("INSERT INTO jobs (id, payload, attempt, headers) VALUES (1, ?, ?, ?)", b"same", attempt, headers)


async def ids_of_copies(backend, before=None):
    """Forward the table's row twice in each of two deliveries, and return the set of its ids."""
    memory = MemoryBroker()
    relay = forward(memory.publisher("out"), id_header="event-id")

    async def handler(delivery):
        if before is not None:
            await before(delivery)
        await relay(delivery)
        await relay(delivery)
        return Retry() if len(memory.ready("out")) == 2 else Ack()

    async with open_runtime(Subscription(backend.queue(), handler)) as runtime:
        await runtime.wait_for("jobs", acked=1, within=PATIENCE)
    assert [each for each in memory.ready("out") if "x-forward-salt" in each.headers] == []
    return {each.headers["event-id"] for each in memory.ready("out")}


@backends("lease", "advisory", long=())
@pytest.mark.parametrize("headers", [None, json.dumps({"n": 1.5})])
async def test_an_equal_row_in_a_table_of_the_same_name_has_another_id(backend, headers):
    add(backend, headers=headers)
    (first,) = await ids_of_copies(backend)
    add(backend, headers=headers)
    (second,) = await ids_of_copies(backend)
    assert first != second


@backends("lease")
async def test_a_row_that_an_earlier_release_may_have_forwarded_keeps_its_id(backend):
    add(backend, attempt=2)
    assert await ids_of_copies(backend) == {UNSALTED}


@backends("row lock")
async def test_a_locked_row_is_forwarded_without_a_salt(backend):
    add(backend)
    assert await ids_of_copies(backend) == {UNSALTED}


@backends("sqlite lease")
async def test_a_handler_with_a_transaction_does_not_wait_for_itself(backend):
    async def begin(delivery):
        async with transaction(delivery):
            pass

    add(backend)
    assert await ids_of_copies(backend, begin) == {UNSALTED}


@backends("sqlite lease")
async def test_a_table_that_refuses_the_salt_is_still_forwarded(backend):
    backend.run("CREATE TRIGGER no BEFORE UPDATE OF headers ON jobs BEGIN SELECT RAISE(ABORT, 'no'); END")
    add(backend)
    assert await ids_of_copies(backend) == {UNSALTED}


@backends("sqlite lease")
async def test_a_row_waits_for_its_salt_without_using_an_attempt(backend, monkeypatch):
    monkeypatch.setattr(TIMING, "locked_database", 0.1)
    memory, attempts = MemoryBroker(), []
    relay = forward(memory.publisher("out"), id_header="event-id")

    async def handler(delivery):
        attempts.append(delivery.attempt)
        if len(attempts) > 1:
            return await relay(delivery)
        with WriteLockHolder(backend.tables), trio.fail_after(PATIENCE):
            return await relay(delivery)

    add(backend)
    async with open_runtime(Subscription(backend.queue(), handler)) as runtime:
        await until(lambda: runtime.ledger("jobs").acked)
    (message,) = memory.ready("out")
    assert (attempts, message.headers["event-id"] != UNSALTED) == ([1, 1], True)
