"""Judge a history. These are pure functions of the records, and none of them reads the library's ledger."""

import math
from bisect import bisect_right
from collections import Counter
from itertools import pairwise, zip_longest

import attrs

from tests.chaos.configurations import (
    BREAKER_AFTER,
    BREAKER_MAX_WAIT,
    BREAKER_WAIT,
    CONCURRENCY,
    Configuration,
)
from tests.chaos.history import CONCLUSIVE, FAILED, NOTICE, Episode, History
from tests.chaos.messages import BAD, DELAY, DELAYED, LONG_DELAY, LONG_KINDS, POSTPONED, UNHEALTHY, original

SETTLING = 1.0
"""The seconds after a handler's return in which its settlement may still be on its way."""
CLOCK_ERROR = 0.05
"""How much a server's clock and its rounding may shorten a delay."""
BACKLOG_WAIT = 18.0
"""The seconds within which slow handlers must get to another message while the broker refuses publishes."""
RESUMING = 3.0
"""The seconds after a breaker's wait in which its link must attach, and a delivery must arrive and succeed."""
CLEARING = 2.0
"""The seconds for which health may still show an outage after the time by which work must have resumed."""
SHARE_EXPIRY = 30.0
"""The seconds after which a worker that has not renewed its share of a limit loses its slots."""
SPREADING = 1.0
"""The seconds within which every worker obeys a slow-down, or an outage of the limits' database."""


@attrs.frozen
class Miss:
    check: str
    reason: str
    """The same text for every miss of its kind."""
    example: str = ""


@attrs.frozen
class Cell:
    """The verdict on one configuration under one fault."""

    configuration: str
    fault: str
    messages: int
    """Those that the server confirmed."""
    unconfirmed: int
    lost: int
    lost_as_documented: int
    """Those of `lost` that an exception in docs/guarantees.md covers."""
    duplicates: int
    healthy_dead_lettered: int
    seconds_to_recover: float | None
    """None if the queue had not recovered when the lab stopped waiting."""
    seconds_to_show: float | None
    """From the fault until a worker was unready or degraded, or None if none was."""
    held: bool
    misses: tuple
    exercised: dict = attrs.field(factory=dict)
    """How often each feature came into play, which shows that its checks had something to judge."""


def check(history):
    """Return a `Cell` for each episode and configuration."""
    return [
        Case(history, episode, configuration).judge()
        for episode in history.episodes
        for configuration in history.configurations.values()
    ]


