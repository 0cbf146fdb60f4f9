"""What the embedded service keeps, without a socket: whatever its clients do, what nobody acknowledged comes again."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")

from links.pubsub.embedded.backlog import Taker
from links.pubsub.embedded.store import Store
from links.pubsub.wire import CREATE_SUBSCRIPTION, raw
from tests.faults.schedule import sized

pytestmark = pytest.mark.pubsub

TOPIC, DEAD, NAME = "projects/shop/topics/orders", "projects/shop/topics/dead", "projects/shop/subscriptions/orders"


class Kept:
    """A topic with one subscription, and who takes from it. Time is what a test says."""

    def __init__(self, **options: Any) -> None:
        self.store = Store(lambda _: None)
        for name in (TOPIC, DEAD):
            self.store.create_topic(raw("Topic")(name=name))
        self.store.create_subscription(CREATE_SUBSCRIPTION.request(name=NAME, topic=TOPIC, **options))
        self.backlog = self.store.subscription(NAME)
        self.taker = Taker(1000, 1e9)
        self.now = 0.0

    def publish(self, *bodies: bytes, key: str = "") -> None:
        messages = [raw("PubsubMessage")(data=body, ordering_key=key) for body in bodies]
        self.store.publish(TOPIC, messages, self.now)

    def take(self, room: int = 1000) -> dict[bytes, str]:
        """Bodies and their ack ids, for 10 s."""
        taken = self.backlog.take(room, 10.0, self.taker, self.now)
        return {copy.message.data: copy.ack_id for copy in taken}

    def pass_time(self, seconds: float) -> None:
        self.now += seconds
        self.store.timetable.tick(self.now)


DEEDS = st.lists(
    st.one_of(
        st.tuples(st.just("publish"), st.integers(0, 2)),
        st.tuples(st.just("take"), st.integers(1, 5)),
        st.tuples(st.sampled_from(["ack", "nack", "extend"]), st.integers(0, 30)),
        st.tuples(st.just("wait"), st.integers(1, 15)),
    ),
    max_size=60,
)


@settings(max_examples=sized(fast=10, full=40, long=400))
@given(DEEDS, st.booleans(), st.booleans())
def test_what_nobody_acknowledged_comes_again(deeds: list[tuple[str, int]], ordered: bool, exact: bool) -> None:
    """With and without keys, exactly once and not; and who takes has as many as the service thinks."""
    kept = Kept(enable_message_ordering=ordered, enable_exactly_once_delivery=exact)
    published, done, ids = list[bytes](), set[bytes](), list[tuple[bytes, str]]()
    for deed, number in deeds:
        if deed == "publish":
            published.append(b"%d" % len(published))
            kept.publish(published[-1], key="ab"[number - 1 : number])
        elif deed == "take":
            ids += kept.take(number).items()
        elif deed == "wait":
            kept.pass_time(number)
        elif ids:
            body, ack_id = ids[number % len(ids)]
            if deed == "ack":
                if not kept.backlog.acknowledge([ack_id], kept.now):
                    done.add(body)
            else:
                kept.backlog.modify([ack_id], 0 if deed == "nack" else 10, kept.now)
        assert kept.taker.has == kept.backlog.unsettled
        assert kept.taker.has <= len(kept.backlog)

    kept.pass_time(20.0)
    left = list(kept.take())
    assert set(published) - done <= set(left)
    assert kept.taker.has == len(left)
    if not ordered:
        assert set(left) == set(published) - done


def test_a_key_comes_again_in_its_order() -> None:
    """The later ones of a key come behind the one that was nacked, also where they were acknowledged."""
    kept = Kept(enable_message_ordering=True)
    kept.publish(b"1", b"2", b"3", key="a")
    ids = kept.take()
    kept.backlog.acknowledge([ids[b"3"]], 0.0)
    kept.backlog.modify([ids[b"1"]], 0, 0.0)

    assert list(kept.take()) == [b"1", b"2", b"3"]


def test_the_retry_policy_waits() -> None:
    """Its least wait is doubled with each attempt, up to the most."""
    kept = Kept(retry_policy={"minimum_backoff": {"seconds": 1}, "maximum_backoff": {"seconds": 3}})
    kept.publish(b"x")
    for wait in (1.0, 2.0, 3.0, 3.0):
        kept.backlog.modify(list(kept.take().values()), 0, kept.now)
        kept.pass_time(wait - 0.1)
        assert not kept.take()
        kept.pass_time(0.1)
    assert list(kept.take()) == [b"x"]


def test_the_cap_moves_a_message_also_when_its_time_is_over() -> None:
    """Five deliveries, some nacked, some that ran out; then it is in the dead-letter topic, which says from where."""
    kept = Kept(dead_letter_policy={"dead_letter_topic": DEAD, "max_delivery_attempts": 5})
    dead = "projects/shop/subscriptions/dead"
    kept.store.create_subscription(CREATE_SUBSCRIPTION.request(name=dead, topic=DEAD))
    kept.publish(b"x")
    for number in range(5):
        (ack_id,) = kept.take().values()
        if number % 2:
            kept.backlog.modify([ack_id], 0, kept.now)
        else:
            kept.pass_time(10.0)

    assert len(kept.backlog) == 0
    (moved,) = kept.store.subscription(dead).take(9, 10.0, Taker(9, 9e9), kept.now)
    assert moved.message.data == b"x"
    assert moved.message.attributes["CloudPubSubDeadLetterSourceDeliveryCount"] == "5"
    assert moved.message.attributes["CloudPubSubDeadLetterSourceSubscription"] == "orders"


def test_the_limits_of_a_stream() -> None:
    """Messages, and bytes: beyond these it gets no more before something was settled."""
    kept = Kept()
    kept.publish(*(b"%d" % number * 100 for number in range(9)))
    kept.taker.messages = 4
    ids = kept.take()
    assert (len(ids), len(kept.take())) == (4, 0)
    kept.taker.messages, kept.taker.size = 100, kept.taker.bytes + 1
    assert len(kept.take()) == 1
    assert not kept.take()
    kept.backlog.acknowledge(list(ids.values()), 0.0)
    assert len(kept.take()) == 4
