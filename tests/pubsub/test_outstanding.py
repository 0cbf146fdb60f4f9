"""What a link holds: each message once, whatever the service sends, and what is here is counted."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")

from links.pubsub.outstanding import Holdings
from links.pubsub.wire import raw
from settlement.attempts import RETRY_HEADER
from tests.faults.schedule import sized

pytestmark = pytest.mark.pubsub


def a_message(number: int, ack_id: str = "", key: str = "", **attributes: str) -> Any:
    message = {"message_id": str(number), "data": b"x" * 10, "ordering_key": key, "attributes": attributes}
    return raw("ReceivedMessage")(ack_id=ack_id or f"{number}:1", message=message)


def some_holdings(messages: int = 1000, size: int = 10**9) -> Holdings:
    return Holdings("q", lease=10.0, messages=messages, size=size, retry_header=RETRY_HEADER)


def test_one_that_comes_again_is_not_handed_over_twice() -> None:
    """Its new ack id and its new lease take the place of the old ones."""
    holdings = some_holdings()
    holdings.confirmed(holdings.arrived([a_message(1)], 0.0))
    (first,) = holdings.take(9, 0.0)
    assert holdings.arrived([a_message(1, "1:2")], 5.0) == []
    assert (first.token.ack_id, first.expires, holdings.take(9, 5.0)) == ("1:2", 15.0, [])


def test_one_that_waits_gives_way_to_its_later_delivery() -> None:
    """Its handler sees the attempt that the service counts."""
    holdings = some_holdings()
    holdings.confirmed(holdings.arrived([a_message(1)], 0.0))
    again = a_message(1, "1:2")
    again.delivery_attempt = 2
    assert holdings.arrived([again], 5.0) == []
    (received,) = holdings.take(9, 5.0)
    assert (received.delivery.attempt, received.token.ack_id, received.expires) == (2, "1:2", 15.0)


def test_one_that_comes_again_while_it_is_acknowledged() -> None:
    """Nobody knows yet whether the acknowledgement counts: the later delivery is kept beside it."""
    holdings = some_holdings()
    holdings.confirmed(holdings.arrived([a_message(1)], 0.0))
    (received,) = holdings.take(9, 0.0)
    received.token.acking = True
    assert holdings.arrived([a_message(1, "1:2")], 5.0) == []
    assert (received.token.ack_id, received.token.again.ack_id) == ("1:1", "1:2")


def test_a_late_verb_of_an_older_delivery_does_not_free_the_key() -> None:
    """It was let go and came again; then its nack, which was not applied, is said once more."""
    holdings = some_holdings()
    holdings.keep_order()
    holdings.confirmed(holdings.arrived([a_message(1, key="k"), a_message(2, key="k")], 0.0))
    (older,) = holdings.take(9, 0.0)
    holdings.ended([older], 1.0, again=True)
    holdings.confirmed(holdings.arrived([a_message(1, "1:2", key="k")], 2.0))
    (newer,) = holdings.take(9, 2.0)
    holdings.ended([older], 3.0, again=True)
    assert (newer.delivery.id, holdings.take(9, 3.0)) == ("1", [])
    holdings.ended([newer], 4.0)
    assert [each.delivery.id for each in holdings.take(9, 4.0)] == ["2"]


def test_reading_pauses_at_either_limit() -> None:
    """Messages, and bytes of bodies and attributes."""
    by_number, by_size = some_holdings(messages=5), some_holdings(size=50)
    for holdings in (by_number, by_size):
        some = holdings.arrived([a_message(number) for number in range(4)], 0.0)
        assert not holdings.full
        some += holdings.arrived([a_message(9)], 0.0)
        assert holdings.full
        holdings.ended(some[:1], 0.0)
        assert not holdings.full
    assert some_holdings(size=12).arrived([a_message(1, a="12")], 0.0)


def test_what_waits_for_one_that_is_to_come_again_takes_no_place() -> None:
    """Else a link that is full of them reads nothing, and each key goes on without that one, a minute later."""
    by_number, by_size = some_holdings(messages=4), some_holdings(size=40)
    for holdings in (by_number, by_size):
        holdings.keep_order()
        holdings.confirmed(holdings.arrived([a_message(n, key=k) for n, k in enumerate("aaabb")], 0.0))
        of_a, of_b = holdings.take(9, 0.0)
        holdings.ended([of_a], 1.0, again=True)
        assert not holdings.full
        holdings.confirmed(holdings.arrived([a_message(n, key=k) for n, k in enumerate("cd", 5)], 1.0))
        assert holdings.full
        holdings.ended([of_b], 2.0, again=True)
        assert not holdings.full
        holdings.confirmed(holdings.arrived([a_message(0, "0:2", key="a")], 3.0))
        assert holdings.full


DEEDS = st.lists(
    st.tuples(st.sampled_from(["arrive", "take", "end", "lose", "again", "drop"]), st.integers(0, 9)), max_size=80
)


@settings(max_examples=sized(fast=10, full=40, long=400))
@given(DEEDS, st.booleans())
def test_each_message_is_somewhere_and_its_bytes_are_counted(deeds: list[tuple[str, int]], ordered: bool) -> None:
    """Waiting or in hand, never both, and nothing is left behind."""
    holdings, taken, now = some_holdings(), list[Any](), 0.0
    if ordered:
        holdings.keep_order()
    for number, (deed, which) in enumerate(deeds):
        now += 1.0
        if deed == "arrive":
            holdings.confirmed(holdings.arrived([a_message(which, f"{which}:{number}", key="ab"[which % 3 : 2])], now))
        elif deed == "take":
            taken += holdings.take(which, now)
        elif deed == "drop":
            holdings.drop_waiting()
        elif deed == "lose" and (waiting := holdings.waiting()):
            holdings.lost(waiting[which % len(waiting)], now)
        elif deed in {"end", "again"} and taken:
            holdings.ended([taken.pop(which % len(taken))], now, again=deed == "again")
        waiting = holdings.waiting()
        assert len(holdings.held) == len(waiting) + len(taken)
        assert {id(each) for each in holdings.held.values()} == {id(each) for each in [*waiting, *taken]}
        assert holdings.size == 10 * len(holdings.held)
        if ordered:
            keys = [each.delivery.key for each in taken if each.delivery.key]
            assert len(keys) == len(set(keys))
