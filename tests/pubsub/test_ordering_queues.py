"""Ordering keys on Pub/Sub: one message of a key is in hand, and the later ones wait for it."""

from __future__ import annotations

from collections import defaultdict

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from links.pubsub.ordering import Lanes
from tests.faults.schedule import sized

pytestmark = pytest.mark.pubsub

WAIT = 60.0


def lanes(*messages: str) -> Lanes[str]:
    """Messages such as "a1", of the key "a"."""
    made: Lanes[str] = Lanes(WAIT)
    for each in messages:
        made.arrived(each[0], each, each)
    return made


def test_keys_are_in_hand_side_by_side_and_each_in_its_order() -> None:
    """P-5.5: one of a key at a time."""
    made = lanes("a1", "a2", "b1", "a3")
    assert made.take(9, 0.0) == ["a1", "b1"]
    assert made.take(9, 0.0) == []
    made.ended("b", "b1", 0.0, again=False)
    made.ended("a", "a1", 0.0, again=False)
    assert made.take(9, 0.0) == ["a2"]
    assert (len(made), made.waiting(), made.wakes()) == (1, ["a3"], None)


def test_no_more_than_there_is_room_for() -> None:
    """The others keep their turn."""
    made = lanes("a1", "b1", "c1")
    assert (made.take(0, 0.0), made.take(2, 0.0), made.take(2, 0.0)) == ([], ["a1", "b1"], ["c1"])


def test_the_later_ones_wait_for_one_that_was_nacked() -> None:
    """DESIGN 6: it comes again in front of them; their new copies stand in the places of the old ones."""
    made = lanes("a1", "a2", "a3")
    assert made.take(1, 0.0) == ["a1"]
    made.ended("a", "a1", 0.0, again=True)
    assert made.take(1, 1.0) == []
    assert made.arrived("a", "a2", "a2 again") == "a2"
    assert made.arrived("a", "a1", "a1 again") is None
    assert made.arrived("a", "a4", "a4") is None
    for expected in ("a1 again", "a2 again", "a3", "a4"):
        assert made.take(1, 2.0) == [expected]
        made.ended("a", expected[:2], 2.0, again=False)
    assert len(made) == 0


def test_the_key_goes_on_without_one_that_does_not_come() -> None:
    """DESIGN 6: a key never stops for good; it was dead-lettered, or its retry policy is longer than the wait."""
    made = lanes("a1", "a2")
    assert made.take(1, 0.0) == ["a1"]
    made.ended("a", "a1", 5.0, again=True)
    assert made.wakes() == 5.0 + WAIT
    assert made.take(1, 64.9) == []
    assert made.take(1, 65.0) == ["a2"]
    assert made.wakes() is None


def test_it_comes_again_while_it_is_in_hand() -> None:
    """Its lease was lost: it is next, whether its handler has ended well or not."""
    for again in (True, False):
        made = lanes("a1", "a2")
        assert made.take(1, 0.0) == ["a1"]
        made.arrived("a", "a1", "a1 again")
        assert made.take(1, 0.0) == []
        made.ended("a", "a1", 0.0, again=again)
        assert made.take(1, 0.0) == ["a1 again"]


def test_the_lease_of_one_that_waits_is_lost() -> None:
    """It keeps its place, and is not handed over before it has come again."""
    made = lanes("a1", "a2", "a3")
    assert made.lost("a", "a2", 0.0) == "a2"
    assert (made.lost("a", "a2", 0.0), made.lost("b", "b1", 0.0), len(made)) == (None, None, 2)
    assert made.take(1, 1.0) == ["a1"]
    made.ended("a", "a1", 1.0, again=False)
    assert made.take(1, 1.0) == []
    made.arrived("a", "a2", "a2 again")
    assert made.take(1, 1.0) == ["a2 again"]


