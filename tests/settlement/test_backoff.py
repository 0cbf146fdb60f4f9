"""The delays of `Backoff`."""

import math
from datetime import timedelta
from typing import Any

import pytest

from actors.testing import make_delivery
from settlement import Backoff, Policy
from settlement.outcomes import no_outcome


def test_delays_grow_to_the_maximum_without_overflow() -> None:
    backoff = Backoff(timedelta(seconds=1), factor=3, maximum=timedelta(minutes=1), jitter=0)
    delays = [backoff(make_delivery(b"", attempt=attempt)).delay for attempt in (1, 2, 3, 4, 5, 10**18)]
    assert delays == [1, 3, 9, 27, 60, 60]


@pytest.mark.parametrize(("attempt", "longest"), [(1, 5), (4, 40), (99, 600)])
def test_jitter_spreads_messages_over_the_upper_half(attempt: int, longest: float) -> None:
    delays = [Backoff()(make_delivery(b"", id=str(n), attempt=attempt)).delay for n in range(200)]
    assert {int(10 * delay / longest) for delay in delays} == {5, 6, 7, 8, 9}


def test_exceptions_of_one_group_agree_on_the_delay() -> None:
    delivery, group = make_delivery(b""), ExceptionGroup("", [OSError(), OSError()])
    assert Policy(failures={OSError: Backoff()}).failed(delivery, group) == Backoff()(delivery)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("initial", 0),
        ("initial", "5"),
        ("maximum", 1),
        ("maximum", math.inf),
        ("factor", 0.5),
        ("factor", math.nan),
        ("jitter", 2),
        ("jitter", True),
    ],
)
def test_invalid_arguments_are_named(name: str, value: Any) -> None:
    with pytest.raises(ValueError, match=rf"Backoff\({name}\) must be"):
        Backoff(**{name: value})


def test_a_missing_call_is_pointed_out() -> None:
    with pytest.raises(ValueError, match="add the parentheses"):
        Policy(on_error=Backoff)
    assert "Backoff()(delivery)" in str(no_outcome(Backoff()))
