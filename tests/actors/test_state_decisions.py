"""`actors.state.decide`, for every combination of its inputs."""

from itertools import product

import pytest

from actors.state import (
    Activity,
    Cause,
    Facts,
    LinkState,
    SessionEnd,
    SessionFacts,
    decide,
    is_attached,
    is_suspended,
    state_after,
)
from settlement.circuit import Phase

BOTH = (False, True)
SESSIONS = [SessionFacts(*each) for each in product(Activity, BOTH, BOTH, [None, *SessionEnd])]


def inputs(links):
    for previous, *facts in product(set(Cause) - {Cause.STOPPED}, links, BOTH, BOTH, BOTH, Phase, BOTH, BOTH):
        yield previous, Facts(*facts)


def test_a_stop_is_final():
    for previous, facts in inputs([LinkState.STOPPED]):
        assert decide(previous, facts).cause is Cause.STOPPED
    for link in [*LinkState, *SESSIONS]:
        assert decide(Cause.STOPPED, Facts(link, True, False, False, Phase.CLOSED, True, False)).cause is Cause.STOPPED


@pytest.mark.slow
def test_with_a_link_the_facts_alone_decide():
    for link, *others in product(SESSIONS, BOTH, BOTH, BOTH, Phase, BOTH, BOTH):
        facts = Facts(link, *others)
        (decision,) = {decide(previous, facts) for previous in set(Cause) - {Cause.STOPPED}}
        state, end = state_after(decision.cause), decision.end_now or link.end
        assert is_attached(decision.cause), facts
        assert not decision.interrupt, facts
        if facts.draining:
            assert (state, end, decision.end_when_finished) == ("winding down", SessionEnd.DRAINED, None), facts
            continue
        stopped = facts.paused or facts.phase in (Phase.OPEN, Phase.PROBING)
        assert not (stopped and state in ("consuming", "isolating")), facts
        assert stopped or end or link.activity is not Activity.RECEIVING or state == "consuming", facts
        detaches = (facts.paused and link.can_detach) or (facts.phase is Phase.OPEN and facts.postpones)
        assert (decision.end_when_finished is not None) == detaches, facts
        assert not detaches or state == "winding down", facts
        assert end or not link.for_probe or facts.phase is Phase.PROBING, "room for one delivery is only for a probe"
        assert not (decision.end_now and link.end), "only a drain replaces the reason"


def test_without_a_link_a_subscription_waits_exactly_while_it_is_paused_or_its_breaker_is_open():
    for previous, facts in inputs([LinkState.NONE, LinkState.FAILED]):
        first = decide(previous, facts)
        assert (first.end_now, first.end_when_finished) == (None, None)
        if facts.link is LinkState.FAILED and not is_suspended(previous):
            assert Cause.FAILED in (previous, first.cause), "a failure is always shown"
        last = first if first.cause is not Cause.FAILED else decide(Cause.FAILED, facts)
        if facts.draining:
            assert last.interrupt, (previous, facts)
            continue
        stopped = facts.paused or (facts.phase is Phase.OPEN and facts.postpones)
        waits = facts.started and stopped and not facts.needs_consumer
        assert is_suspended(last.cause) == waits, (previous, facts)
        assert not is_attached(last.cause), (previous, facts)
        assert last.interrupt == (last.cause is not previous and (waits or is_suspended(previous))), (previous, facts)
