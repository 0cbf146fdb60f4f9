"""A due time that was encoded is never early, and one that is malformed or absurd is recognized."""

import random

import pytest

from settlement.due_times import LONGEST_DELAY, encode_due, time_left

NOW = 1_800_000_000.0


def test_an_encoded_due_time_is_at_most_a_millisecond_late_and_never_early():
    numbers = random.Random(1)  # noqa: S311 -- seeded test data
    for _ in range(1000):
        delay = numbers.choice([1, 60, LONGEST_DELAY]) * numbers.random()
        left = time_left(encode_due(NOW + delay), NOW)
        assert delay - 1e-6 <= left <= delay + 0.0011


def test_a_time_in_the_past_is_due():
    assert time_left(encode_due(NOW - 1), NOW) == 0
    assert time_left(b"0", NOW) == 0


@pytest.mark.parametrize("value", [b"", b"soon", b"-1", b"1.5", b" 1", b"9" * 5000, b"%d" % (NOW * 1e6), 2**63 - 1])
def test_a_malformed_or_absurd_time_is_unusable(value):
    assert time_left(value, NOW) is None