@attrs.define
class Case:
    """The records of one configuration under one fault."""

    history: History
    episode: Episode
    configuration: Configuration

    def judge(self):
        misses = {}
        for rule in RULES:
            for miss in rule(self):
                misses.setdefault(miss.reason, miss)
        lost, recovery = self.lost(), self.seconds_to_recover()
        shown = [each.time - self.episode.injected for each in self.samples(self.episode.injected) if not each.clean]
        return Cell(
            self.configuration.name,
            self.episode.fault,
            messages=len(self.confirmed),
            unconfirmed=len(self.publishes) - len(self.confirmed),
            lost=len(lost),
            lost_as_documented=sum(map(self.loss_is_documented, lost)),
            duplicates=sum(self.duplicates().values()),
            healthy_dead_lettered=len(self.healthy_dead_letters()),
            seconds_to_recover=None if recovery is None else round(recovery, 1),
            seconds_to_show=round(min(shown), 1) if shown else None,
            held=self.configuration.name in self.episode.held,
            misses=tuple(misses.values()),
            exercised=self.exercised(),
        )

    def exercised(self):
        calls = self.calls(*self.publishes)
        last_attempt = self.configuration.max_attempts
        counts = {
            "uncounted": sum(not call.counted for call in calls),
            "uncounted_on_last_attempt": sum(not call.counted and call.attempt == last_attempt for call in calls),
            "in_failed_batches": sum(call.outcome == FAILED and call.size > 1 for call in calls),
            "bad_dead_lettered": sum(e.kind == BAD and e.message in self.leftovers.dead for e in self.publishes),
            "calls_in_outage": round(sum(1 / call.size for call in calls if self.met_outage(call))),
            "skipped": sum(call.skipped for call in calls),
        }
        return {name: count for name, count in counts.items() if count}

    @property
    def publishes(self):
        return self.history.published(self.configuration.name, self.episode.fault)

    @property
    def direct_publishes(self):
        """The publishes of which no relay can have made a second copy."""
        return [each for each in self.publishes if not self.configuration.is_relayed(each.message)]

    @property
    def confirmed(self):
        return [each for each in self.publishes if each.confirmed]

    @property
    def leftovers(self):
        return self.history.leftovers[self.configuration.name]

    def calls(self, *publishes):
        calls = (call for each in publishes for call in self.history.calls.get(each.message, ()))
        return sorted(calls, key=lambda call: call.start)

    def next_call(self, call):
        """Return the first call for the same copy of a message that started after this one had ended, or None."""
        later = (each for each in self.history.calls[call.message] if each.copy == call.copy and each.start > call.end)
        return min(later, key=lambda each: each.start, default=None)

    def met_outage(self, call):
        episode = self.episode
        during = episode.service_down and episode.injected <= call.end <= episode.healed
        return bool(self.configuration.breaker) and during and call.outcome == FAILED

    def sharing(self):
        """Return the cases of all configurations that have this one's breaker."""
        configurations = self.history.configurations.values()
        return [attrs.evolve(self, configuration=e) for e in configurations if e.breaker == self.configuration.breaker]

    def samples(self, start, end=math.inf):
        name, end = self.configuration.name, min(end, self.episode.ended)
        return [each for each in self.history.samples if each.configuration == name and start <= each.time <= end]

    def lost(self):
        """Return the confirmed messages that are gone, although their work was not done."""

        def is_done(publish):
            if publish.kind in UNHEALTHY:
                return False
            if self.configuration.transaction and original(publish.message) not in self.leftovers.effects:
                return False
            return bool(self.history.conclusions(publish.message))

        kept = {*self.leftovers.waiting, *self.leftovers.dead}
        return [each for each in self.confirmed if each.message not in kept and not is_done(each)]

    def loss_is_documented(self, publish):
        """With AMQP's `Copies()`, a retry waits in memory, and is lost if its process ends before it is published."""
        calls = self.calls(publish)
        if self.configuration.delays != "Copies" or not calls or calls[-1].outcome != "RetryAfter":
            return False
        published = max(calls[-1].end + DELAY, self.episode.refused[1]) + SETTLING
        if calls[-1].worker in self.episode.unanswered and published > self.episode.injected:
            # The first copy on a connection waits for the broker to attach its link. The history does not
            # show which copy is the first, so this excuses every copy that came due while its worker got no replies.
            published = max(published, self.episode.healed)
        return self.exited(calls[-1].process, calls[-1].end, published)

    def exited(self, process, start, end):
        return any(each.process == process and start <= each.time <= end for each in self.history.exits)

    def duplicates(self):
        """Return how often each message was concluded or dead-lettered beyond the first time."""
        dead = Counter(self.leftovers.dead)
        times = {e.message: max(len(self.history.conclusions(e.message)), dead[e.message]) for e in self.publishes}
        return {message: count - 1 for message, count in times.items() if count > 1}

    def healthy_dead_letters(self):
        dead = set(self.leftovers.dead) - set(self.leftovers.damaged)
        return [each for each in self.publishes if each.kind not in UNHEALTHY and each.message in dead]

    def successive_calls(self):
        """Yield each call with the previous one for the same copy of its message, which is None for the first."""
        for publish in self.direct_publishes:
            previous = {}
            for call in self.calls(publish):
                yield previous.get(call.copy), call
                previous[call.copy] = call

    def lost_its_transaction(self, call):
        """Return whether a call was inside its transaction while the fault could end that."""
        episode = self.episode
        entered = call.end if self.configuration.works_first else call.start
        if not self.configuration.transaction or (self.configuration.works_first and call.outcome == "Cancelled"):
            return False
        return episode.injected - SETTLING <= call.end and entered <= episode.healed + (
            episode.resumes_within or RESUMING
        )

    def repeated(self):
        """Return the calls after which a message came again, although the handler had not asked for that."""
        return [
            earlier
            for earlier, _ in self.successive_calls()
            if earlier and earlier.outcome not in ("Retry", "RetryAfter", FAILED)
            if not self.lost_its_transaction(earlier)
        ]

    def overcharged(self):
        """Return the calls whose attempt is higher than the handlers' own failures explain."""

        def highest_after(call):
            if call is None:
                return 1
            failed_alone = call.outcome == FAILED and call.size == 1
            return call.attempt + (failed_alone or (call.outcome in ("Retry", "RetryAfter") and call.counted))

        return [call for earlier, call in self.successive_calls() if call.attempt > highest_after(earlier)]

    def limited_calls(self):
        """Return the calls that count together under the configuration's limit, in a list for each key or for all."""
        return [self.calls(*group) for group in by_key(self, self.publishes)] if self.configuration.is_limited else []

    def may_have_lost_its_slot(self, call, time):
        """Return whether the fault has kept a call's worker from renewing its lease or its share for long enough."""
        episode = self.episode
        kept = self.configuration.lease / 2 if self.configuration.tenants else SHARE_EXPIRY - SPREADING
        is_affected = call.worker in episode.interrupts and call.start <= episode.healed
        return is_affected and time >= max(call.start, episode.injected) + kept

    def calls_at_once(self):
        """Yield each call under a limit, and how many had a slot of it when that one had started."""
        for calls in self.limited_calls():
            running = []
            for call in calls:
                running = [each for each in running if each.end > call.start]
                yield call, 1 + sum(not self.may_have_lost_its_slot(each, call.start) for each in running)
                running.append(call)

    def starts_in_a_second(self):
        """Yield each call under a limit, and how many had started in the second up to and including its start."""
        for calls in self.limited_calls():
            starts = [call.start for call in calls]
            for number, call in enumerate(calls, 1):
                yield call, number - bisect_right(starts, call.start - 1)

    def starts_in_slow_downs(self):
        """Yield each call that started during a slow-down of its limit, and how many seconds into that."""
        for calls in self.limited_calls():
            for cause in (each for each in calls if each.slows_down):
                for call in calls:
                    if cause.end < call.start < cause.end + cause.delay - CLOCK_ERROR:
                        yield call, call.start - cause.end

    def longest_wait_of_a_job(self):
        """Return the longest time after `injected` in which one of an app's jobs had a message waiting, and no call."""
        longest = 0.0
        for job in range(self.configuration.app_jobs):
            own = [each for each in self.confirmed if self.configuration.job_of(each.message) == job]
            firsts = ((min((c.start for c in self.calls(e)), default=self.episode.ended), e.end) for e in own)
            waiting_since = math.inf
            for (start, published), (previous, _) in pairwise([*sorted(firsts, reverse=True), (-math.inf, None)]):
                waiting_since = min(waiting_since, published)
                longest = max(longest, start - max(previous, waiting_since, self.episode.injected))
        return longest

    def seconds_to_resume(self):
        """Return the time from the end of the fault until the first call for a further message, or infinity."""
        firsts = (self.calls(each)[:1] for each in self.publishes if each.kind not in LONG_KINDS)
        starts = (call.start - self.episode.healed for calls in firsts for call in calls)
        return min((start for start in starts if start > -CLOCK_ERROR), default=math.inf)

    def seconds_to_recover(self):
        """Return the time from the end of the fault until publishing worked and all messages were dealt with."""
        episode = self.episode
        probe = min((each.end for each in self.confirmed if each.start >= episode.healed), default=math.inf)
        times = [probe, episode.emptied.get(self.configuration.name, math.inf)]
        for each in self.confirmed:
            if each.start > episode.ended:
                continue  # published while the lab restored order
            if conclusions := self.history.conclusions(each.message):
                times.append(conclusions[0].end)
            elif each.message in self.leftovers.waiting:
                times.append(math.inf)
        return max(times) - episode.healed if max(times) <= episode.ended else None


