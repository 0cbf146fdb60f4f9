"""Record the history of a run on an instrumented `EmbeddedBroker`.

The broker numbers each delivery in a delivery annotation, which lets the history match the broker's view with the
client's. A retry copy must not carry that annotation. AMQP does not acknowledge dispositions, so the result of one that
was written may be unknown, and the ledger records only confirmed ones (`exact` is false).

In addition to the invariants in history.py: a link never holds more deliveries than its credit, a delivery is released
only if its handler never started, and the attempt is the copy count plus the broker's count plus one.
"""

import re
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any, Final

import attrs
import pytest
import trio

import links.amqp.consuming.link
import links.amqp.embedded.broker
import links.amqp.embedded.exchange
import links.amqp.embedded.store
import links.amqp.source
import links.due_times
from links.amqp import EmbeddedBroker, QueuePolicy
from links.amqp.consuming.waiting import DelayChoice
from links.amqp.embedded.exchange import Consumer as BrokerLink
from links.amqp.embedded.server_connection import ServerConnection
from links.amqp.embedded.store import Message, Store, StoredQueue
from links.amqp.engine.binding import lib
from links.amqp.engine.events import FAILED, Condition, Disposition, State
from links.amqp.publisher import AmqpPublisher
from links.amqp.wire.sections import DELIVERY_ANNOTATIONS, HEADER, walk
from links.amqp.wire.values import MAP, compound, items, scalar, symbol, unsigned
from links.errors import LinkBroken
from settlement import Delivery, OutgoingMessage
from settlement.amqp import Accepted, Modified, Rejected, keeping
from settlement.ledger import FinalStatus
from settlement.plans import Plan, Publish
from tests.faults.history import DeliveryRecord, History
from tests.faults.oracle import INTERRUPTED, Action, Expectation, Rules
from tests.faults.world import DEAD, QUEUE

__all__ = [
    "BROKER_DEAD_LETTERS",
    "AmqpHistory",
    "AmqpRules",
    "WatchedBroker",
    "is_sequence",
    "virtual_wall",
    "watched_broker",
]

BROKER_DEAD_LETTERS = "graveyard"
"""The broker's dead-letter queue for rejected messages."""
_NAME: Final = re.compile(rb"(?:m|bad|x)[0-9]{4}")
"""Matches the name of a message, which is also its message-id. A retry copy keeps the name."""
_STAMP: Final = "x-opt-delivery-number"
_HEADER_CODE: Final = b"\x00\x53\x70"
_EPOCH: Final = 1.7e9
_ACTIONS: Final = {State.ACCEPTED: Action.ACCEPTED, State.REJECTED: Action.REJECTED, State.MODIFIED: Action.REQUEUED}


class AmqpRules(Rules):
    """The expected decisions of `settlement.amqp`."""

    accept, reject, back = Accepted(), Rejected(), Modified()
    counts = True
    """Whether the source uses the broker's delivery count."""

    def retry(self, counted: bool) -> Expectation:
        if self.at_most_once:
            return (
                Expectation(FinalStatus.REFUSED, None)
                if counted
                else Expectation(FinalStatus.RETRIED, None, after="copy")
            )
        return (
            Expectation(FinalStatus.RETRIED, Modified())
            if counted
            else Expectation(FinalStatus.RETRIED, Accepted(), before="copy")
        )

    def retry_after(self, delay: float, counted: bool) -> Expectation:
        if self.at_most_once:
            return Expectation(FinalStatus.DELAYED, None, after="copy", waits=self.delays == "copies")
        match self.delays, counted:
            case "copies", _:
                return Expectation(FinalStatus.DELAYED, Rejected(), after="copy", waits=True)
            case "hold", True:
                return Expectation(FinalStatus.DELAYED, Modified(), waits=True)
            case "native", True:
                return Expectation(FinalStatus.DELAYED, Modified(delay))
            case "hold" | "native", False:
                return Expectation(FinalStatus.DELAYED, Accepted(), before="copy", waits=True)
            case "scheduled", _:
                return Expectation(FinalStatus.DELAYED, Accepted(), before="copy")
            case _:
                raise ValueError(self.delays)


class UncountedRules(AmqpRules):
    """Rules for a source that ignores the broker's delivery count."""

    counts = False


def is_sequence(name: bytes) -> bool:
    """Return whether the message has an amqp-sequence body, which the transport cannot read."""
    return name.startswith(b"bad") and name[-1] % 2 == 0


