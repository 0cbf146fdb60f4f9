"""Spans, and the context in headers."""

import sqlite3
from contextlib import closing

import pytest
import trio
from opentelemetry import baggage, context

from actors import BatchSubscription, Runtime, Subscription, connected, open_runtime
from links.errors import NotConnected
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxTable, SqlBroker
from settlement import Copies, Drop, OutgoingMessage, Policy, RetryAfter
from tests.actors.doubles import answers


async def test_the_trace_and_baggage_survive_retries_and_dead_lettering(tracing, spans, autojump_clock):
    broker, tenants = MemoryBroker(), []

    async def inspect(delivery):
        tenants.append(baggage.get_baggage("tenant"))

    policy = Policy(max_attempts=2, dead_letter="dead")
    failing = Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(5), KeyError()), policy=policy)
    async with open_runtime(failing, Subscription(broker.queue("dead"), inspect), instruments=[tracing]):
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        await tracing.publisher(broker.publisher("q")).send(OutgoingMessage(b"1"))
        context.detach(token)
        await trio.sleep(10)
    (send,), (first, second, dead) = spans.of("PRODUCER"), spans.of("CONSUMER")
    assert {span.parent.span_id for span in (first, second, dead)} == {send.context.span_id}
    assert (send.name, first.name, dead.name, tenants) == ("send q", "process q", "process dead", ["acme"])
    assert first.attributes == {
        "messaging.system": "memory",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "q",
        "messaging.message.id": "1",
        "trio_settlement.subscription": "q",
        "trio_settlement.attempt": 1,
        "trio_settlement.outcome": "RetryAfter",
    }
    assert (second.attributes["error.type"], second.status.is_ok, first.status.is_ok) == ("KeyError", False, True)


async def test_a_batch_links_to_each_valid_context(tracing, spans, autojump_clock):
    broker = MemoryBroker()
    for prefix in ("", "googclient_"):
        with tracing.sending(broker.publisher("q")) as headers:
            broker.fill("q", [OutgoingMessage(b"", {f"{prefix}traceparent": headers["traceparent"]})])
    broker.fill("q", [OutgoingMessage(b"", {"traceparent": b"\xff", "baggage": b"\xff"})])
    async with open_runtime(BatchSubscription(broker.queue("q"), answers(), size=3), instruments=[tracing]):
        await broker.until_empty("q")
    (batch,) = spans.of("CONSUMER")
    assert (batch.parent, batch.attributes["messaging.batch.message_count"]) == (None, 3)
    assert [link.context.span_id for link in batch.links] == [span.context.span_id for span in spans.of("PRODUCER")]


async def test_a_failed_publish_and_a_cancelled_handler_end_their_spans(tracing, spans, autojump_clock):
    broker = MemoryBroker()
    broker.fill("q", [b"1"])
    with pytest.raises(NotConnected):
        await tracing.publisher(broker.publisher("q")).publish(b"2")
    slow = Subscription(broker.queue("q"), answers(taking=9), within=1, policy=Policy(on_error=Drop()))
    async with open_runtime(slow, instruments=[tracing]):
        await broker.until_empty("q")
    errors = [span.attributes["error.type"] for span in spans.get_finished_spans()]
    assert errors == ["links.errors.NotConnected", "trio.Cancelled"]


@pytest.mark.sqlite
async def test_the_outbox_republishes_with_the_recorded_context(tracing, spans, tmp_path):
    broker, database = MemoryBroker(), SqlBroker(f"sqlite:///{tmp_path}/shop.db")
    outbox = Outbox(
        OutboxTable("outbox", id="id", name="name", payload="body", sent_at="at", headers="headers"), database
    )
    orders = outbox.register("q", tracing.publisher(broker.publisher("q")))
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection, tracing.sending(orders) as headers:
        connection.executescript(outbox.ddl())
        outbox.record(connection, "q", b"1", headers)
        connection.execute("UPDATE outbox SET at = 0")
    subscription = Subscription(broker.queue("q"), outbox.tracked(answers()))
    async with connected(database), open_runtime(subscription, instruments=[tracing]):
        assert await outbox.republish() == 1
        await tracing.publisher(orders).publish(b"2")
        await broker.until_empty("q")
        assert await outbox.republish(min_age=0) == 0
    first, second = (span.context.span_id for span in spans.of("PRODUCER"))
    assert [span.parent.span_id for span in spans.of("CONSUMER")] == [first, second]
    assert [span.links[0].context.span_id for span in spans.of("CLIENT")] == [first, second]


def test_a_traced_dead_letter_destination_is_refused(tracing):
    """It would bypass the check that the destination is not the queue itself."""

    async def handle(delivery): ...

    broker = MemoryBroker()
    policy = Policy(max_attempts=1, dead_letter=tracing.publisher(broker.publisher("orders")))
    with pytest.raises(TypeError, match="cannot be a traced publisher"):
        Runtime(Subscription(broker.queue("orders"), handle, policy=policy), instruments=[tracing])
