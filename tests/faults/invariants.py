"""End-of-run checks of the invariants listed in history.py."""

from __future__ import annotations

from collections import Counter

import attrs

from settlement import DeadLetter, Outcome
from settlement.ledger import FinalStatus
from tests.faults.history import SAID, Consumer, HandOver, History
from tests.faults.oracle import Say

__all__ = ["Verdict", "judge"]


@attrs.frozen
class Verdict:
    """Totals for further assertions."""

    calls: Counter[bytes]
    """Handler calls for each message."""
    doubled: int
    """The number of duplicate messages."""
    vanished: int
    """The number of missing messages, each of which must be recorded as lost."""
    lost: int
    """The number of messages that the ledgers record as lost."""


def judge(story: History) -> Verdict:
    """Raise `AssertionError` if an invariant is violated."""
    assert not story.wrong, "\n".join(story.wrong)
    story.judge_broker()
    for each in story.handed:
        _judge_ends(story, each)
    finished = Counter(each.message for each in story.handed if each.said in (Say.ACCEPTED, Say.REJECTED))
    assert set(finished.values()) <= {1}
    assert len(finished) == len(story.stored[story.queue])
    doubled, vanished = _judge_counts(story)
    lost = sum(consumer.folded.lost for consumer in story.consumers)
    assert vanished <= lost, f"{vanished} messages are gone, {lost} are counted as lost"
    for consumer in story.consumers:
        _judge_books(story, consumer)
    return Verdict(Counter(each.name for each in story.handed if each.calls), doubled, vanished, lost)


def _judge_ends(story: History, it: HandOver) -> None:
    """Check that the broker and the runtime agree about a delivery (invariants 1 and 8)."""
    assert (it.said is None) == bool(it.returned), f"must be either settled or returned: {it}"
    if it.by is None:
        assert not story.exact, f"delivered but not received: {it}"
        assert it.said is None or story.at_most_once or it.taken_back, f"settled but never received: {it}"
        return
    fate = it.fate
    assert it.line is not None, f"no final status: {it}"
    if not it.by.size and isinstance(it.ending, Outcome | DeadLetter):
        assert fate is not None, f"no plan for the handler's result: {it}"
    if it.line in SAID:
        assert fate is not None, f"{it.line} without a plan: {it}"
        right = [(fate.line, it.rules.says(fate.verb)), *[(FinalStatus.RETRIED, Say.BACK)] * bool(fate.before)]
        assert story.at_most_once or (it.line, it.said) in right, f"wrong status or settlement: {it}"
        assert it.line in [line for line, _ in right], f"wrong final status: {it}"
    elif it.line is FinalStatus.UNKNOWN:
        assert fate is not None, f"unknown without a plan: {it}"
        assert fate.verb is not None, f"unknown without a settlement action: {it}"
    elif it.line is FinalStatus.SUPERSEDED:
        assert it.taken_back or story.exact, f"superseded but not taken back: {it}"
        assert it.said is None or it.taken_back, f"settled but recorded as superseded: {it}"
    else:
        assert it.line is (FinalStatus.REFUSED if story.at_most_once else FinalStatus.UNSETTLED), f"{it}"
        assert it.said is None or story.at_most_once or it.taken_back, f"settled but not recorded: {it}"


def _judge_counts(story: History) -> tuple[int, int]:
    """Check the published messages (invariants 2 and 3) and return the numbers of duplicate and missing ones."""
    doubled = vanished = 0
    for what, address in (("copy", story.queue), ("dead", story.dead)):
        due, may, keeps = Counter[bytes](), Counter[bytes](), Counter[bytes]()
        for each in story.handed:
            if each.fate is None or not each.publishes(what):
                continue
            ours = each.line is not FinalStatus.SUPERSEDED
            if each.fate.before:
                gone = each.said is Say.ACCEPTED and ours
                keeps[each.name] += gone
            elif story.at_most_once:
                gone = each.said is Say.ACCEPTED and each.line is each.fate.line
            else:
                gone = each.said is Say.REJECTED and ours
            if gone:
                due[each.name] += 1
            elif (
                each.fate.before
                or each.line is FinalStatus.UNKNOWN
                or (story.at_most_once and each.line is each.fate.line)
            ):
                may[each.name] += 1  # at most once: the broker did not receive the accept
        stored, sent = Counter(story.stored[address]), story.sent[address]
        for name in dict.fromkeys([*stored, *due, *sent]):
            told = sent.get(name, "")
            excess = stored[name] - due[name] - (told == "confirmed")
            assert stored[name] >= keeps[name], f"{name!r} was accepted, but its copy is missing from {address}"
            most = may[name] + story.unconfirmed[address, name] + (told == "unknown")
            assert excess <= most, f"{name!r}: {excess} duplicates at {address}, only {most} explained"
            doubled += max(0, excess - (told == "unknown"))
            vanished += max(0, -excess)
    for address in story.sent.keys() - {story.queue, story.dead}:
        for name, told in story.sent[address].items():
            count = story.stored[address].count(name)
            assert count in {"confirmed": (1,), "refused": (0,), "unknown": (0, 1)}[told], f"{name!r}: {told}, {count}"
    confirmed = {name for name, told in story.sent[story.queue].items() if told == "confirmed"}
    for published in story.published:
        came = [name for name in dict.fromkeys(story.stored[story.queue]) if name in confirmed.intersection(published)]
        assert came == [name for name in published if name in confirmed], f"published {published}, stored {came}"
    there = len(story.stored[story.queue]) - len(confirmed) + len(story.stored[story.dead]) * story.at_most_once
    assert sum(each.folded.published for each in story.consumers) <= there, "recorded copies are missing"
    return doubled, vanished


def _judge_books(story: History, consumer: Consumer) -> None:
    """Check that the ledger balances and matches the history (invariant 4)."""
    ledger = story.ledgers[consumer.name]
    assert ledger.balanced, f"{ledger.deliveries}; {ledger.copies}"
    assert (ledger.in_flight, ledger.waiting) == (0, 0), f"{ledger.deliveries}; {ledger.copies}"
    assert ledger == consumer.folded, "the ledger does not match the events"
    own = [each for each in story.handed if each.by is consumer]
    assert ledger.received == len(own)
    after = [each for each in own if each.fate is not None and each.fate.after]
    assert ledger.owed == sum(each.line in (each.fate and each.fate.line, FinalStatus.UNKNOWN) for each in after)
    assert consumer.running == 0, "a handler is still running"