def nothing_lost(case):
    for publish in case.lost():
        if not case.loss_is_documented(publish):
            yield Miss("nothing lost", "A confirmed message was lost.", publish.message)
    for publish in case.confirmed:
        if publish.message in case.leftovers.damaged or not all(call.intact for call in case.calls(publish)):
            yield Miss("nothing lost", "A message lost its body, its header or its key.", publish.message)


def recovery(case):
    seconds, limit = case.seconds_to_recover(), case.configuration.recovery_limit
    if seconds is None or seconds > limit:
        waited = case.episode.ended - case.episode.healed
        example = f"not within {waited:.0f} s" if seconds is None else f"{seconds:.0f} s"
        yield Miss("time to recover", f"Recovery took more than {limit:.0f} s.", example)
    for publish in case.confirmed:
        if publish.message in case.leftovers.waiting:
            yield Miss("progress", "A message was still in its queue after the run.", publish.message)


def progress_or_a_reason(case):
    """While a message waits for its first call, either some handler starts or health says why none does."""
    if case.episode.invisible:
        return
    limit = case.configuration.lease + NOTICE
    signs = [call.start for call in case.calls(*case.publishes)]
    signs += [each.time for each in case.samples(case.episode.began) if not each.clean]
    for publish in case.confirmed:
        calls = case.calls(publish)
        if not calls and publish.message not in case.leftovers.waiting:
            continue  # lost, or dead-lettered without a call
        end = min(calls[0].start if calls else math.inf, case.episode.ended)
        start = max(publish.end, case.episode.injected)  # before the fault, the lab itself holds the handlers
        times = sorted([start, end, *(time for time in signs if start < time < end)])
        if start < end and (gap := max(later - earlier for earlier, later in pairwise(times))) > limit:
            reason = f"A message waited for more than {limit:.0f} s while no handler started and health was clean."
            yield Miss("progress", reason, f"{publish.message}, {gap:.0f} s")