class AmqpHistory(History):
    """Records the events of a `WatchedBroker`."""

    exact = False
    broker: EmbeddedBroker

    def __init__(self, *, at_most_once: bool = False) -> None:
        super().__init__(QUEUE, DEAD, at_most_once=at_most_once)
        self.bases: dict[Message, int] = {}
        """The number of earlier attempts that each message carries as a retry copy."""

    def find(self, delivery: Delivery[Any]) -> DeliveryRecord:
        raw: bytes = delivery._handle.raw
        found = [scalar(raw, items(raw, at)[_STAMP]) for code, _, at, _ in walk(raw) if code == DELIVERY_ANNOTATIONS]
        assert len(found) == 1
        assert isinstance(found[0], int)
        return self.records[found[0]]

    def on_disposition(self, message: Message, disposition: Disposition | None) -> None:
        """Record a disposition from a client."""
        record = self.present[message]
        if disposition is not None and disposition.state is State.RELEASED:
            self.on_returned(message, "taken back" if record.taken_back else "released", spent=False)
            return
        if disposition == FAILED and record.status is FinalStatus.UNSETTLED and record.ending is INTERRUPTED:
            self.on_returned(message, "given back")  # the broker has taken back another delivery of its batch
            return
        self.on_settled(message, None if disposition is None else _ACTIONS[disposition.state])
        if disposition is not None and record.action is Action.REQUEUED and not record.taken_back:
            verb = record.expected and record.expected.verb
            delayed = isinstance(verb, Modified) and verb.deliver_after is not None
            # What returns only after a drain's grace period has its attempt given back.
            overdue = record.by is not None and trio.current_time() >= record.by.until - 1e-6
            record.spent = disposition.failed
            right = (disposition.failed or overdue) and not disposition.undeliverable
            right = right and bool(disposition.annotations) == delayed
            self.check(right, f"{disposition}: {record}")

    def on_received(self, record: DeliveryRecord, delivery: Delivery[Any]) -> None:
        assert isinstance(record.message, Message)
        assert isinstance(record.rules, AmqpRules)
        record.counted = delivery.redelivery_count is not None
        has_count = not record.first or record.message.raw.startswith(_HEADER_CODE)
        count = record.count if has_count and (record.rules.counts or is_sequence(record.name)) else None
        self.check(delivery.redelivery_count == count, f"count {delivery.redelivery_count}, expected {count}: {record}")
        base = record.attempt - 1 - (count or 0)
        known = self.bases.setdefault(record.message, base)
        self.check(base == known, f"the copy count changed from {known} to {base}: {record}")
        if record.message not in self.copies:
            self.check(base == 0, f"an original message has a copy count of {base}: {record}")
        elif record.first:
            copied = [each.attempt for each in self.records if each.name == record.name and each.publishes("copy")]
            self.check(base in copied, f"copy count {base} is not among the copied attempts {copied}: {record}")

    def verify_broker(self) -> None:
        queue = self.broker.store.queue(QUEUE)
        assert (len(queue), len(queue.delayed), queue.unsettled) == (0, 0, 0), "the queue is not empty"
        rejected = Counter(each.name for each in self.records if each.action is Action.REJECTED)
        assert Counter(self.stored[BROKER_DEAD_LETTERS]) == rejected, "dead letters differ from the rejected messages"


class WatchedStore(Store):
    history: AmqpHistory

    def publish(self, address: str, raw: bytes, delivery_count: int = 0) -> list[StoredQueue]:
        queues = super().publish(address, raw, delivery_count)
        for queue in queues:
            message = queue._fresh[-1]
            self.history.on_stored(queue.name, _name_of(raw), message)
        return queues


