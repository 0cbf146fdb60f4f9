"""Broker identification, queue capabilities and the delivery-limit warning, based on RabbitMQ 4.0.5 and 4.3.6."""

from __future__ import annotations

import pytest

from links.amqp.vendors.rabbitmq import Peer, QueueInfo, counts, delays_natively, delivery_limit_warning, queue_info

pytestmark = pytest.mark.amqp

RABBITMQ_40, RABBITMQ_43 = Peer("RabbitMQ", "4.0.5"), Peer("RabbitMQ", "4.3.6")
RABBITMQ_310, RABBITMQ_UNKNOWN = Peer("RabbitMQ", "3.10.8"), Peer("RabbitMQ", "snapshot")
EMBEDDED, ARTEMIS, UNIDENTIFIED = Peer("trio-settlement embedded"), Peer("apache-activemq-artemis", "2.40.0"), Peer()


# --- peers


def test_peer_is_identified_by_its_connection_properties() -> None:
    peer = Peer.of({"product": "RabbitMQ", "version": "4.3.6", "node": "rabbit@one", "cluster_name": "one"})
    assert peer == Peer("RabbitMQ", "4.3.6")
    assert (peer.name, peer.version) == ("RabbitMQ 4.3.6", (4, 3, 6))
    assert peer.is_rabbitmq
    assert not peer.is_embedded


@pytest.mark.parametrize(
    "properties", [{}, {"product": None, "version": 4}, {"product": b"RabbitMQ", "version": [4, 3]}, {"Product": "x"}]
)
def test_peer_without_usable_properties_is_unidentified(properties: dict[str, object]) -> None:
    peer = Peer.of(properties)
    assert peer == UNIDENTIFIED
    assert (peer.name, peer.version) == ("an unidentified broker", ())
    assert (peer.is_rabbitmq, peer.is_embedded, peer.too_old) == (False, False, False)


@pytest.mark.parametrize(
    ("release", "version"),
    [
        ("4.3.6", (4, 3, 6)),
        ("4.3.6+1", (4, 3, 6)),
        ("4.3.0-rc.2", (4, 3, 0)),
        ("4", (4,)),
        ("4.", (4,)),
        ("10.0.12.7", (10, 0, 12, 7)),
        ("", ()),
        ("v4.3", ()),
        (" 4.3", ()),
        ("٤.٣", ()),
        ("9" * 5000, (999999999,)),
    ],
)
def test_version_is_the_numeric_prefix_of_the_release(release: str, version: tuple[int, ...]) -> None:
    assert Peer("RabbitMQ", release).version == version


@pytest.mark.parametrize(
    ("peer", "too_old"),
    [
        (RABBITMQ_310, True),
        (Peer("RabbitMQ", "3"), True),
        (Peer("RabbitMQ", "4.0.0-beta.1"), False),
        (RABBITMQ_40, False),
        (RABBITMQ_UNKNOWN, False),
        (Peer("apache-activemq-artemis", "2.40.0"), False),
    ],
)
def test_a_rabbitmq_before_4_is_too_old(peer: Peer, too_old: bool) -> None:
    """It ends the session on any *modified* disposition."""
    assert peer.too_old is too_old


@pytest.mark.parametrize(
    ("peer", "kind", "expected"),
    [
        (RABBITMQ_40, "quorum", True),
        (RABBITMQ_43, "quorum", True),
        (RABBITMQ_40, "classic", False),
        (RABBITMQ_43, "classic", True),
        (Peer("RabbitMQ", "4.2.9"), "classic", False),
        (Peer("RabbitMQ", "5"), "classic", True),
        (RABBITMQ_310, "quorum", False),
        (RABBITMQ_UNKNOWN, "quorum", False),
        (RABBITMQ_43, "stream", False),
        (RABBITMQ_43, "rabbit_mqtt_qos0_queue", False),
        (RABBITMQ_43, None, True),
        (RABBITMQ_40, None, False),
        (EMBEDDED, None, True),
        (ARTEMIS, None, True),
        (UNIDENTIFIED, None, True),
    ],
)
def test_delivery_counting_depends_on_the_broker_and_queue_type(peer: Peer, kind: str | None, expected: bool) -> None:
    """If the broker does not count deliveries, retry copies carry the count."""
    assert counts(peer, kind) is expected


@pytest.mark.parametrize(
    ("peer", "kind", "expected"),
    [
        (RABBITMQ_43, "quorum", True),
        (RABBITMQ_43, "classic", False),
        (RABBITMQ_43, "stream", False),
        (RABBITMQ_43, None, False),
        (RABBITMQ_40, "quorum", False),
        (Peer("RabbitMQ", "4.2.9"), "quorum", False),
        (RABBITMQ_UNKNOWN, "quorum", False),
        (EMBEDDED, None, True),
        (ARTEMIS, "quorum", False),
    ],
)
def test_native_delay_support_depends_on_the_broker_and_queue_type(
    peer: Peer, kind: str | None, expected: bool
) -> None:
    assert delays_natively(peer, kind) is expected


# --- queues