def consuming_needs_no_publishing(case):
    """A reason in health is not enough here, because only consuming ends a full queue or an alarm."""
    start, end = case.episode.refused
    first_calls = [(min((call.start for call in case.calls(e)), default=math.inf), e) for e in case.confirmed]
    for earlier, later in pairwise(sorted([start, end, *(time for time, _ in first_calls if start < time < end)])):
        for time, publish in first_calls:
            if time >= later > max(earlier, publish.end) + BACKLOG_WAIT:
                yield Miss(
                    "progress", "No new message was handled while the broker refused publishes.", publish.message
                )


def processes_end_properly(case):
    for each in case.history.exits:
        if each.problem and case.episode.began <= each.time <= case.episode.ended:
            yield Miss("progress", each.problem, each.process)


def attempts_are_for_failures(case):
    for publish in case.healthy_dead_letters():
        yield Miss("attempts", "A healthy message was dead-lettered.", publish.message)
    if not case.episode.interrupts:
        for publish in case.direct_publishes:
            outcomes = [call.outcome for call in case.calls(publish)]
            if len([outcome for outcome in outcomes if outcome not in ("Retry", "RetryAfter", FAILED)]) > 1:
                reason = "A message was handled again, although no process or connection had failed."
                yield Miss("attempts", reason, f"{publish.message}: {outcomes}")


def leases_outlast_an_outage(case):
    """A fault that is shorter than the lease's margin repeats no job and uses no attempt.

    After a longer one, a worker that has its queue to itself repeats only the calls that it had to cancel. A handler
    that was inside its transaction may be called again in either case, but without an attempt.
    """
    configuration, episode = case.configuration, case.episode
    if not (episode.outage and configuration.lease):
        return
    if (episode.planned or episode.healed - episode.injected) <= configuration.margin:
        fault = "A fault that was shorter than the lease's margin"
        repeated = case.repeated()
    elif len(configuration.workers) == 1:
        fault = "An outage of the only worker"
        repeated = [call for call in case.repeated() if call.outcome != "Cancelled"]
    else:
        return
    for call in repeated:
        yield Miss("repeats", f"{fault} repeated a job.", f"{call.message} after {call.outcome} in {call.process}")
    for call in case.overcharged() if configuration.refunds else ():  # otherwise Pub/Sub counts, by its own rules
        yield Miss("attempts", f"{fault} used an attempt.", f"{call.message} on attempt {call.attempt}")


def work_resumes_with_the_server(case):
    episode = case.episode
    if episode.resumes_within is None:
        return
    if (seconds := case.seconds_to_resume()) > episode.resumes_within:
        reason = f"Work did not resume within {episode.resumes_within:.0f} s of the server's return."
        yield Miss("time to recover", reason, f"{seconds:.1f} s")
    for each in reversed(case.samples(episode.healed + episode.resumes_within + CLEARING)):
        if not each.clean:
            example = f"{each.process} after {each.time - episode.healed:.1f} s"
            yield Miss("reports", "Health still showed an outage that was over.", example)


