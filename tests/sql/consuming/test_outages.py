"""The decisions about what an outage costs a message."""

import attrs
import pytest

from links.sql.consuming import outages
from links.sql.consuming.outages import Losses, uncounted
from settlement import Ack, DeadLetter, Drop, Retry, RetryAfter
from settlement.sql import Facts, Lease

FACTS = Facts(queue="jobs", claim=Lease(), has_attempt=True, has_retry_after=True, has_group=False)


def test_only_retries_are_replaced_and_only_where_they_can_be_refunded():
    def plan(outcome, **change):
        return str(uncounted(outcome, attrs.evolve(FACTS, **change)))

    assert plan(Retry()) == plan(RetryAfter(0)) == "due in 1 s, uncounted"
    assert plan(RetryAfter(60)) == "due in 60 s, uncounted"
    assert plan(Retry(), has_retry_after=False) == "wait 1 s → due in 0 s, uncounted"
    assert {plan(outcome) for outcome in (Ack(), Drop(), DeadLetter())} == {"None"}
    assert {plan(Retry(), custom={event: "…"}) for event in ("retry", "retry_after")} == {"None"}


def test_every_third_loss_in_a_row_counts():
    losses = Losses()
    assert [losses.forgive("a", 0) for _ in range(8)] == [True, True, False] * 2 + [True, True]
    losses.forget("a")
    assert losses.forgive("a", 0)


def test_more_rows_than_can_be_remembered_do_not_escape_their_limit(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(outages, "_REMEMBERED", 2)
    losses = Losses()
    rounds = [[losses.forgive(row, 0) for row in "abc"] for _ in range(3)]
    assert all(False in results for results in zip(*rounds, strict=True))
    assert [losses.forgive(row, 7200) for row in "xyz"] == [True, True, False]