def test_one_in_the_middle_that_does_not_come_stops_nobody() -> None:
    """Also where its time was over before it stood in front."""
    made = lanes("a1", "a2", "a3")
    assert made.take(1, 0.0) == ["a1"]
    assert made.lost("a", "a2", 0.0) == "a2"
    assert made.take(1, WAIT) == []
    made.ended("a", "a1", WAIT + 1, again=False)
    assert made.take(1, WAIT + 1) == ["a3"]


class Machine(RuleBasedStateMachine):
    """A service that sends a key's messages in order, and after a nack or a lost lease that one and all later ones."""

    def __init__(self) -> None:
        super().__init__()
        self.lanes: Lanes[tuple[str, int]] = Lanes(WAIT)
        self.now = 0.0
        self.published: defaultdict[str, int] = defaultdict(int)
        self.to_come: list[tuple[str, int]] = []
        """What the service sends, in order."""
        self.there: set[tuple[str, int]] = set()
        """What was received and not taken, and is not lost."""
        self.in_flight: dict[str, int] = {}
        self.awaited: dict[str, tuple[int, float]] = {}
        self.seen: list[tuple[str, int]] = []
        self.trouble = False

    @rule(key=st.sampled_from("abc"))
    def publish(self, key: str) -> None:
        self.published[key] += 1
        self.to_come.append((key, self.published[key]))

    @precondition(lambda self: self.to_come)
    @rule()
    def receive(self) -> None:
        key, number = self.to_come.pop(0)
        self.lanes.arrived(key, str(number), (key, number))
        self.there.add((key, number))
        if self.awaited.get(key, (0,))[0] == number:
            del self.awaited[key]

    @rule(room=st.integers(0, 4))
    def take(self, room: int) -> None:
        for key, number in self.lanes.take(room, self.now):
            assert key not in self.in_flight
            assert key not in self.awaited or self.now >= self.awaited.pop(key)[1]
            self.in_flight[key] = number
            self.there.remove((key, number))
            self.seen.append((key, number))

    @precondition(lambda self: self.in_flight)
    @rule(data=st.data(), again=st.booleans())
    def end(self, data: st.DataObject, again: bool) -> None:
        key = data.draw(st.sampled_from(sorted(self.in_flight)))
        number = self.in_flight.pop(key)
        self.lanes.ended(key, str(number), self.now, again=again)
        if again:
            self.trouble = True
            self.to_come += [(key, each) for each in range(number, self.published[key] + 1)]
            if (key, number) not in self.there:
                self.awaited[key] = (number, self.now + WAIT)

    @precondition(lambda self: self.there)
    @rule(data=st.data())
    def lose(self, data: st.DataObject) -> None:
        key, number = data.draw(st.sampled_from(sorted(self.there)))
        assert self.lanes.lost(key, str(number), self.now) == (key, number)
        self.there.remove((key, number))
        self.trouble = True
        self.to_come += [(key, each) for each in range(number, self.published[key] + 1)]

    @rule(seconds=st.sampled_from([1.0, 30.0, 61.0]))
    def wait(self, seconds: float) -> None:
        self.now += seconds

    @invariant()
    def all_that_is_there_waits(self) -> None:
        assert set(self.lanes.waiting()) == self.there
        assert len(self.lanes) == len(self.there)

    def teardown(self) -> None:
        """In the end each was in hand, in order where nothing went wrong."""
        for _ in range(10_000):
            while self.to_come:
                self.receive()
            self.take(9)
            for key, number in list(self.in_flight.items()):
                del self.in_flight[key]
                self.lanes.ended(key, str(number), self.now, again=False)
            if not self.there:
                break
            self.now += 1.0
        for key, last in self.published.items():
            numbers = [number for each, number in self.seen if each == key]
            assert set(numbers) == set(range(1, last + 1))
            assert self.trouble or numbers == sorted(numbers)


Machine.TestCase.settings = settings(max_examples=sized(fast=5, full=40, long=400), stateful_step_count=40)
TestMachine = Machine.TestCase