def free_returns_use_no_attempt(case):
    """After an uncounted delay or a failed batch, a message has the same attempt, unless the fault has cost it one."""
    configuration, episode = case.configuration, case.episode
    for call in case.calls(*case.publishes):
        if not call.counted and configuration.refunds:
            reason = "An uncounted delay changed the attempt."
        elif call.outcome == FAILED and call.size > 1:
            reason = "A failed batch changed the attempt of one of its messages."
        else:
            continue
        following = case.next_call(call)
        if not following or following.attempt == call.attempt:
            continue
        # A delivery that a fault cuts short counts, even if no handler saw it. A row then waits for its lease to end.
        leased = configuration.claim and following.start < call.start + configuration.lease / 2
        if not episode.interrupts or following.start < episode.injected or leased:
            yield Miss("attempts", reason, f"{call.message}: {call.attempt}, then {following.attempt}")


def bad_messages_reach_their_limit(case):
    """That they end as dead letters follows from the other rules. Only a fault can take a call away or add one."""
    for publish in case.publishes:
        if publish.kind == BAD and publish.message in case.leftovers.dead and not case.episode.interrupts:
            last = max((call.attempt for call in case.calls(publish)), default=0)
            if last != case.configuration.max_attempts:
                reason = "A bad message was not dead-lettered at its retry limit."
                yield Miss("attempts", reason, f"{publish.message} after attempt {last}")


def an_inbox_waits(case):
    """While only the inbox's database is out of reach, no call ends with an error of that database."""
    if case.configuration.queue_is_aside and case.episode.isolates:
        for call in case.calls(*case.publishes):
            if call.outcome not in (*CONCLUSIVE, "Retry", "RetryAfter", FAILED, "Cancelled", None):
                reason = "An outage of an inbox's database cost a message an attempt."
                yield Miss("attempts", reason, f"{call.message}: {call.outcome}")


def effects_once(case):
    effects, records = Counter(case.leftovers.effects), set(case.leftovers.records)
    for publish in case.publishes:
        committed = effects[original(publish.message)]
        if committed > 1:
            yield Miss("effects once", "A handler's writes were committed twice.", publish.message)
        if committed and publish.message in (*case.leftovers.dead, *case.leftovers.waiting):
            yield Miss("effects once", "A handler's writes were committed without its Ack.", publish.message)
        if case.configuration.inbox and bool(committed) != (original(publish.message) in records):
            yield Miss("effects once", "An inbox's record and the handler's writes disagree.", publish.message)


def _surely_open(calls):
    """Return when the failures among one process's calls must have opened its breaker, or infinity.

    Only new messages that fail alone are sure to count, and only if no success follows.
    """
    succeeded = max((call.end for call in calls if call.outcome == "Ack" and not call.skipped), default=-math.inf)
    known = {call.message for call in calls if call.outcome == FAILED and call.size == 1 and call.end <= succeeded}
    ends = sorted(c.end for c in calls if c.outcome == FAILED and c.size == 1 and c.message not in known)
    return ends[BREAKER_AFTER - 1] if len(ends) >= BREAKER_AFTER else math.inf


def _without_rounds(failed, opened):
    """Yield the calls, except the probes that their round went on after: first failures, and only so many in a row."""
    seen, in_a_row = set(), 0
    for call, following in zip_longest(failed, failed[1:]):
        new = call.start > opened and call.size == 1 and call.message not in seen
        soon = following is not None and call.end - CLOCK_ERROR <= following.start < call.end + BREAKER_MAX_WAIT / 2
        in_a_row = in_a_row + 1 if new and soon else 0
        if new:  # a breaker does not remember the failure of a call that was running when it opened
            seen.add(call.message)
        if not 0 < in_a_row < BREAKER_MAX_WAIT / BREAKER_WAIT:
            yield call


def _too_soon(failed, opened):
    """Yield the probes that came early. A breaker that has had nothing to try recovers until the next failure."""
    ends_a_round = {id(call) for call in _without_rounds(failed, opened)}
    for earlier, later in pairwise(failed):
        if later.start > earlier.end + BREAKER_WAIT + BREAKER_MAX_WAIT:
            following = (call.end for call in failed if call.start >= later.start and call.size == 1)
            opened = max(opened, min(following, default=math.inf))
        elif id(earlier) not in ends_a_round:
            continue
        elif earlier.start > opened and later.start < earlier.end + BREAKER_WAIT - CLOCK_ERROR:
            yield later


