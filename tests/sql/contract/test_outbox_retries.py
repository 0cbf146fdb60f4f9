"""Republishing respects retries, copies are handled once, and records can be purged."""

from types import SimpleNamespace

import pytest
import trio

from actors import Subscription, connected, open_runtime
from links.memory import MemoryBroker
from links.sql import Table, forward, transaction
from links.sql.outbox.republish_backoff import RepublishBackoff
from settlement import Ack, Policy, Retry, RetryAfter
from tests.support.outbox_fixtures import BOTH, RECORDS, FakePublisher, answering, made, make_delivery
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.costly]

ORDERS = Table.standard("orders")
on_sqlite = pytest.mark.parametrize("tables", BOTH[:1], indirect=True)


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    tables = made(request.param, tmp_path, request).create()
    tables.run(*ORDERS.ddl_statements(request.param))
    return tables


@pytest.mark.parametrize("how", ["returned", "in a transaction", "by the policy"])
async def test_a_record_is_not_republished_before_its_retry(tables, how):
    outbox = tables.outbox(min_age=0)
    orders = outbox.register("orders", outbox.broker.publisher(ORDERS))

    async def handler(delivery):
        if how == "by the policy":
            raise KeyError
        if how == "in a transaction":
            async with transaction(delivery):
                pass
        return RetryAfter(3600)

    policy = Policy(on_error=RetryAfter(3600))
    service = Subscription(outbox.broker.queue(ORDERS), outbox.tracked(handler), policy=policy)
    async with open_runtime(service, observers=[outbox.observe]) as runtime:
        await orders.publish(b"a")
        await until(lambda: runtime.ledger("orders").delayed)
        await outbox.mark_observed()
        await outbox.tracked(answering(Retry()))(make_delivery(1))  # a shorter delay changes nothing
        assert await outbox.republish() == 0
        tables.age()
        assert await outbox.republish() == 1


@pytest.mark.parametrize("max_interval", [None, 0, 7200])
async def test_a_record_waits_as_long_as_it_has_been_republished(tables, max_interval, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0)
    monkeypatch.setattr("links.sql.outbox.outbox.time", clock)
    outbox, publisher = tables.outbox(min_age=0, max_interval=max_interval), FakePublisher()
    outbox.register("orders", publisher)
    tables.fill(1)
    async with connected(outbox.broker):
        tables.age()
        assert await outbox.republish() == 1
        clock.monotonic = lambda: 3600.0
        tables.fill(1)
        tables.age()
        assert await outbox.republish() == 2
        assert await outbox.republish() == (2 if max_interval == 0 else 1)
    assert publisher.messages[-1].headers[outbox.header] == b"2"


def test_an_absent_consumer_gets_few_copies():
    backoff, due, times = RepublishBackoff(60, 3600), {}, {1: [], 2: []}
    for minute in range(240):
        due.update({0: {1: 0}, 100: {2: 0}}.get(minute, {}))
        for delay, ids in backoff.delays([key for key in due if due[key] <= minute], minute * 60).items():
            for key in ids:
                times[key].append(minute)
                due[key] = minute + 1 + delay / 60
    assert times[1] == [0, 1, 2, 4, 8, 16, 32, 64, 124, 184]
    assert times[2] == [100, 101, 102, 104, 108, 116, 132, 164, 224]


@on_sqlite
def test_max_interval_must_not_be_less_than_min_age(tables):
    with pytest.raises(ValueError, match=r"at least min_age \(60 s\), not 30 s"):
        tables.outbox(max_interval=30)
    tables.outbox(min_age=7200)  # The default gives way.


@on_sqlite
async def test_a_failure_to_postpone_keeps_the_outcome(tables, caplog):
    tables.fill(1)
    tables.run("CREATE TRIGGER t BEFORE UPDATE ON outbox BEGIN SELECT RAISE(ABORT, 'no'); END")
    outbox = tables.outbox()
    tracked = outbox.tracked(answering(RetryAfter(60)), name="orders")
    async with connected(outbox.broker):
        assert await tracked(make_delivery(1, body=b"0")) == RetryAfter(60)
    assert "may be republished before its retry" in caplog.text


@pytest.mark.parametrize("transactional", [False, True])
async def test_a_backlog_of_copies_is_handled_once(tables, transactional):
    outbox, calls = tables.outbox(), []
    outbox.register("orders", outbox.broker.publisher(ORDERS))
    tables.fill(2)

    async def handler(delivery):
        calls.append(delivery.body)
        if transactional:
            async with transaction(delivery):
                pass

    service = Subscription(outbox.broker.queue(ORDERS), outbox.tracked(handler, consumer="shop"), concurrency=8)
    async with connected(outbox.broker):
        for key in [1, 2] * 4:
            await outbox.send(key)
        async with open_runtime(service) as runtime:
            await until(lambda: runtime.ledger("orders").acked == 8)
    assert sorted(calls) == [b"0", b"1"]


@on_sqlite
async def test_a_waiting_copy_is_handled_if_the_first_is_cancelled(tables):
    outbox, handler = tables.outbox(), answering(Ack())
    tables.fill(1)

    async def cancelled(delivery):
        nursery.start_soon(outbox.tracked(handler, name="orders", consumer="c"), delivery)
        await trio.testing.wait_all_tasks_blocked()
        scope.cancel()

    async with connected(outbox.broker), trio.open_nursery() as nursery:
        with trio.CancelScope() as scope:
            await outbox.tracked(cancelled, name="orders", consumer="c")(make_delivery(1, body=b"0"))
    assert handler.calls == [b"0"]


@on_sqlite
@pytest.mark.parametrize(("name", "reason"), [(None, "no such name is registered"), ("bills", "recorded as 'orders'")])
async def test_a_wrong_name_warns_once(tables, name, reason, caplog):
    outbox = tables.outbox()
    tracked = outbox.tracked(answering(Ack()), name=name)
    async with connected(outbox.broker):
        await outbox.register("orders", FakePublisher()).publish(b"a")
        await tracked(make_delivery(None, "worker"))
        assert caplog.messages == []
        for _ in range(2):
            await tracked(make_delivery(1, "worker"))
    (warning,) = caplog.messages
    assert reason in warning


async def test_only_old_processed_records_are_purged(tables):
    outbox = tables.outbox()
    tables.fill(3)
    tables.age()
    tables.run("UPDATE outbox SET processed_at = sent_at WHERE id = 1")
    async with connected(outbox.broker):
        await outbox.tracked(answering(Ack()), name="orders")(make_delivery(2, body=b"1"))
        assert await outbox.broker.purge(RECORDS, older_than=3600, group="bills") == 0
        assert await outbox.broker.purge(RECORDS, older_than=3600) == 1
    assert tables.run("SELECT id FROM outbox ORDER BY id") == [(2,), (3,)]


@on_sqlite
async def test_a_relay_keeps_its_destination_open_after_the_program_has_left_it(tables):
    broker, memory = tables.broker(), MemoryBroker()
    relay = Subscription(broker.queue(ORDERS), forward(memory.publisher("out")), concurrency=2)
    async with open_runtime(relay) as runtime:
        async with connected(memory):
            await broker.publisher(ORDERS).publish(b"a")
            await until(lambda: runtime.ledger("orders").acked == 1)
        await broker.publisher(ORDERS).publish_many([b"b", b"c"])
        await until(lambda: runtime.ledger("orders").acked == 3)
    assert (len(memory.ready("out")), memory.connection_count, memory.is_open) == (3, 1, False)
