"""What an answer of Pub/Sub says of each acknowledgement, and how many go into a call."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from links.errors import LeaseLost, NotApplied, SettlementUnknown
from links.pubsub.ack_results import MAX_IDS, Answer, Failure, answers, chunks, verdict
from tests.faults.schedule import sized

pytestmark = pytest.mark.pubsub

PERMANENT = "PERMANENT_FAILURE_INVALID_ACK_ID"
TRANSIENT = "TRANSIENT_FAILURE_UNORDERED_ACK_ID"


def test_a_call_that_succeeds() -> None:
    """P-4.1, P-4.2."""
    assert answers(["a", "b"], None) == [Answer.DONE, Answer.DONE]


def test_ids_that_a_failure_does_not_name_were_done() -> None:
    """P-4.1; Google's own client takes them for failed."""
    failure = Failure("INVALID_ARGUMENT", ids={"b": PERMANENT, "c": TRANSIENT, "d": "SOMETHING_NEW"})
    assert answers(["a", "b", "c", "d"], failure) == [Answer.DONE, Answer.REFUSED, Answer.AGAIN, Answer.FAILED]


@pytest.mark.parametrize(
    ("code", "expected", "unheard"),
    [
        ("UNAVAILABLE", Answer.AGAIN, True),
        ("DEADLINE_EXCEEDED", Answer.AGAIN, True),
        ("INTERNAL", Answer.AGAIN, True),
        ("UNKNOWN", Answer.AGAIN, True),
        ("ABORTED", Answer.AGAIN, True),
        ("RESOURCE_EXHAUSTED", Answer.AGAIN, False),
        ("CANCELLED", Answer.AGAIN, True),
        ("PERMISSION_DENIED", Answer.FAILED, False),
        ("NOT_FOUND", Answer.FAILED, False),
        ("INVALID_ARGUMENT", Answer.FAILED, False),
        ("UNAUTHENTICATED", Answer.FAILED, False),
    ],
)
def test_a_failure_that_names_no_id(code: str, expected: Answer, unheard: bool) -> None:
    """DESIGN 6: by its code; may it have been done all the same?"""
    failure = Failure(code)
    assert answers(["a", "b"], failure) == [expected, expected]
    assert failure.unheard is unheard


def test_a_single_id_that_is_called_malformed() -> None:
    """The service does not name it, but there is no other."""
    assert answers(["a"], Failure("INVALID_ARGUMENT")) == [Answer.REFUSED]


def test_a_failure_that_names_ids_was_heard() -> None:
    """Whatever its code is."""
    assert not Failure("INTERNAL", ids={"a": TRANSIENT}).unheard


@pytest.mark.parametrize(
    ("answer", "unheard", "expected"),
    [
        (Answer.DONE, False, None),
        (Answer.DONE, True, None),
        (Answer.REFUSED, False, LeaseLost),
        (Answer.REFUSED, True, SettlementUnknown),
        (Answer.AGAIN, False, NotApplied),
        (Answer.AGAIN, True, SettlementUnknown),
        (Answer.FAILED, False, NotApplied),
        (Answer.FAILED, True, NotApplied),
    ],
)
def test_verdicts(answer: Answer, unheard: bool, expected: type | None) -> None:
    """DESIGN 6: a permanent failure of a retried ack whose first reply was lost is unknown."""
    given_up = verdict(answer, Failure("INVALID_ARGUMENT", "no such id"), unheard=unheard)
    assert (type(given_up) if given_up is not None else None) is expected
    assert given_up is None or "INVALID_ARGUMENT: no such id" in str(given_up)


@settings(max_examples=sized(fast=10, full=40, long=400))
@given(st.lists(st.sampled_from(["a", "b" * 180, "c" * 20_000, "d" * 600_000]), max_size=60), st.integers(1, 3_000))
def test_chunks(some: list[str], many: int) -> None:
    """The service takes 2,500 ids, and 512 KiB, by one call; an id is never cut, and none is left out."""
    ids = [*some, *["e" * 170] * many]
    made = [list(each) for each in chunks(ids)]
    assert [each for chunk in made for each in chunk] == ids
    for chunk in made:
        assert len(chunk) <= MAX_IDS
        assert len(chunk) == 1 or sum(len(each) + 4 for each in chunk) <= 512 * 1024
    for first, second in pairwise(made):  # none is smaller than it must be
        assert len(first) == MAX_IDS or sum(len(each) + 4 for each in [*first, second[0]]) > 480 * 1024


def test_no_ids_no_call() -> None:
    """Nothing is sent."""
    assert list(chunks([])) == []