def a_breaker_stops_the_calls(case):
    """Each process has a breaker of its own, and the calls of all configurations that share it count together."""
    episode = case.episode
    if not (episode.service_down and case.configuration.breaker):
        return
    sharing, samples = case.sharing(), case.samples(episode.injected, episode.healed)
    calls = [call for each in sharing for call in each.calls(*each.publishes) if call.end <= episode.healed]
    # Each running batch may fail and start on its first message. The first probes come sooner than the later ones.
    allowed = (
        BREAKER_AFTER + 2 * CONCURRENCY * len(sharing) + 2 + (episode.healed - episode.injected) / BREAKER_MAX_WAIT
    )
    for process in sorted({call.process for call in calls}):
        own = sorted((call for call in calls if call.process == process), key=lambda call: call.start)
        failed, opened = list(filter(case.met_outage, own)), _surely_open(own)
        if (count := sum(1 / call.size for call in _without_rounds(failed, opened))) > allowed:
            yield Miss("breaker", "A service that was down got too many calls.", f"{count:.0f} from {process}")
        for call in _too_soon(failed, opened):
            yield Miss("breaker", "An open breaker did not wait between two calls.", f"{call.message} in {process}")
        ends = [call.end for call in failed if call.end >= opened and call.size == 1]
        clean = [each.time for each in samples if each.process == process and not each.degraded]
        if any(end + CLOCK_ERROR < time < end + BREAKER_MAX_WAIT for end in ends for time in clean):
            yield Miss("reports", "Health did not show an outage of the service.", process)
    if not any(each.degraded for each in samples):
        yield Miss("reports", "Health did not show an outage of the service.")
    for each in samples:
        if not each.ready:
            yield Miss("reports", "A worker was unready during an outage of the service.", each.process)


def work_resumes(case):
    """A probe with a bad message fails, and so adds a wait."""
    episode = case.episode
    if not (episode.service_down and case.configuration.breaker):
        return
    calls = [call for call in case.calls(*case.publishes) if call.outcome == "Ack" and not call.skipped]
    resumed = min((call.end for call in calls if call.end > episode.healed - CLOCK_ERROR), default=math.inf)
    bad = [call for each in case.sharing() for call in each.calls(*(e for e in each.publishes if e.kind == BAD))]
    wasted = Counter(call.process for call in bad if episode.healed < call.end < resumed)
    if resumed > episode.healed + BREAKER_MAX_WAIT * (1 + max(wasted.values(), default=0)) + RESUMING:
        reason = "Work did not resume within the breaker's longest wait."
        yield Miss("time to recover", reason, f"{resumed - episode.healed:.1f} s")


def reports_are_true(case):
    episode = case.episode
    # A worker can reach a starting server before the lab sees that it is up.
    isolated_until = min(episode.server_starting, episode.healed)
    noticed = episode.injected + episode.notice
    for worker in episode.isolates:
        overdue = [each for each in case.samples(noticed, isolated_until) if each.worker == worker]
        if any(each.clean for each in overdue):
            reason = f"Health was clean after {episode.notice:.0f} s without a server."
            yield Miss("reports", reason, f"worker {worker}")
        elif episode.server_down and not case.configuration.queue_is_aside and any(each.ready for each in overdue):
            reason = f"A worker was ready after {episode.notice:.0f} s without a server."
            yield Miss("reports", reason, f"worker {worker}")
    for each in case.samples(episode.healed + case.configuration.recovery_limit):
        if not each.clean and case.seconds_to_recover() is not None:
            yield Miss("reports", "Health still showed a problem after the time allowed for recovery.", each.process)
    for publish in case.publishes:
        if publish.result == "refused" and case.calls(publish) and case.configuration.relay != "outbox":
            yield Miss("reports", "A message was delivered although its publish was refused.", publish.message)


def by_key(case, publishes):
    groups = {}
    for each in publishes:
        groups.setdefault(case.configuration.key_of(each.message), []).append(each)
    return groups.values()


def serial_keys(case):
    """With `serial_by`, a process runs one call of a key at a time, but a cancelled handler may still be ending.

    An ordered table holds a key only while its lease lasts, so `one_holder` checks those keys.
    """
    if not case.configuration.keys or case.configuration.ordered:
        return
    for group in by_key(case, case.publishes):
        calls = sorted((each for each in case.calls(*group) if each.outcome != "Cancelled"), key=lambda e: e.process)
        for earlier, later in pairwise(calls):
            if earlier.process == later.process and later.start < earlier.end:
                yield Miss("order", "One process handled two messages of a key at once.", later.message)


