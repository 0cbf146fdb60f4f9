"""The restart policy, which decides when to start the next session and when to give up."""

import pytest

from actors.supervision.supervisor import Decision, GiveUp, Restart, RestartPolicy
from links.base.backoff import backoff


@pytest.mark.parametrize(
    ("failures", "least", "maximum"), [(1, 0.05, 0.1), (2, 0.1, 0.2), (5, 0.8, 1.6), (20, 15.0, 30.0)]
)
def test_backoff_doubles_and_is_capped(failures: int, least: float, maximum: float) -> None:
    """Jitter spreads the delay over the upper half of its range."""
    assert backoff(failures, 0.0) == pytest.approx(least)
    assert backoff(failures, 1.0) == pytest.approx(maximum)


def test_backoff_does_not_overflow_after_very_many_failures() -> None:
    assert backoff(10**9, 0.5) == pytest.approx(22.5)


def record_session(policy: RestartPolicy, failed: float) -> Decision:
    """Record a session that attached, made progress and then failed."""
    policy.attached()
    policy.progressed()
    return policy.failed(failed, jitter=0.5)


def test_flapping_gives_up_at_the_sixth_failure_within_a_minute() -> None:
    policy = RestartPolicy(0.0)
    decisions = [record_session(policy, 10.0 * n) for n in range(6)]
    assert [type(each) for each in decisions] == [Restart] * 5 + [GiveUp]
    assert isinstance(decisions[-1], GiveUp)
    assert "flapping" in decisions[-1].why


def test_infrequent_failures_are_always_restarted() -> None:
    policy = RestartPolicy(0.0)
    for n in range(1000):
        assert isinstance(record_session(policy, 13.0 * n), Restart)


def test_an_outage_gives_up_after_600_seconds() -> None:
    policy = RestartPolicy(0.0)
    now, tries = 0.0, 0
    while isinstance(decision := policy.failed(now, jitter=0.999), Restart):
        assert decision.delay <= 30.0
        now, tries = now + decision.delay, tries + 1
    assert 600.0 < now <= 630.0
    assert tries > 20
    assert "outage" in decision.why


def test_an_outage_is_measured_from_the_end_of_the_last_working_session() -> None:
    policy = RestartPolicy(0.0)
    assert isinstance(record_session(policy, 86_400.0), Restart)
    assert isinstance(policy.failed(86_999.0, jitter=0.5), Restart)
    assert isinstance(policy.failed(87_001.0, jitter=0.5), GiveUp)


def test_a_working_session_resets_the_backoff() -> None:
    policy = RestartPolicy(0.0)
    for n in range(8):
        policy.failed(float(n), jitter=0.5)
    record_session(policy, 200.0)
    decision = policy.failed(300.0, jitter=0.5)
    assert isinstance(decision, Restart)
    assert decision.delay == pytest.approx(backoff(1, 0.5))


def test_sessions_that_attach_without_progress_count_as_an_outage() -> None:
    policy = RestartPolicy(0.0)
    now, delays = 0.0, list[float]()
    while True:
        policy.attached()
        decision = policy.failed(now + 2.0, jitter=0.999)
        if not isinstance(decision, Restart):
            break
        delays.append(decision.delay)
        now += 2.0 + decision.delay
    assert 600.0 < now + 2.0 <= 635.0
    assert delays[:3] == pytest.approx([0.1, 0.2, 0.4], rel=0.01)
    assert "unable to receive" in decision.why


def test_progress_does_not_carry_over_to_the_next_session() -> None:
    policy = RestartPolicy(0.0)
    for n in range(20):
        policy.attached()
        policy.failed(n + 0.5, jitter=0.5)
    assert isinstance(record_session(policy, 31.0), Restart)
    policy.attached()
    assert policy.failed(33.0, jitter=0.0) == Restart(backoff(1, 0.0))