class WatchedBroker(EmbeddedBroker):
    """An embedded broker that reports to the history."""

    latest: WatchedBroker

    def __init__(self, history: AmqpHistory) -> None:
        policies = {QUEUE: QueuePolicy(dead_letter=BROKER_DEAD_LETTERS)}
        super().__init__(policies=policies, idle_timeout=20.0)
        self.store = WatchedStore(policies, QueuePolicy())
        self.store.history = self.history = history
        history.broker = WatchedBroker.latest = self

    def settle(self, consumer: BrokerLink, message: Message, disposition: Disposition | None) -> None:
        self.history.on_disposition(message, disposition)
        super().settle(consumer, message, disposition)

    def leave(self, consumer: BrokerLink, *, failed: bool) -> None:
        for message in consumer.unsettled.values():
            self.history.on_returned(message, "broken" if failed else "detached")
        super().leave(consumer, failed=failed)

    def end_sessions(self, peer: ServerConnection, at_most: int) -> None:
        """End up to `at_most` sessions of a connection, along with their links."""
        sessions = dict.fromkeys(link.session for link in [*peer.consumers, *peer.producers])
        for session in [*sessions][:at_most]:
            peer.engine.end(session, Condition("amqp:internal-error"))
            for link in [each for each in [*peer.consumers, *peer.producers] if each.session is session]:
                peer._gone(link, failed=False)
        peer.write_now()

    def take_back(self, peer: ServerConnection, state: State, at_most: int) -> None:
        """Set the state of deliveries that a client holds, as RabbitMQ's consumer timeout does."""
        sent = {known: pointer for pointer, (_, known) in peer.engine._reader.sent.items()}
        held = [each for consumer in peer.consumers.values() for each in consumer.unsettled.items() if each[0] in sent]
        for number, message in held[:at_most]:
            self.history.present[message].taken_back = True
            lib.pn_delivery_update(sent[number], int(state))
        peer.write_now()


class _Stamped(Message):
    def encoded(self) -> bytes:
        broker = WatchedBroker.latest
        record = broker.history.on_delivered(_name_of(self.raw), self, self.count, first=not self.returned)
        return _stamped(super().encoded(), record.number)


class _WatchedPeer(ServerConnection):
    broker: WatchedBroker

    def _dispatch_events(self) -> None:
        super()._dispatch_events()  # check afterwards, since a disposition and its credit arrive together
        history = self.broker.history
        for consumer in self.consumers.values():
            limit = max(each.limit for each in history.consumers)
            # Deliveries skipped by a drain already have a final status and return on detach.
            held = [history.present[each] for each in consumer.unsettled.values()]
            history.check_limit([each for each in held if each.status is None], limit)


def _name_of(raw: bytes) -> bytes:
    """Return the name of the message, or empty bytes if it has none."""
    found = _NAME.search(raw)
    return b"" if found is None else found[0]


def _stamped(raw: bytes, number: int) -> bytes:
    parts = walk(raw)
    assert all(code != DELIVERY_ANNOTATIONS for code, *_ in parts), "a copy carries delivery annotations"
    at = parts[0][3] if parts[0][0] == HEADER else 0
    entry = symbol(_STAMP) + unsigned(number)
    return raw[:at] + b"\x00\x53\x71" + compound(MAP, 2, entry) + raw[at:]


@contextmanager
def virtual_wall() -> Generator[None]:
    """Make the wall clock follow trio's clock, so that broker-side delays run in virtual time."""
    wall = SimpleNamespace(time=lambda: _EPOCH + trio.current_time())
    with pytest.MonkeyPatch.context() as patch:
        for module in (links.due_times, links.amqp.consuming.link):
            patch.setattr(module, "time", wall)
        yield


@contextmanager
def watched_broker() -> Generator[None]:
    """Install the patches that a single `WatchedBroker` needs: numbered deliveries and a virtual wall clock.

    The history needs the broker to see each delivery, so the link never keeps a message to hand it out again. It does
    not take over held retries, as on an untested broker, and a retry copy that is refused is sent again.
    tests/amqp/test_defaults.py and tests/amqp/consuming/test_full_queues.py have the faults of a link that keeps them.
    """
    send = AmqpPublisher.send

    def insisting_on_copies(*arguments: Any, **options: Any) -> Plan[Any]:
        plan = keeping(*arguments, **options | {"copies": True})
        steps = (attrs.evolve(each, optional=False) if isinstance(each, Publish) else each for each in plan.before)
        return attrs.evolve(plan, before=(*steps,))

    async def patched_send(publisher: AmqpPublisher, message: OutgoingMessage) -> None:
        try:
            await send(publisher, message)
        except LinkBroken:
            if message.original is not None:
                name: bytes = message.headers["message-id"]
                WatchedBroker.latest.history.on_unconfirmed(publisher.name, message, name)
            raise

    with virtual_wall(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(links.amqp.embedded.store, "Message", _Stamped)
        patch.setattr(links.amqp.embedded.broker, "ServerConnection", _WatchedPeer)
        patch.setattr(AmqpPublisher, "send", patched_send)
        patch.setattr(links.amqp.source, "choose_delays", lambda given, *_: DelayChoice(given))
        patch.setattr(links.amqp.source, "keeping", insisting_on_copies)
        yield