def ticks_once(case):
    episode, first, seen = case.episode, {}, False
    for name, time, tick, row in case.history.ticks:
        during = name == case.configuration.name and episode.began <= time <= episode.ended
        seen |= during
        if first.setdefault((name, tick), row) != row and during:
            yield Miss("ticks", "A tick was published twice.", tick)
    if case.configuration.jobs and not seen:
        yield Miss("ticks", "No tick was delivered.")


def order(case):
    if not case.configuration.ordered:
        return
    for group in by_key(case, (each for each in case.confirmed if case.history.conclusions(each.message))):
        for earlier, later in pairwise(group):
            if case.calls(later)[0].start < case.history.conclusions(earlier.message)[0].end:
                yield Miss("order", "A message started before an earlier one was concluded.", later.message)
    for group in by_key(case, case.confirmed):
        place = {each.message: number for number, each in enumerate(group)}
        for earlier, later in pairwise(message for message in case.leftovers.effects if message in place):
            if place[later] < place[earlier]:
                yield Miss("order", "Effects were committed out of order.", later)


def one_holder(case):
    """Two calls share a message or an ordered key only if the fault has ended the first one's claim."""
    configuration, episode = case.configuration, case.episode
    publishes = case.direct_publishes  # two copies of a message have two leases
    # A lease is renewed after a third of its length on SQL, and after at most 60% on Pub/Sub.
    expiry = episode.injected + configuration.lease * (0.5 if configuration.claim else 0.3)
    exclusive = configuration.ordered and configuration.claim
    groups = by_key(case, publishes) if exclusive else [[each] for each in publishes]
    for group in groups:
        running = []
        for call in case.calls(*group):
            running = [each for each in running if each.end > call.start]
            for holder in running:
                if not configuration.claim and holder.copy != call.copy:
                    continue  # Pub/Sub has stored a repeated publish as another message
                if holder.stamp != call.stamp and episode.interrupts and call.start >= episode.injected:
                    continue  # the fault has left both a retry copy and its original, or made it be published again
                if holder.worker not in episode.interrupts or call.start < expiry:
                    example = f"{call.message} in {call.process}, {holder.message} in {holder.process}"
                    yield Miss("one holder", "Two handlers held a message at once under a valid claim.", example)
            running.append(call)


def a_cut_off_worker_gives_up_first(case):
    """It cancels a handler before the row's lease ends, and so before another worker starts, unless it is a thread."""
    if case.configuration.claim != "lease" or case.configuration.style == "def":
        return
    for earlier, later in case.successive_calls():
        if earlier and earlier.worker in case.episode.isolates and later.start < earlier.end:
            example = f"{later.message} in {later.process}, {earlier.end - later.start:.1f} s too soon"
            yield Miss("one holder", "A worker that was cut off still ran a handler when its row was claimed.", example)


def no_early_retry(case):
    """A retry is early only if its settlement was cut short, or if the worker that kept it waiting was."""
    episode = case.episode
    exposed = SETTLING if case.configuration.stores_delays else DELAY
    for publish in case.publishes:
        calls = case.calls(publish)
        delayed = next((call for call in calls if call.outcome == "RetryAfter"), None)
        if not delayed:
            continue
        counted = next((call for call in calls if call.copy == delayed.copy and call.attempt > delayed.attempt), None)
        retry = counted if delayed.counted else case.next_call(delayed)
        if not retry or retry.start >= delayed.end + delayed.delay - CLOCK_ERROR:
            continue
        during_fault = episode.injected - exposed <= delayed.end <= episode.healed + SETTLING
        if during_fault and delayed.worker in episode.interrupts:
            continue
        if not case.exited(delayed.process, delayed.end, delayed.end + exposed):
            example = f"{publish.message} after {retry.start - delayed.end:.1f} s"
            yield Miss("no early retry", "A delayed retry came early.", example)