@pytest.mark.parametrize(
    ("kind", "arguments", "limit"),
    [
        ("quorum", {}, 20),
        ("quorum", {"x-delivery-limit": 5}, 5),
        ("quorum", {"x-delivery-limit": 0}, 0),
        ("quorum", {"x-delivery-limit": -1}, None),
        ("quorum", {"x-delivery-limit": -5}, None),
        ("quorum", {"x-delivery-limit": "5"}, 20),
        ("quorum", {"x-delivery-limit": True}, 20),
        ("classic", {}, None),
        ("stream", {}, None),
    ],
)
def test_delivery_limit_is_read_from_the_queue_arguments(
    kind: str, arguments: dict[str, object], limit: int | None
) -> None:
    info = queue_info({"name": "orders", "type": kind, "arguments": arguments, "message_count": 3, "durable": True})
    assert info == QueueInfo("orders", kind, arguments, limit, None)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({}, None),
        ({"x-dead-letter-exchange": "dead"}, "exchange 'dead'"),
        ({"x-dead-letter-exchange": "dead", "x-dead-letter-routing-key": "orders"}, "exchange 'dead', key 'orders'"),
        ({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "orders.dead"}, "queue 'orders.dead'"),
        ({"x-dead-letter-exchange": ""}, "exchange ''"),
        ({"x-dead-letter-exchange": 7}, None),
    ],
)
def test_dead_letter_destination_is_read_from_the_queue_arguments(
    arguments: dict[str, object], expected: str | None
) -> None:
    assert queue_info({"name": "orders", "type": "classic", "arguments": arguments}).dead_letter == expected


@pytest.mark.parametrize("answer", [{}, {"name": 1, "type": None, "arguments": []}])
def test_empty_or_malformed_response_gives_empty_queue_info(answer: dict[str, object]) -> None:
    assert queue_info(answer) == QueueInfo("", "", {}, None, None)


# --- the delivery-limit warning


def queue(limit: int | None, dead_letter: str | None = None) -> QueueInfo:
    return QueueInfo("orders", "quorum", {}, limit, dead_letter)


@pytest.mark.parametrize(
    ("limit", "max_attempts", "has_dead_letter", "warns"),
    [
        (20, 19, False, True),
        (20, 20, False, True),
        (20, 20, True, True),
        (20, 21, False, True),
        (20, 22, True, True),
        (5, 4, True, True),
        (5, 5, True, True),
        (0, 1, False, True),
        (20, None, False, True),
        (20, None, True, True),
        (20, 1, True, True),
        (None, None, False, False),
        (None, 1000, False, False),
    ],
)
def test_delivery_limit_warns_regardless_of_the_retry_limit(
    limit: int | None, max_attempts: int | None, has_dead_letter: bool, warns: bool
) -> None:
    """A crash also counts as a delivery, for every message that was in flight."""
    warning = delivery_limit_warning(queue(limit), max_attempts=max_attempts, has_dead_letter=has_dead_letter)
    assert (warning is not None) is warns


@pytest.mark.parametrize("max_attempts", [None, 3, 100])
def test_queue_with_a_dead_letter_destination_does_not_warn(max_attempts: int | None) -> None:
    """Messages that exceed the delivery limit are kept there."""
    assert (
        delivery_limit_warning(queue(3, "queue 'orders.dead'"), max_attempts=max_attempts, has_dead_letter=False)
        is None
    )


@pytest.mark.parametrize(
    ("limit", "max_attempts", "parts"),
    [
        (
            20,
            None,
            ["'orders'", "after 21 deliveries (delivery limit 20)", "max_attempts is not set", "x-delivery-limit -1"],
        ),
        (3, 4, ["'orders'", "after 4 deliveries (delivery limit 3)", "below max_attempts=4", "A crash"]),
        (3, 3, ["'orders'", "after 4 deliveries (delivery limit 3)", "a lost connection", "x-dead-letter-exchange"]),
        (0, 2, ["'orders'", "after 1 delivery (delivery limit 0)", "max_attempts=2", "x-dead-letter-exchange"]),
        (1, 5, ["'orders'", "after 2 deliveries (delivery limit 1)", "max_attempts=5", "x-delivery-limit"]),
    ],
)
def test_warning_gives_the_number_of_deliveries_and_the_remedy(
    limit: int, max_attempts: int | None, parts: list[str]
) -> None:
    warning = delivery_limit_warning(queue(limit), max_attempts=max_attempts, has_dead_letter=False)
    assert warning is not None
    assert [part for part in parts if part not in warning] == []
    assert ("Retries can also reach the limit" in warning) is (max_attempts is None or max_attempts > limit)


@pytest.mark.parametrize("info", [queue(20, "exchange 'dead'"), queue(None)])
def test_following_the_advice_removes_the_warning(info: QueueInfo) -> None:
    assert delivery_limit_warning(info, max_attempts=None, has_dead_letter=False) is None


@pytest.mark.parametrize(("max_attempts", "warns"), [(4, False), (5, True)])
def test_a_delivery_limit_that_ends_the_attempts_early_is_reported(max_attempts: int, warns: bool) -> None:
    warning = delivery_limit_warning(queue(3, "queue 'orders.dead'"), max_attempts=max_attempts, has_dead_letter=True)
    assert ("before it has had max_attempts" in (warning or "")) == warns
