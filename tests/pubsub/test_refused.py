"""Bad input on Pub/Sub: refused before any call, or at start-up with what to do; nothing is lost by it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from actors import Subscription, open_runtime
from links.errors import LinkRefused, PublishNotAccepted
from links.memory import MemoryBroker
from links.pubsub import EmbeddedPubSub, PubSubBroker, source
from settlement import DeadLetter, Policy
from tests.support.pubsub_fixtures import PROJECT, Handler, full, make, new_name

pytestmark = pytest.mark.pubsub

BROKER = PubSubBroker(PROJECT, emulator="localhost:1")
"""Nobody is there: what is refused is refused without a call."""


@pytest.mark.parametrize(
    ("make_it", "says"),
    [
        (lambda: PubSubBroker(""), "project"),
        (lambda: PubSubBroker("my project"), "project"),
        (lambda: PubSubBroker(PROJECT, emulator="http://localhost:8085"), "host:port"),
        (lambda: PubSubBroker(PROJECT, emulator="localhost"), "host:port"),
        (lambda: PubSubBroker(PROJECT, endpoint="https://x/"), "host:port"),
        (lambda: PubSubBroker(PROJECT, emulator="localhost:1", credentials=object()), "emulator"),
        (lambda: BROKER.subscription(""), "subscription"),
        (lambda: BROKER.subscription("ab"), "subscription"),
        (lambda: BROKER.subscription("goog-x"), "goog"),
        (lambda: BROKER.subscription("projects/shop/topics/orders"), "subscription"),
        (lambda: BROKER.subscription("orders", create_with_topic=""), "topic"),
        (lambda: BROKER.subscription("orders", max_outstanding=0), "max_outstanding"),
        (lambda: BROKER.subscription("orders", max_bytes=0), "max_bytes"),
        (lambda: BROKER.subscription("orders", ack_deadline=9), "ack_deadline"),
        (lambda: BROKER.subscription("orders", ack_deadline=601), "ack_deadline"),
        (lambda: BROKER.subscription("orders", max_lease=59.0), "max_lease"),
        (lambda: BROKER.subscription("orders", max_lease=float("nan")), "max_lease"),
        (lambda: BROKER.publisher(""), "topic"),
        (lambda: BROKER.publisher("projects/shop/subscriptions/orders"), "topic"),
        (lambda: _subscribed(max_attempts=4, dead_letter="dead"), "5 to 100"),
        (lambda: _subscribed(max_attempts=101, dead_letter="dead"), "5 to 100"),
        (lambda: _subscribed(max_attempts=5), "dead_letter"),
        (lambda: _subscribed(dead_letter="dead"), "max_attempts"),
        (lambda: _subscribed(max_attempts=5, dead_letter=MemoryBroker().publisher("dead")), "topic's name"),
        (lambda: _subscribed(max_attempts=5, dead_letter=BROKER.publisher("dead")), "topic's name"),
        (lambda: _subscribed(max_attempts=5, dead_letter="x"), "topic"),
        (lambda: _subscribed(on_undecodable=DeadLetter()), "dead_letter"),
        (lambda: Subscription(BROKER.subscription("orders", max_outstanding=2), Handler(), concurrency=3), "max_outst"),
    ],
)
def test_refused_when_it_is_made(make_it: Callable[[], object], says: str) -> None:
    """K-117, P-1.3, P-3.5, DESIGN 6: a `ValueError` that names what is wrong, without any I/O."""
    with pytest.raises(ValueError, match=says):
        make_it()


def _subscribed(**policy: Any) -> object:
    return Subscription(BROKER.subscription("orders"), Handler(), policy=Policy(**policy))


def test_the_environment_names_an_emulator(monkeypatch: pytest.MonkeyPatch) -> None:
    """P-1.5, OQ-P8: honoured where nothing else is said, and refused where it is malformed."""
    monkeypatch.setenv("PUBSUB_EMULATOR_HOST", "localhost:8085")
    assert PubSubBroker(PROJECT).name == "pubsub://localhost:8085/shop"
    assert PubSubBroker(PROJECT, endpoint="eu.example").name == "pubsub://eu.example:443/shop"
    assert PubSubBroker(PROJECT, emulator="[::1]:5").name == "pubsub://[::1]:5/shop"
    monkeypatch.setenv("PUBSUB_EMULATOR_HOST", "http://localhost")
    with pytest.raises(ValueError, match="PUBSUB_EMULATOR_HOST"):
        PubSubBroker(PROJECT)


@pytest.mark.servers
async def test_no_credentials(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    """No Application Default Credentials: a `LinkRefused` at start-up, with the way out."""
    monkeypatch.setenv("GOOGLE_APPLICATION_CREDENTIALS", str(tmp_path / "none.json"))
    broker = PubSubBroker(PROJECT, endpoint="localhost:1")
    with pytest.raises(LinkRefused, match="application-default login"):
        async with open_runtime(Subscription(broker.subscription("orders"), Handler())):
            pass


@pytest.mark.servers
async def test_no_such_subscription(service: str) -> None:
    """A `LinkRefused` that names it, and says what to do."""
    broker, name = PubSubBroker(PROJECT, emulator=service), new_name()
    with pytest.raises(LinkRefused, match=f"{name}.*create_with_topic"):
        async with open_runtime(Subscription(broker.subscription(name), Handler())):
            pass


@pytest.mark.servers
async def test_no_right_to_pull(embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Permission denied on the stream: a `LinkRefused` at start-up that says what to grant."""
    monkeypatch.setattr(source, "_OPENS", 20.0)  # a refusal that is slower is weather
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
    embedded.faults.denied.add("StreamingPull")
    with pytest.raises(LinkRefused, match=r"roles/pubsub\.subscriber"):
        async with open_runtime(Subscription(broker.subscription(name), Handler())):
            pass