def long_delays_are_kept(case):
    """No fault excuses an early call here. All copies of a message count, because waiting can replace it with one."""
    for kind in case.configuration.long_delays if case.episode.long_delays else ():
        publishes = [each for each in case.confirmed if each.kind == kind]
        if not publishes:
            yield Miss("no early retry", "No message had a long delay, so nothing was shown.", kind)
        for publish in publishes:
            calls = case.calls(publish)
            waits_from = publish.start
            if kind == POSTPONED and calls:
                waits_from = calls.pop(0).end
            if waits_from + LONG_DELAY < case.episode.calm_from:
                reason = "The faults outlasted a long delay, so too little was shown."
                yield Miss("no early retry", reason, publish.message)
            attempt = 1 if kind == DELAYED else 2
            for call in calls:
                if call.start < waits_from + LONG_DELAY - CLOCK_ERROR:
                    example = f"{call.message} after {call.start - waits_from:.1f} s"
                    yield Miss("no early retry", "A message with a long delay started before it was due.", example)
                if call.attempt != attempt:
                    example = f"{call.message} on attempt {call.attempt}"
                    yield Miss("attempts", "A long delay changed the attempt.", example)


def limits_hold(case):
    slots = case.configuration.slots or math.inf
    rate = case.configuration.rate or math.inf
    for call, count in case.calls_at_once():
        if count > slots:
            yield Miss("limits", "More calls ran at once than a limit allows.", f"{count} with {call.message}")
    for call, count in case.starts_in_a_second():
        if count > rate + 1:
            yield Miss("limits", "A second had more starts than a limit's rate plus one.", f"{count} to {call.message}")


def slots_come_back(case):
    filled, slots = case.episode.filled, case.configuration.slots
    if filled is None or slots is None:
        return
    for group in by_key(case, (each for each in case.confirmed if each.kind in LONG_KINDS)):
        running = sum(call.start <= filled < call.end for call in case.calls(*group))
        if running < min(slots, len(group)):
            yield Miss("limits", "Not all slots of a limit came back.", f"{running} of {slots}")


def a_slow_down_is_obeyed(case):
    if not case.episode.refuses_calls:
        return
    if not any(call.slows_down for call in case.calls(*case.publishes)):
        yield Miss("limits", "No call met the API's refusal, so nothing was shown.")
    for call, seconds in case.starts_in_slow_downs():
        if seconds > SPREADING:
            yield Miss("limits", "A call started during a slow-down.", f"{call.message} after {seconds:.1f} s")


def waiting_for_a_limit_uses_no_attempt(case):
    configuration, episode = case.configuration, case.episode
    keeps_its_queue = not episode.interrupts or (episode.limits_down and configuration.limits_apart)
    for call in case.overcharged() if configuration.is_limited and keeps_its_queue else ():
        yield Miss("attempts", "Waiting for a limit used an attempt.", f"{call.message} on attempt {call.attempt}")


def a_limit_waits_for_its_database(case):
    """If the queue is in the same database, any problem of health will do, because that one is the queue's too."""
    configuration, episode = case.configuration, case.episode
    if not episode.limits_down:
        return
    for call in case.calls(*case.publishes):
        if episode.injected + SPREADING < call.start < episode.server_starting:
            yield Miss("limits", "A call started without the limits' database.", call.message)
    cause = f"limit {configuration.name!r}" if configuration.limits_apart else ""
    samples = case.samples(episode.injected + episode.notice, episode.server_starting)
    for worker in configuration.workers:
        named = [any(cause in problem for problem in each.problems) for each in samples if each.worker == worker]
        if not (named and all(named)):
            yield Miss("reports", "Health did not name the outage of the limits' database.", f"worker {worker}")


def jobs_share_a_limit(case):
    within = case.episode.turn_within
    if within is not None and (seconds := case.longest_wait_of_a_job()) > within:
        yield Miss("progress", f"A job got no call of its limit for more than {within:.0f} s.", f"{seconds:.1f} s")


RULES = (
    nothing_lost,
    recovery,
    progress_or_a_reason,
    consuming_needs_no_publishing,
    processes_end_properly,
    attempts_are_for_failures,
    leases_outlast_an_outage,
    work_resumes_with_the_server,
    free_returns_use_no_attempt,
    bad_messages_reach_their_limit,
    an_inbox_waits,
    effects_once,
    a_breaker_stops_the_calls,
    work_resumes,
    reports_are_true,
    order,
    serial_keys,
    ticks_once,
    one_holder,
    a_cut_off_worker_gives_up_first,
    no_early_retry,
    long_delays_are_kept,
    limits_hold,
    slots_come_back,
    a_slow_down_is_obeyed,
    waiting_for_a_limit_uses_no_attempt,
    a_limit_waits_for_its_database,
    jobs_share_a_limit,
)
