"""The helpers for testing a handler without a broker or a clock."""

import pytest

from actors.testing import make_delivery, run_once
from settlement import Ack, Delivery, Drop, Outcome, RetryAfter
from tests.actors.doubles import answers


async def test_none_is_ack() -> None:
    assert await run_once(answers(), make_delivery(b"x")) == Ack()
    assert await run_once(answers(Drop("no")), make_delivery(b"x")) == Drop("no")


async def test_a_handler_error_propagates_unchanged() -> None:
    with pytest.raises(KeyError):
        await run_once(answers(KeyError()), make_delivery(b"x"))


async def test_an_invalid_return_value_is_a_type_error() -> None:
    with pytest.raises(TypeError, match=r"must return Ack.*, Drop.., DeadLetter.. or None, not 'ack'"):
        await run_once(answers("ack"), make_delivery(b"x"))  # type: ignore[arg-type]


async def test_make_delivery_uses_its_arguments_and_defaults_to_a_first_attempt() -> None:

    async def handler(delivery: Delivery[int]) -> Outcome:
        assert (delivery.message, delivery.key, delivery.headers) == (7, "k", {"a": b"1"})
        return RetryAfter(2.0**delivery.attempt)

    delivery = make_delivery(7, attempt=3, key="k", headers={"a": b"1"})
    assert await run_once(handler, delivery) == RetryAfter(8.0)
    nested = make_delivery(7, member_of="outer", after="inner")
    assert (nested.member_of, nested.after) == ("outer", "inner")
    first = make_delivery(7)
    assert (first.attempt, first.redelivery_count, first.body) == (1, 0, b"")