@pytest.mark.servers
async def test_a_dead_letter_topic_that_is_missing(service: str) -> None:
    """The declared policy cannot be set: refused at start-up; the subscription is as it was."""
    broker, name = PubSubBroker(PROJECT, emulator=service), new_name()
    async with broker.connect():
        await make(broker, name)
    policy = Policy(max_attempts=5, dead_letter="missing-one")
    with pytest.raises(LinkRefused, match="missing-one"):
        async with open_runtime(Subscription(broker.subscription(name), Handler(), policy=policy)):
            pass


@pytest.mark.servers
async def test_two_declarations_of_one_subscription(address: str) -> None:
    """P-3.6: different ones are refused, equal ones are fine."""
    broker, name, dead = PubSubBroker(PROJECT, emulator=address), new_name(), new_name("dead")
    async with broker.connect():
        await make(broker, dead)
        await make(broker, name)

    def declared(number: str, cap: int) -> Subscription[bytes]:
        policy = Policy(max_attempts=cap, dead_letter=dead)
        return Subscription(broker.subscription(name), Handler(), name=number, policy=policy)

    async with open_runtime(declared("one", 5), declared("two", 5)):
        pass
    with pytest.raises(LinkRefused, match="declared twice"):
        async with open_runtime(declared("one", 5), declared("two", 6)):
            pass


BAD_MESSAGES: list[tuple[bytes, dict[str, bytes], str | None, str]] = [
    (b"", {}, None, "non-empty body"),
    (b"x", {"goog-x": b"1"}, None, "goog"),
    (b"x", {"": b"1"}, None, "empty"),
    (b"x", {"a": b"v" * 1025}, None, "1025 bytes"),
    (b"x", {"n" * 257: b"1"}, None, "257 bytes"),
    (b"x", {"a": b"\xff"}, None, "UTF-8"),
    (b"x", {f"a{number}": b"1" for number in range(101)}, None, "101 attributes"),
    (b"x", {}, "k" * 1025, "1025 bytes"),
    (b"x" * 10_000_001, {}, None, "bytes"),
]


@pytest.mark.servers
async def test_messages_that_the_service_does_not_take(embedded: EmbeddedPubSub, address: str) -> None:
    """K-120, P-6.4, P-6.5: refused before they are sent; what others publish at the same time arrives."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler()
    async with broker.connect():
        await make(broker, name)
        publisher = broker.publisher(name)
        async with open_runtime(Subscription(broker.subscription(name), handler)):
            for body, headers, key, says in BAD_MESSAGES:
                with pytest.raises(PublishNotAccepted, match=says):
                    await publisher.publish(body, headers, key=key)
                await publisher.publish(b"good")
            await handler.sees(len(BAD_MESSAGES))
        with pytest.raises(PublishNotAccepted, match="NOT_FOUND.*create the topic"):
            await broker.publisher(new_name()).publish(b"x")
    assert set(handler.bodies) == {b"good"}
    assert embedded.size(full("subscription", name)) == 0
