"""The outcome tables on the transports' pages are those of the decision functions."""

import itertools

import pytest

from actors.testing import make_delivery
from settlement import Ack, Copies, Drop, Hold, Native, Policy, Retry, RetryAfter, Scheduled, Stored, amqp, pubsub, sql
from tests.support.manual_pages import Page

POLICY = Policy(max_attempts=5, dead_letter="D")
OWN = "its queue"
CASES = {
    "`Ack()`": (Ack(), 1),
    "`Drop()`": (Drop(), 1),
    "`Retry()`": (Retry(), 1),
    "`RetryAfter(9)`": (RetryAfter(9), 1),
    "`RetryAfter(9, counted=False)`": (RetryAfter(9, counted=False), 5),
    "`Retry()` on the last attempt": (Retry(), 5),
}


class DelayTable:
    name = "its table"


DELAYS = {
    "`Native()`": Native(),
    "`Scheduled(…)`": Scheduled("x-opt-delivery-delay"),
    "`Stored(…)`": Stored(DelayTable()),
    "`Hold(…)`": Hold(10),
    "`Copies()`": Copies(),
}


def plan(decide, facts, case):
    outcome, attempt = CASES[case]
    return str(decide(outcome, make_delivery(b"", attempt=attempt), facts, POLICY))


def column(page, first_heading, heading):
    """Map the first cell of each row of a table to its cell under `heading`."""
    text = Page(page).text
    lines = itertools.takewhile(bool, text[text.index(f"| {first_heading} |") :].splitlines())
    headings, _, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in lines)
    return {row[0]: row[headings.index(heading)] for row in rows}


@pytest.mark.parametrize(
    ("heading", "claim"),
    [
        ("Lease or advisory lock", sql.Lease()),
        ("Lease or advisory lock", sql.AdvisoryLock("{id}")),
        ("Row lock", sql.RowLock()),
    ],
)
def test_queue_tables(heading, claim):
    facts = sql.Facts(OWN, claim, has_attempt=True, has_retry_after=True, has_group=False)
    assert column("queue-table-reference", "Outcome", heading) == {c: plan(sql.decide, facts, c) for c in CASES}


@pytest.mark.parametrize("delays", DELAYS.values(), ids=lambda delays: type(delays).__name__)
def test_amqp_outcomes_without_a_delay(delays):
    expected = {case: plan(amqp.decide, amqp.Facts(OWN, delays), case) for case in CASES if "After" not in case}
    assert column("amqp", "Outcome", "Disposition") == expected


def test_amqp_delays():
    expected = {name: plan(amqp.decide, amqp.Facts(OWN, each), "`RetryAfter(9)`") for name, each in DELAYS.items()}
    assert column("amqp", "`delays`", "What `RetryAfter(9)` does") == expected


def test_on_amqp_an_uncounted_delay_needs_a_copy_except_with_native():
    plans = {n: plan(amqp.decide, amqp.Facts(OWN, d), "`RetryAfter(9, counted=False)`") for n, d in DELAYS.items()}
    assert [name for name, steps in plans.items() if "publish" not in steps] == ["`Native()`"]


def test_pubsub():
    expected = {case: plan(pubsub.decide, pubsub.Facts("subscription", 5), case) for case in CASES}
    assert expected.pop("`RetryAfter(9, counted=False)`") == expected["`Retry()` on the last attempt"]
    assert column("subscriptions-on-brokers", "Outcome", "Result") == expected
