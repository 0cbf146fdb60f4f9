"""The five promises, checked against the records of the handlers and of the server. To add a feature, add checks here.

A check is a function that asserts. It runs at one kind of moment:

* `idle()`: no task can run, and the clock is about to advance. So this follows every step, and all that it leads to.
* `start(consumer, batch)`: a handler is called.
* `store(queue, message, outgoing)`: the server stores a message.
* `job(step, message, result)`: a call with a unique key has returned.
* `cancel(name, before)`: a job set has been cancelled. `before` has the ids that were stored when that began.
* `resume(visit, delivery)`: the handler of a tracked job is called for a delivery that is still held.
* `cancel ticket(message, is_cancelled)`: the cancellation of a ticket has returned.
* `call(call)`: an operator's call has ended.
* `exit(worker)`: a runtime has ended, other than by a crash.
* `end()`: the history is over, and the queues are empty.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import chain, pairwise, takewhile
from typing import Any

from actors import LinkGaveUp
from links.errors import LinkError, LinkRefused
from links.memory.log import Returned, Settled
from settlement import Ack, OutgoingMessage
from settlement.groups import leaves
from tests.simulation.actions import visible_state
from tests.simulation.server import EPOCH
from tests.simulation.world import (
    CLOSE_TIMEOUT,
    CLOSING_QUEUE,
    DEAD,
    HAS_STATES,
    MAX_WAIT,
    RECONNECTING,
    TICK,
    TICK_QUEUE,
    Call,
    Consumer,
    Message,
    Outage,
    SlowDown,
    Visit,
    Worker,
    World,
    now,
)
lazy from actors.admission import isolation  # The release whose known faults are played has no such module.

SOON = 20.0
"""Seconds within which a message starts: 10 to wind down for an isolation, and 8 for the isolation to end."""
TURN = 60.0
"""Seconds for which an isolation waits for those of other subscriptions."""
RECOVERY = 100.0
"""Seconds after a fault within which everything works again. The longest backoff is 60."""
ROUNDING = 0.011
LATE = 1.1
"""A subscription looks ten times within `stuck_after`, so its report can be a tenth late."""
BREAKER = "the service behind the breaker"
EXPIRY = 30.0
"""Seconds after which the slots of a worker that is killed or cut off return."""
SPREADING = 1.0
"""Seconds within which every worker obeys a slow-down, or an outage of the limits' database."""
SPREADING_IN_OVERLOAD = 8.0
"""The same for a worker whose latest renewals were slow."""
SERVICE_ERRORS = ("outage", "refused")

CHECKS: defaultdict[str, list[Callable[..., None]]] = defaultdict(list)


def check(moment: str) -> Callable[[Any], Any]:
    def register(function: Any) -> Any:
        CHECKS[moment].append(function)
        return function

    return register


def lasting(world: World, name: str, holds: Callable[[Consumer], Any]) -> Iterator[tuple[Consumer, float]]:
    """Yield each live subscription for which `holds` is true, and since when. Call this at every idle moment."""
    before = world.since[name]
    world.since[name] = {each: before.get(each, now()) for each in world.live if holds(each)}
    yield from world.since[name].items()


def problems(consumer: Consumer) -> list[Any]:
    names = consumer.name, consumer.worker.process.broker.name
    return [each for each in consumer.worker.health.problems if each.name in names]


def is_tripped(consumer: Consumer) -> bool:
    return any(each.operation == BREAKER for each in problems(consumer))


def breaker_of(consumer: Consumer | None) -> Any:
    return consumer.worker.process.breaker if consumer is not None and consumer.worker.options.breaker else None


def visits_behind(world: World, breaker: Any) -> list[Visit]:
    return [
        each for message in world.messages.values() for each in message.visits if breaker_of(each.consumer) is breaker
    ]


def troubled(world: World, consumer: Consumer) -> bool:
    return world.troubled(consumer.queue, consumer.worker.process, now() - RECOVERY)


def awaits_its_database(consumer: Consumer) -> bool:
    """Whether health says that its worker's start waits for the inbox's database. Connecting needs the file's lock."""
    database, health = consumer.worker.process.database, consumer.worker.health
    return health.state == "starting" and any(database and each.name == database.name for each in health.problems)


def outages_of(world: World, visit: Visit) -> list[Outage]:
    """Return the outages of its process during which this delivery was held under a lease."""
    if visit.consumer is None or visit.consumer.worker.options.lease is None:
        return []
    ours = (each for each in world.cut_offs if each.process is visit.consumer.worker.process)
    return [each for each in ours if each.began <= visit.ended and each.ended + RECONNECTING >= visit.received]


def was_broken(world: World, visit: Visit) -> bool:
    """Whether a crash, a deletion or a fault that ends leases too happened while this delivery was held.

    That includes a drain that ended during an outage, since nothing could be settled then.
    """
    if isinstance(visit.end, Returned) and visit.end.why == "deleted":
        return True
    if visit.consumer is None:
        return any(each.began <= visit.ended and each.ended >= visit.received for each in world.faults)
    worker = visit.consumer.worker
    if worker.error is not None and visit.ended >= worker.ended - 2 * CLOSE_TIMEOUT:
        return True
    if any(worker.drained <= visit.ended <= each.ended + RECONNECTING for each in outages_of(world, visit)):
        return True
    leased = worker.options.lease is not None
    return world.troubled(visit.queue, worker.process, visit.received, visit.ended, costly=True, leased=leased)


def was_hit(world: World, visit: Visit) -> bool:
    """Whether a crash or a fault that can use up attempts happened while this delivery was held."""
    long = (not each.is_short_for(visit.consumer.worker.options.lease) for each in outages_of(world, visit))
    return was_broken(world, visit) or any(long)


def was_removed(visit: Visit) -> bool:
    """Whether a cancellation or a deletion has removed the message, so that this delivery was its last."""
    return visit.message.withdrawn and visit is visit.message.visits[-1]


def visits_not_cancelled(world: World) -> list[Visit]:
    """Return the deliveries of all messages but those whose tickets were cancelled, which need no further attempts."""
    cancelled = () if world.tickets is None else world.tickets.cancelled
    return [visit for message in world.messages.values() if message not in cancelled for visit in message.visits]


# --- Nothing lost


def is_finished(visit: Visit) -> bool:
    return visit.result in ("ack", "drop") and isinstance(visit.end, Settled)


def is_acknowledged(visit: Visit) -> bool:
    """Whether the server has removed the message as handled, whatever the handler did."""
    accepted = isinstance(visit.end, Settled) and type(visit.end.verb).__name__ == "Accept"
    return accepted and visit.consumer is not None and not visit.dead_lettered


def may_have_the_copy(visit: Visit) -> bool:
    """Whether a retry copy waits in this delivery's worker, or was lost there in a way that the manual describes."""
    if visit.result not in ("delay", "throttled", "raise", *SERVICE_ERRORS) or not isinstance(visit.end, Settled):
        return False
    worker = visit.consumer.worker
    ledger = worker.runtime.ledger(visit.consumer.name)
    in_transit = ledger.in_flight and visit.ended == now()
    return worker.options.copies and bool(ledger.waiting or ledger.lost or in_transit or worker.process.broker.crashed)


@check("idle")
def nothing_is_lost(world: World) -> None:
    for message in world.messages.values():
        if message.confirmed and not (message.stored or message.withdrawn):
            visits = message.visits
            if world.database is None or not any(map(is_acknowledged, visits)):  # otherwise its write is checked
                assert any(map(is_finished, visits)) or any(map(may_have_the_copy, visits)), f"{message} is gone"


@check("exit")
def only_a_fault_loses_a_copy(world: World, worker: Worker) -> None:
    for consumer in worker.consumers:
        lost = worker.runtime.ledger(consumer.name).lost
        assert not lost or troubled(world, consumer), f"{consumer} lost {lost} retry copies"


@check("store")
def messages_stay_intact(_world: World, queue: str, message: Message, outgoing: OutgoingMessage) -> None:
    assert queue in (message.queue, DEAD[message.queue]), f"{message} strayed into {queue}"
    assert outgoing.key == message.sent.key, f"{message} lost its key"
    assert outgoing.headers.items() >= message.sent.headers.items(), f"{message} lost a header"


# --- Progress, or a reason


def is_working(consumer: Consumer) -> bool:
    return not consumer.paused and consumer.worker.drained == math.inf


def ahead_of(consumer: Consumer, visit: Visit) -> list[Visit]:
    """Return the deliveries with the same `serial_by` key that are being handled, or that arrived earlier."""
    if (key := consumer.key_of(visit.message.sent.body)) is None:
        return []
    earlier = takewhile(lambda each: each is not visit, consumer.held) if visit.end is None else ()
    return [each for each in chain(earlier, *consumer.calls) if consumer.key_of(each.message.sent.body) == key]


def could_start(world: World, consumer: Consumer) -> bool:
    """Whether it has work for a free handler, and the records show no limit to be in the way."""
    return has_work(world, consumer) and not any(is_used_up(world, consumer, name) for name in shared_by(consumer))


def has_work(world: World, consumer: Consumer) -> bool:
    """Whether a handler is free, and a message is ready in the queue or waits in this subscription."""
    if not is_working(consumer) or len(consumer.calls) >= consumer.worker.options.concurrency:
        return False
    unstarted = (each for each in consumer.held if each.started is None and each.attempt <= world.max_attempts + 1)
    waiting = any(not ahead_of(consumer, each) for each in unstarted)
    return waiting or bool(ready_keys(world, consumer))


def is_full(consumer: Consumer) -> bool:
    options = consumer.worker.options
    room = 4 if options.keys and options.concurrency > 1 else options.size
    prefetch = 1 if consumer.is_fair else 2
    return len(consumer.held) >= (options.limit or prefetch * options.concurrency * room)


def holds_suspect(world: World, consumer: Consumer) -> bool:
    return any(map(world.is_suspect, consumer.held))


def is_running(consumer: Consumer, visit: Visit) -> bool:
    return any(each is visit for call in consumer.calls for each in call)


def has_lost_a_lease(consumer: Consumer) -> bool:
    """Whether a handler runs for a message that the broker has taken back. The worker learns that when it renews."""
    return any(visit.ended < math.inf for call in consumer.calls for visit in call)


def shares_turns(world: World, consumer: Consumer, since: float) -> bool:
    """Whether another subscription isolates, or has had a suspect lately. All processes here share one turn."""
    return any(other.announced == "isolating" for other in world.live if other is not consumer) or any(
        visit.attempt > world.max_attempts and (visit.ended >= since - SOON or is_running(other, visit))
        for other in world.consumers.values()
        if other is not consumer
        for visit in other.visits.values()
    )


def further_turns(world: World, consumer: Consumer, since: float) -> int:
    """Count the times that a subscription can have got in line again, behind an isolation that began meanwhile.

    If it gets an ordinary message on its turn, that turn is over, and the next suspect needs a new one.
    """
    received = {each.received for each in consumer.visits.values() if world.is_suspect(each) and each.received > since}
    begun_elsewhere = [
        visit
        for other in world.consumers.values()
        if other is not consumer
        for visit in other.visits.values()
        if world.is_suspect(visit) and visit.started is not None and visit.started > since
    ]
    return min(len(received), len(begun_elsewhere))


def overdue(world: World, consumer: Consumer, since: float, extra: float = 0) -> bool:
    """Whether no handler has started for longer than the batch's wait and the rate limit explain."""
    options, since = consumer.worker.options, max(since, consumer.last_start)
    if options.size > 1:
        since = max(since, consumer.last_parked)
    allowed = SOON + extra + (options.wait if options.size > 1 else 0) + options.size / (options.rate or math.inf)
    excess = world.next_time - since - allowed
    if excess <= 0:
        return False
    if not shares_turns(world, consumer, since):
        return True
    return excess > TURN * (1 + further_turns(world, consumer, since))


@check("idle")
def progress_or_a_reason(world: World) -> None:
    def silent(each: Consumer) -> bool:
        starting = each.worker.health.state == "starting"
        return could_start(world, each) and not problems(each) and not starting

    def has_room(each: Consumer) -> bool:
        has_suspect = any(world.is_suspect(visit) for call in each.calls for visit in call)
        return not (is_full(each) or has_suspect or has_lost_a_lease(each))

    quiet = {each for each in world.live if silent(each)}
    text = "{} has had a free handler and a ready message since {:g} s, and health gives no reason"
    for consumer, since in lasting(world, "silent", lambda each: each in quiet and has_room(each)):
        assert not overdue(world, consumer, since), text.format(consumer, since)
    for consumer, since in lasting(world, "silent without room", lambda each: each in quiet and not has_room(each)):
        threshold = LATE * consumer.worker.options.stuck_after
        assert not overdue(world, consumer, max(since, consumer.last_end), threshold), text.format(consumer, since)


def has_made_way(world: World, consumer: Consumer) -> bool:
    """Whether it has released its own suspect for that of another subscription, and still waits for its handlers."""
    # The calls themselves can be later, because a failed batch is repeated one message at a time.
    began = max((visit.received for call in consumer.calls for visit in call), default=math.inf)
    suspects = [each for message in world.messages.values() for each in message.visits if world.is_suspect(each)]
    mine = [each for each in suspects if each.consumer is consumer and each.started is None]
    others = [each for each in suspects if each.consumer is not consumer and each.started is not None]

    def displaced(released: Visit, other: Visit) -> bool:
        if other.message is released.message:
            # All processes here share one turn, which a draining worker still has when it returns its own suspect.
            return other.started < other.ended == released.ended
        return other.started - SOON <= released.ended <= other.ended + SOON

    return any(displaced(released, other) for released in mine if began <= released.ended <= now() for other in others)


@check("idle")
def one_message_stops_at_most_one_worker(world: World) -> None:
    def unexplained(each: Consumer) -> bool:
        blocked = each.worker.health.state == "starting" and any(
            troubled(world, sibling) for sibling in each.worker.consumers
        )
        excused = is_full(each) or holds_suspect(world, each) or troubled(world, each) or has_lost_a_lease(each)
        excused = excused or blocked or is_tripped(each) or awaits_its_database(each)
        return could_start(world, each) and not (excused or has_made_way(world, each))

    for consumer, since in lasting(world, "unexplained", unexplained):
        assert not overdue(world, consumer, since), (
            f"{consumer} has started nothing since {since:g} s, although it has room, no suspect and no fault"
        )


@check("idle")
def an_open_breaker_keeps_probing(world: World) -> None:
    def peers(consumer: Consumer) -> list[Consumer]:
        return [each for each in world.consumers.values() if breaker_of(each) is breaker_of(consumer)]

    def could_probe(each: Consumer) -> bool:
        if not is_tripped(each) or each.worker.health.state == "starting" or troubled(world, each):
            return False
        waits = any(visit.started is None and visit.attempt <= world.max_attempts for visit in each.held)
        free = not any(peer.calls for peer in peers(each)) and (waits or not each.held)
        return free and could_start(world, each) and not holds_suspect(world, each)

    for consumer, began in lasting(world, "could probe", could_probe):
        since = max(began, *(each.last_start for each in peers(consumer)))
        assert not overdue(world, consumer, since, MAX_WAIT), f"{consumer} has tried nothing since {since:g} s"


@check("idle")
def a_breaker_is_open_only_after_failures(world: World) -> None:
    for consumer, since in lasting(world, "tripped", is_tripped):
        state, health = consumer.worker.statistics[consumer.name].state, consumer.worker.health
        assert state != "consuming", f"{consumer} is consuming, although its breaker is open"
        if since == now():
            failures = [each for each in visits_behind(world, breaker_of(consumer)) if each.result in SERVICE_ERRORS]
            assert len(failures) >= 3, f"the breaker of {consumer} opened after {len(failures)} failures"
        if health.state == "running" and not any(troubled(world, each) for each in consumer.worker.consumers):
            assert health.ready, f"an open breaker made {consumer.worker.name} unready"


@check("start")
def an_open_breaker_starts_only_a_probe(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    if (breaker := breaker_of(consumer)) is not None:
        phase = consumer.worker.runtime.statistics()[consumer.name].breaker
        assert phase != "open", f"{batch[0]} started while the breaker was open"
        if phase == "probing":
            visits = visits_behind(world, breaker)
            failed = max(each.finished for each in visits if each.result in SERVICE_ERRORS and each.started < now())
            others = [each for each in visits if is_running(each.consumer, each) and each.started > failed]
            assert len(batch) == 1, f"the probe of {consumer} has {len(batch)} deliveries"
            assert not others, f"{batch[0]} and {others[0]} are both probes"


@check("idle")
def a_batch_that_cannot_grow_does_not_wait(world: World) -> None:
    def waits(each: Consumer) -> bool:
        if each.worker.options.size == 1 or each.calls or not is_working(each) or troubled(world, each):
            return False
        if is_tripped(each) or any(is_used_up(world, each, name) for name in shared_by(each)):
            return False
        unstarted = all(visit.started is None for visit in each.held)
        return unstarted and (is_full(each) or holds_suspect(world, each))

    for consumer, began in lasting(world, "cannot grow", waits):
        options, since = consumer.worker.options, max(began, consumer.last_start)
        allowed = SOON + options.size / (options.rate or math.inf)
        if world.next_time - since > allowed:
            reported = "crash isolation" in [each.operation for each in problems(consumer)]  # it waits for its turn
            assert holds_suspect(world, consumer) and (reported or shares_turns(world, consumer, since)), (  # noqa: PT018
                f"{consumer} has waited since {since:g} s to fill a batch, but has no room for more"
            )


@check("idle")
def stuck_handlers_are_reported(world: World) -> None:
    def stuck(each: Consumer) -> bool:
        return is_working(each) and len(each.calls) >= each.worker.options.concurrency

    for consumer, since in lasting(world, "stuck", stuck):
        if (
            now() - max(since, consumer.last_start, consumer.last_end)
            > LATE * consumer.worker.options.stuck_after + ROUNDING
        ):
            assert "progress" in [each.operation for each in problems(consumer)], f"{consumer} is stuck in silence"


@check("idle")
def every_wait_ends(world: World) -> None:
    for worker in world.slots.values():
        limit = worker.drained + worker.options.grace + 2 * CLOSE_TIMEOUT
        assert not worker.live or world.next_time <= limit + ROUNDING, f"the drain of {worker.name} takes too long"
    for call in world.calls:
        if call.ended == math.inf and now() - call.began > (allowed := RECOVERY + 10 * len(world.messages)):
            assert world.troubled(call.queue, call.process, now() - allowed), f"{call.name} does not return"


@check("exit")
def a_runtime_stops_only_for_a_reason(world: World, worker: Worker) -> None:
    assert worker.error or (worker.drained < math.inf and not worker.gave_up), f"{worker.name} stopped by itself"
    for error in leaves(worker.error) if worker.error else ():
        named = [each for each in worker.consumers if each.name in str(error)]
        if isinstance(error, LinkGaveUp):
            assert not (worker.options.patient and HAS_STATES), f"{worker.name} has no limits, but raised {error!r}"
            if worker.process.database and str(error).startswith(worker.process.database.name):
                assert not any(each.visits for each in worker.consumers), f"{worker.name} had started: {error!r}"
                assert "kept the database locked" in str(error), f"{worker.name} raised {error!r}"
                continue  # other processes' handlers had the lock whenever it tried to connect
            if worker.process.broker.name not in str(error).partition(":")[0]:
                awake = [each for each in named if not each.paused or each.changed >= now() - 2 * CLOSE_TIMEOUT]
                assert awake, f"a paused subscription gave up: {error!r}"
        else:
            refused_at_start = isinstance(error, LinkRefused) and not any(each.visits for each in worker.consumers)
            assert refused_at_start, f"{worker.name} raised {error!r}"
            if str(error).startswith("schedule ") and world.troubled(TICK_QUEUE, worker.process, now() - RECOVERY):
                continue  # the worker need not consume that queue
        assert any(troubled(world, each) for each in worker.consumers), f"without a fault, it raised {error!r}"


@check("exit")
def one_broken_queue_does_not_stop_a_runtime(world: World, worker: Worker) -> None:
    """A runtime that has started gives up only if none of its subscriptions works, and it drains first."""
    if worker.error and any(each.visits for each in worker.consumers):
        assert worker.drained < math.inf, f"{worker.name} raised {worker.error!r} without a drain"
        for consumer in worker.consumers:
            is_broken = world.troubled(consumer.queue, worker.process, worker.drained - RECOVERY)
            assert is_broken, f"{worker.name} raised {worker.error!r}, although {consumer} worked"


@check("call")
def an_operators_call_fails_only_for_a_fault(world: World, call: Call) -> None:
    if isinstance(call.result, Exception):
        expected = all(isinstance(each, LinkError | LinkGaveUp) for each in leaves(call.result))
        excused = expected and world.troubled(call.queue, call.process, call.began - RECOVERY)
        assert excused, f"{call.name} raised {call.result!r}"


@check("start")
def equal_keys_take_turns(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    for other in ahead_of(consumer, batch[0]):
        assert not is_running(consumer, other), f"{batch[0]} started beside {other}"
        if other.superseded and troubled(world, consumer):  # a message whose lease is lost has also lost its place
            continue
        given_up = other.in_doubt and was_hit(world, other)  # no later reply could free its key
        assert given_up or other.result not in ("ack", "drop"), f"{batch[0]} started before {other} was settled"
        assert other.started is not None or other.attempt > world.max_attempts, f"{batch[0]} overtook {other}"


@check("start")
def pauses_and_limits_are_obeyed(_world: World, consumer: Consumer, batch: list[Visit]) -> None:
    options = consumer.worker.options
    assert not consumer.paused, f"{batch[0]} started during a pause"
    assert len(consumer.calls) < options.concurrency, f"{batch[0]} exceeds the concurrency"
    assert len(batch) <= options.size, f"{consumer} got a batch of {len(batch)}"
    if options.rate is not None:
        earliest = consumer.last_start + len(consumer.last_batch) / options.rate
        assert now() >= earliest - ROUNDING, f"{batch[0]} started {earliest - now():g} s too early for the rate"


@check("start")
def idle_handlers_do_not_shrink_batches(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    if any(rate for _, rate in consumer.limits.values()):  # A batch has only the messages whose turns are granted.
        return
    if batch[0].split or (
        breaker_of(consumer) and consumer.worker.runtime.statistics()[consumer.name].breaker != "closed"
    ):
        return
    if len(batch) < consumer.worker.options.size and not (holds_suspect(world, consumer) or troubled(world, consumer)):
        waiting = [each for each in consumer.held if each.started is None and each.received < now()]
        left = [each for each in waiting if each not in batch and each.attempt <= world.max_attempts]
        dead = [each for each in consumer.visits.values() if each.attempt > world.max_attempts + 1]
        assert not left or any(each.ended >= batch[0].received for each in dead), (
            f"a batch of {len(batch)} left out {left[0]}"
        )


# --- Attempts are for failures


def lost_its_batch(world: World, visit: Visit) -> bool:
    """Whether a fault cost another delivery of the same handler call its lease, which cancels the call."""
    visits = (each for message in world.messages.values() for each in message.visits)
    mates = (each for each in visits if each.consumer is visit.consumer and each.started == visit.started)
    return visit.started is not None and any(each.superseded and was_hit(world, each) for each in mates)


def is_isolating(consumer: Consumer) -> bool:
    """Whether it isolates a suspect now. Only the session itself shows that while the breaker is open."""
    if consumer.announced != "breaker open":
        return consumer.announced == "isolating"
    session = consumer.worker.runtime._subscriptions[consumer.name]._session
    is_attached = hasattr(session, "_intake")  # A session has no activity until its link has attached.
    return is_attached and session.facts.activity.name == "ALONE"


def has_stopped_waiting(consumer: Consumer) -> bool:
    """Whether it has given up waiting for the current isolation of another. Call this from a task of its process."""
    own = consumer.worker.runtime._subscriptions[consumer.name]._services.isolation
    return own._timed_out_on is isolation._shared().acquisition


@check("start")
def a_suspect_starts_beside_no_other(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    """If it killed the process, the suspect of another subscription would lose its extra attempt without a call."""
    if world.is_suspect(batch[0]):
        others = [each for each in world.live if each is not consumer and each.worker is consumer.worker]
        # Two subscriptions isolate at once only if one has given up waiting for the other.
        others = [each for each in others if not (is_isolating(each) or troubled(world, each))]
        for visit in (visit for each in others for visit in each.held):
            is_waiting = visit.started is None and visit.received < now()
            if is_waiting and world.is_suspect(visit):
                assert has_stopped_waiting(visit.consumer), f"{batch[0]} started while {visit} was waiting"


@check("end")
def only_failures_use_up_attempts(world: World) -> None:
    """Only a failure or a fault counts an attempt. A drain that cancels a handler gives it back."""
    for visit in visits_not_cancelled(world):
        if isinstance(visit.end, Returned) and visit.end.counted and not (was_hit(world, visit) or was_removed(visit)):
            failed = visit.result not in (None, "ack", "drop", "skipped", "postponed")
            assert failed or lost_its_batch(world, visit), f"{visit} was counted at {visit.ended:g} s: {visit.end.why}"


def was_settled_unless_drained(visit: Visit) -> bool:
    """Whether a handler that had started got to its end and had its outcome settled, unless a drain ended first."""
    return visit.started is None or isinstance(visit.end, Settled) or visit.ended >= visit.consumer.worker.drained


@check("end")
def a_short_outage_costs_nothing(world: World) -> None:
    """A fault that is shorter than the lease's margin repeats no job and uses no attempt."""
    for visit in visits_not_cancelled(world):
        if outages_of(world, visit) and not was_hit(world, visit) and not lost_its_batch(world, visit):
            assert not visit.superseded, f"{visit} lost its lease in a short outage"
            if visit.result in ("ack", "drop") or (visit.result is None and not was_removed(visit)):
                assert was_settled_unless_drained(visit), f"{visit} was given up at {visit.ended:g} s: {visit.end.why}"


def has_a_rival(world: World, visit: Visit) -> bool:
    """Whether another subscription was consuming this delivery's queue when the delivery ended."""
    others = (each for each in world.consumers.values() if each is not visit.consumer and each.queue == visit.queue)
    return any(each.worker.began <= visit.ended <= each.worker.ended for each in others)


@check("end")
def a_long_outage_costs_only_what_others_take(world: World) -> None:
    """If nobody takes or removes its message, a finished outcome is settled, and a cancelled handler is not counted."""
    needs_attempts = {*visits_not_cancelled(world)}
    for visit in (visit for message in world.messages.values() for visit in message.visits):
        if outages_of(world, visit) and not was_broken(world, visit) and isinstance(visit.end, Returned):
            taken = visit.end.why == "lease expired" and (has_a_rival(world, visit) or was_removed(visit))
            if not taken and visit.ended < visit.consumer.worker.drained:
                assert visit.result not in ("ack", "drop"), f"the outcome of {visit} was dropped: {visit.end.why}"
                was_charged = visit.end.counted and visit in needs_attempts
                assert visit.result or not was_charged, f"{visit} was counted: {visit.end.why}"


@check("end")
def an_uncounted_delay_uses_no_attempt(world: World) -> None:
    for message in world.messages.values():
        for visit, following in pairwise(message.visits):
            delayed = visit.result in ("throttled", "postponed") and visit.attempt <= world.max_attempts
            if delayed and not any(was_hit(world, each) or each.consumer is None for each in message.visits):
                settled = isinstance(visit.end, Settled)
                assert not settled or following.attempt == visit.attempt, f"{visit} returned as {following}"


def could_be_blamed(world: World, visit: Visit) -> bool:
    """Whether its breaker, if it has one, has seen this message fail and then another succeed."""
    if (breaker := breaker_of(visit.consumer)) is None:
        return True
    seen = visits_behind(world, breaker)
    failed = min(each.finished for each in seen if each.message is visit.message and each.result in SERVICE_ERRORS)
    return any(each.result == "ack" and failed <= each.finished <= visit.finished for each in seen)


@check("end")
def no_healthy_message_is_dead_lettered(world: World) -> None:
    """A message that no handler gave up on must have lost its extra attempt to a crash or a fault."""
    for message in world.messages.values():
        if any(world.stored[each][0] in DEAD.values() for each in message.stored):
            assert any(
                visit.result == "dead letter"
                or (visit.result in ("raise", "retry", "delay") and visit.attempt >= world.max_attempts)
                or (
                    visit.result in SERVICE_ERRORS
                    and visit.attempt >= world.max_attempts
                    and could_be_blamed(world, visit)
                )
                or (visit.result == "throttled" and world.is_suspect(visit))
                or (world.is_suspect(visit) and was_hit(world, visit))
                for visit in message.visits
            ), f"{message} was dead-lettered, but never failed on its last attempt"


@check("start")
def a_suspect_is_handled_alone(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    assert all(each.attempt <= world.max_attempts + 1 for each in batch), f"{batch[0]} is past its extra attempt"
    running = [*batch, *(visit for call in consumer.calls for visit in call)]
    if suspect := next(filter(world.is_suspect, running), None):
        company = [each for each in (*running, *consumer.held) if each is not suspect and not was_hit(world, each)]
        assert not company, f"{suspect} is not alone: a crash would also count against {company[0]}"


@check("idle")
def extra_slots_are_few_and_brief(world: World) -> None:
    """A worker has at most 63 extra jobs, and keeps none of them waiting for more than 0.2 s."""
    for consumer in world.live if world.server.has_extra_slots else ():
        held = [each for each in consumer.held if not was_hit(world, each)]
        concurrency = consumer.worker.options.concurrency
        assert len(held) <= concurrency + 63, f"{consumer} holds {len(held)} jobs"
        late = [each for each in held if each.started is None and world.next_time - each.received > 0.21]
        assert len(late) <= 2 * concurrency, f"{late[0]} and {len(late) - 1} others wait since {late[0].received:g} s"


@check("end")
def a_crash_costs_its_neighbours_one_attempt(world: World) -> None:
    """A job that may have been through a crash waits in no extra slot, where the next crash would cost it again."""
    for visits in (message.visits for message in world.messages.values() if world.server.has_extra_slots):
        for earlier, visit in pairwise(visits):
            if visit.attempt > earlier.attempt and earlier.started is None and visit.started is None:
                is_serial = visit.consumer is not None and visit.consumer.worker.options.concurrency == 1
                mates = (each for other in world.messages.values() for each in other.visits)
                together = sum(each.consumer is visit.consumer and each.ended == visit.ended for each in mates)
                lost = isinstance(visit.end, Returned) and visit.end.counted
                assert not (lost and is_serial and together > 2), f"{visit} lost another attempt without starting"


# --- Effects once


@check("start")
def only_a_fault_repeats_work(world: World, _consumer: Consumer, batch: list[Visit]) -> None:
    """This transport has no transactions, so the promise here is that nothing else causes a duplicate."""
    for visit in batch:
        assert visit.started is None or was_hit(world, visit), f"{visit} was handled twice"
        others = [each for each in visit.message.visits if each is not visit]
        done = [each for each in others if each.result in ("ack", "drop", "skipped") or each.end is None]
        if visit.message.was_repeated:
            continue
        if done and not any(was_hit(world, each) or was_interrupted(each) for each in visit.message.visits):
            raise AssertionError(f"{visit} repeats {done[0]}")


@check("start")
def a_worker_that_is_cut_off_stops_first(world: World, _consumer: Consumer, batch: list[Visit]) -> None:
    for visit in batch:
        for other in visit.message.visits:
            if other is not visit and other.id == visit.id and outages_of(world, other):
                overlaps = is_running(other.consumer, other) and not was_broken(world, other)
                assert not overlaps, f"{visit} started beside {other}"


def was_interrupted(visit: Visit) -> bool:
    """Whether a replay has published the message, and has yet to remove the dead letter."""
    return visit.consumer is None and visit.end is None


def committed(world: World) -> list[tuple[str, int]]:
    return [] if world.database is None else world.database.writes()


@check("idle")
@check("end")
def a_write_commits_at_most_once(world: World) -> None:
    for event, count in Counter(event for event, _ in committed(world)).items():
        assert count == 1, f"the write of {event} was committed {count} times"


@check("idle")
@check("end")
def an_acknowledged_message_has_its_write(world: World) -> None:
    if world.database is not None:
        written = dict(committed(world))
        for message in world.messages.values():
            if message.event not in written:
                assert not any(map(is_acknowledged, message.visits)), f"{message} was acknowledged without its write"


@check("idle")
@check("end")
def only_an_ack_commits_a_write(world: World) -> None:
    for event, call in committed(world):
        outcome = world.returned[call]
        assert isinstance(outcome, Ack), f"the write of {event} was committed, but its call returned {outcome}"


@check("idle")
@check("end")
def records_agree_with_the_writes(world: World) -> None:
    if world.database is not None:
        odd = world.database.records() ^ dict(committed(world)).keys()
        assert not odd, f"{min(odd)} has a record or a write, but not both"


# --- Reports are true


def compare_ledger(world: World, consumer: Consumer) -> None:
    ledger, served = consumer.worker.runtime.ledger(consumer.name), consumer.served
    assert ledger.balanced, f"{consumer}: {ledger.deliveries}; {ledger.copies}"
    assert ledger.received == served["delivered"], f"{consumer}: {ledger.deliveries}, but the server has {served}"
    copied = ledger.delayed if consumer.worker.options.copies else 0
    doubt = ledger.unknown + ledger.in_flight
    if copied and served["postponed"]:  # a breaker puts messages back even where delays are copies
        served = served + Counter(Reject=served["postponed"]) - Counter(PutBack=served["postponed"])
    for action, count in {
        "Accept": ledger.acked + ledger.dead_lettered,
        "Reject": ledger.dropped + copied,
        "PutBack": ledger.retried + ledger.delayed - copied,
    }.items():
        assert count <= served[action] <= count + doubt, f"{consumer}: {ledger.deliveries}, but the server has {served}"
    if ledger.in_flight != len(consumer.held):
        abandoned = sum(was_hit(world, each) for each in consumer.held)
        noticed = now() - max(RECOVERY, consumer.worker.options.lease or 0)  # the next renewal finds a lost lease
        assert (
            world.troubled(consumer.queue, consumer.worker.process, noticed)
            or 0 < len(consumer.held) - ledger.in_flight <= abandoned
        ), f"{consumer} reports {ledger.in_flight} in flight, but holds {len(consumer.held)}"


@check("idle")
def ledgers_agree_with_the_server(world: World) -> None:
    for consumer in world.live:
        compare_ledger(world, consumer)


@check("exit")
def final_ledgers_agree_with_the_server(world: World, worker: Worker) -> None:
    assert worker.runtime.health().state == "stopped"
    for consumer in worker.consumers:
        assert not consumer.held, f"{worker.name} has stopped, but holds {consumer.held[0]}"
        compare_ledger(world, consumer)
        if HAS_STATES:
            assert visible_state(consumer)[2] == consumer.announced == "stopped", f"{consumer} is not shown as stopped"


@check("idle")
def states_agree_with_the_server(world: World) -> None:
    for consumer in world.live:
        attached, paused, state = seen = visible_state(consumer, consumer.worker.statistics)
        linked = world.link(consumer) is not None
        assert paused == consumer.paused, f"{consumer} reports paused={paused}"
        assert consumer.watched in (None, seen), f"wait_until saw {consumer.watched}, but {consumer} is {seen}"
        assert state == consumer.announced, f"{consumer} is {state}, but the last event said {consumer.announced}"
        # A link with leases stays at the server while it cannot receive.
        is_kept = state == "attaching" and consumer.worker.options.lease and troubled(world, consumer)
        if state != "isolating" and not is_kept:
            assert attached == linked, f"{consumer} is {state} with attached={attached}, and the server disagrees"
        assert state != "consuming" or linked, f"{consumer} is consuming without a link"


@check("idle")
def health_recovers(world: World) -> None:
    def has_no_cause(each: Consumer) -> bool:
        busy = each.calls or each.held or awaits_its_database(each)
        return not busy and not any(troubled(world, sibling) for sibling in each.worker.consumers)

    def awaits_its_turn(each: Consumer) -> bool:
        """Whether it has just released a suspect, which it cannot isolate while another subscription has one."""
        lately = now() - SOON - TURN
        released = any(visit.attempt > world.max_attempts and visit.ended >= lately for visit in each.visits.values())
        return released and shares_turns(world, each, lately)

    def lingers(each: Consumer, problem: Any, since: float) -> bool:
        """Whether an inbox may still expect a postponed message back, and to wait for its transaction again."""
        within = each.worker.options.within or 0
        return problem.operation.startswith("inbox") and now() - since <= SOON + 2 * within

    for consumer, since in lasting(world, "no cause", has_no_cause):
        if now() - since > SOON + TURN and consumer.worker.drained == math.inf:
            excused = "crash isolation" if awaits_its_turn(consumer) else None
            untrue = [each for each in problems(consumer) if each.operation not in (excused, BREAKER)]
            untrue = [each for each in untrue if not lingers(consumer, each, since)]
            assert not untrue, f"nothing is wrong, but health says {untrue[0]}"
            assert consumer.worker.health.ready, f"nothing is wrong, but {consumer.worker.name} is not ready"


@check("idle")
def problems_are_logged(world: World) -> None:
    for consumer, since in lasting(world, "degraded", problems):
        if since == now() and not awaits_its_database(consumer):  # start-up collects all refusals, and then raises them
            names = [each.name for each in problems(consumer)]
            assert any(name in line for line in world.log for name in names), f"not logged: {problems(consumer)[0]}"


@check("call")
def tools_say_what_they_missed(world: World, call: Call) -> None:
    if isinstance(call.result, Exception):
        return
    after = world.ids(call.queue)
    stayed = call.before & after
    if call.name == "depth":
        total = call.result.ready + call.result.delayed + call.result.in_flight
        most = len(call.before) + world.server.published - call.published
        assert len(stayed) <= total <= most, f"depth is {call.result}, but the queue has {len(after)}"
    elif call.name == "list":
        report, found = call.result
        assert report.incomplete or stayed <= found, f"the list silently left out {stayed - found}"
    elif call.name == "replay":
        report = call.result
        assert report.incomplete or report.failed or not stayed, f"the replay silently left {stayed}"


# --- Job sets


@check("start")
def no_set_closes_early(world: World, _consumer: Consumer, batch: list[Visit]) -> None:
    for visit in batch:
        if (name := visit.message.after) is not None:
            left = world.members(name)
            assert not left, f"{visit} closes set {name}, which still has {', '.join(map(str, left.values()))}"


@check("idle")
def a_set_that_has_ended_has_no_parked_job(world: World) -> None:
    """From then on, the checks of progress apply to its closing job as to any other message."""
    if world.has_sets:
        for *_, each in world.server.store(CLOSING_QUEUE).delayed:
            _, message = world.stored[each.id]
            assert not each.is_parked or world.members(message.after), f"{message} is parked, but its set has ended"


@check("end")
def every_set_closes(world: World) -> None:
    """A closing job is called, unless it is deleted or faults use up its attempts."""
    for message in world.messages.values():
        if message.after is not None and message.confirmed and not message.withdrawn:
            started = any(visit.started is not None for visit in message.visits)
            assert started or any(was_hit(world, each) for each in message.visits), f"{message} never started"


@check("start")
def deliveries_name_their_sets(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    link = world.link(consumer)
    held = {} if link is None else {each.delivery.id: each.delivery for each in link.unsettled}
    for visit in batch:
        if world.has_sets and visit.id in held:
            names = held[visit.id].member_of, held[visit.id].after
            assert names == (visit.message.member_of, visit.message.after), f"{visit} has the sets {names}"


@check("cancel")
def a_cancelled_set_leaves_no_job(world: World, name: str, before: set[str]) -> None:
    for each in before & {*world.ids("a"), *world.ids("b")}:
        _, message = world.stored[each]
        assert name not in (message.member_of, message.after), f"{message} is left of set {name}"


# --- Tracked jobs


def tracked_messages(world: World) -> list[Message]:
    return [] if world.tickets is None else world.tickets.messages


@check("idle")
@check("end")
def a_ticket_is_in_one_place(world: World) -> None:
    """A replayed dead letter does not count while the operator still holds it. Nothing leaves the history."""
    if world.tickets is None:
        return
    history = {each.ticket: each for each in world.tickets.stored.ended()}
    for message in world.tickets.messages:
        places = [world.stored[each][0] for each in message.stored]
        is_replayed = any(map(was_interrupted, message.visits))
        if record := history.get(message.sent.ticket):
            assert world.tickets.endings.setdefault(message, record) is record, f"{message} has ended twice"
            places.append("history")
        if is_replayed and len(places) > 1:
            places = [each for each in places if each != DEAD["a"]] or places[:1]
        assert len(places) == 1, f"{message} is in {places}"
        states = {"a": ("waiting", "running", "cancelling"), DEAD["a"]: ("failed",)}.get(places[0])
        status = world.tickets.status(message)
        assert status.state in (states or [record.state]), f"{message} is {status.state}, but in {places[0]}"


@check("end")
def an_ending_agrees_with_the_handlers(world: World) -> None:
    for message in tracked_messages(world):
        status = world.tickets.status(message)
        settled = [(each.result, number) for number, each in enumerate(message.visits) if is_finished(each)]
        expected = {"finished": [("ack", status.result)], "dropped": [("drop", message.progress)]}.get(status.state, [])
        assert settled == expected, f"{message} is {status.state} with {status.result}, but its calls were {settled}"
        assert status.progress == message.progress, f"{message} has progress {status.progress}"
        if status.state == "cancelled":
            is_removed = any(call.name in ("delete", "cancel") for call in world.calls)
            assert message in world.tickets.cancelled or is_removed, f"nobody has cancelled {message}"


@check("resume")
def an_attempt_goes_on_from_the_last_progress(_world: World, visit: Visit, delivery: Any) -> None:
    message = visit.message
    assert delivery.progress == message.progress, f"{visit} got progress {delivery.progress}, not {message.progress}"
    assert message.sent.ticket in (None, delivery.ticket.id), f"{visit} has another ticket"


@check("cancel ticket")
def cancel_tells_how_a_job_has_ended(world: World, message: Message, is_cancelled: bool) -> None:
    state = world.tickets.status(message).state
    if not is_cancelled:
        may_be_replayed = any(each.consumer is None for each in message.visits)
        assert state in ("finished", "dropped", "failed") or may_be_replayed, f"{message} is {state}, yet not cancelled"
        return
    assert state == "cancelled", f"{message} was cancelled, but is {state}"
    for visit in message.visits:
        is_live = visit.consumer is not None and visit.consumer.worker.live
        assert not (is_live and is_running(visit.consumer, visit)) or was_hit(world, visit), f"{visit} still runs"


@check("start")
def no_job_starts_after_its_end(world: World, _consumer: Consumer, batch: list[Visit]) -> None:
    """A worker may start a delivery before it learns that a fault has cost it the lease."""
    for visit in batch:
        if visit.message.sent.ticket and not was_hit(world, visit):
            status = world.tickets.status(visit.message)
            assert status.ended_at is None, f"{visit} started, but is {status.state}"


# --- Fair jobs and limits


def shared_by(consumer: Consumer) -> list[str]:
    """Return the names of its limits without keys."""
    return [name for name in consumer.limits if name != "tenant"]


def scope_of(name: str, visit: Visit) -> object:
    """Return a value that is equal for the deliveries that count together under a limit."""
    return (visit.queue, visit.message.sent.key) if name == "tenant" else None


def scopes_of(world: World, name: str, batch: list[Visit]) -> list[object]:
    """Return the scope of each delivery that needs a turn.

    The suspect of a crash may start after its key's turn. The messages of a failed batch are tried again within theirs.
    """
    return [scope_of(name, each) for each in batch if name != "tenant" or not (world.is_suspect(each) or each.split)]


def numbers_since(world: World, name: str, since: float) -> tuple[list[float], list[float]]:
    """Return the concurrencies and the rates that the workers since this time have had for a limit."""
    workers = (each for each in world.workers if each.ended >= since)
    declared = [numbers for each in workers if (numbers := getattr(each.options, name))]
    return [concurrency or math.inf for concurrency, _ in declared], [rate or math.inf for _, rate in declared]


def calls_under(world: World, name: str) -> list[list[Visit]]:
    return [call for each in world.live if name in each.limits for call in each.calls]


def starts_under(world: World, name: str, scope: object) -> list[tuple[float, int]]:
    """Return the time and the number of messages of the latest calls that count together, the newest first."""
    starts = (each for each in reversed(world.starts[-30:]) if name in each.consumer.limits)
    sizes = ((each.time, scopes_of(world, name, each.batch).count(scope)) for each in starts)
    return [(time, size) for time, size in sizes if size]


def slow_downs_of(world: World, name: str, scope: object) -> list[SlowDown]:
    return [each for each in world.slow_downs if each.limit == name and scope_of(name, each.visit) == scope]


def is_used_up(world: World, consumer: Consumer, name: str) -> bool:
    """Whether calls, a slow-down or a worker that has lately vanished explain a wait for a limit without keys."""
    concurrency, rate = consumer.limits[name]
    if concurrency and len(calls_under(world, name)) >= concurrency:
        return True
    if rate and any(now() <= time + size / rate for time, size in starts_under(world, name, None)):
        return True
    vanished = (each for each in world.faults if each.process is not None or each.of_limits)
    expiry = max(EXPIRY, *(each.options.lease or 0 for each in world.workers))
    if concurrency and any(now() < each.ended + expiry for each in vanished):
        return True
    return any(now() < each.ended for each in slow_downs_of(world, name, None))


def ready_keys(world: World, consumer: Consumer) -> set[str]:
    """Return the keys that have a ready message, unless the subscription's limit for each key holds it back.

    All the jobs that name that limit share it, so their slots, starts and slow-downs count too.
    """
    keys = {world.stored[each.id][1].sent.key for each in world.server.store(consumer.queue).ready()}
    if "tenant" not in consumer.limits:
        return keys
    concurrency, _ = consumer.limits["tenant"]
    step = 1 / min(numbers_since(world, "tenant", 0)[1])
    queues = {each.queue for each in world.live if "tenant" in each.limits}
    everywhere = (visit for each in world.messages.values() for visit in each.visits)
    visits = [e for e in everywhere if e.queue in queues or (e.consumer and "tenant" in e.consumer.limits)]
    held = Counter(each.message.sent.key for each in visits if each.end is None)
    keys -= {key for key, count in held.items() if count >= (concurrency or math.inf)}
    keys -= {each.message.sent.key for each in visits if now() < each.received + step}
    # A slow-down of a key begins anew when its delivery is settled.
    slowed = (each for each in world.slow_downs if each.limit == "tenant")
    return keys - {e.visit.message.sent.key for e in slowed if now() < e.visit.ended + e.ended - e.began}


def may_have_lost_its_slot(world: World, name: str, visit: Visit) -> bool:
    """Whether a running call has lost its lease, or its worker was cut off for long enough to lose its share."""
    if name == "tenant":
        return visit.end is not None and was_hit(world, visit)
    ours = [each for each in world.faults if each.process is visit.consumer.worker.process]
    return sum(min(each.ended, now()) - each.began + RECONNECTING for each in ours) >= EXPIRY / 2


@check("start")
def no_limit_has_too_many_calls(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    """During a deploy, the larger number holds."""
    for name in consumer.limits:
        most = max(numbers_since(world, name, now() - SPREADING)[0])
        calls = [[e for e in call if not may_have_lost_its_slot(world, name, e)] for call in calls_under(world, name)]
        counted = [visit for call in (*calls, batch) for visit in (call if name == "tenant" else call[:1])]
        running = [each for each in counted if scope_of(name, each) == scope_of(name, batch[0])]
        assert len(running) <= most, f"{batch[0]} makes {len(running)} calls under {name}, which allows {most}"


@check("start")
def no_limit_has_too_many_starts(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    """No period has more starts than the rate allows, plus one. A batch delays the next by its size."""
    for name in consumer.limits:
        for scope in dict.fromkeys(scopes_of(world, name, batch)):
            started = 0
            for time, size in starts_under(world, name, scope):
                started += size
                rates = numbers_since(world, name, time - SPREADING)[1]
                rate = max(rates)
                late = 0.7 / min(rates) if min(rates) < rate else 0  # A worker with a lower rate may start later.
                assert rate == math.inf or started < rate * (now() - time + late) + 1, (
                    f"{batch[0]} follows {started} starts in {now() - time:g} s under {name}, whose rate is {rate}"
                )


@check("start")
def a_slow_down_is_obeyed(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    """A fault can keep a worker from storing it."""
    for name in consumer.limits:
        for each in (each for scope in scopes_of(world, name, batch) for each in slow_downs_of(world, name, scope)):
            process = each.visit.consumer.worker.process
            if each.began + SPREADING < now() < each.ended - ROUNDING and not was_hit(world, each.visit):
                excused = world.troubled(each.visit.queue, process, each.began - RECOVERY, each.began + SPREADING)
                assert excused, f"{batch[0]} started {now() - each.began:g} s into a slow-down of {name}"


@check("start")
def nothing_starts_without_the_limits_database(world: World, consumer: Consumer, batch: list[Visit]) -> None:
    if shared_by(consumer):
        down = now() - world.limits_down_since
        overloaded = any(each.overloads and now() < each.ended + SPREADING_IN_OVERLOAD for each in world.faults)
        allowed = SPREADING_IN_OVERLOAD if overloaded else SPREADING
        assert down <= allowed, f"{batch[0]} started {down:g} s into an outage of the limits' database"


@check("idle")
def health_names_the_limit(world: World) -> None:
    def waits_in_silence(each: Consumer) -> bool:
        health = each.worker.health
        if not shared_by(each) or problems(each) or health.state != "running" or each.name in dict(health.limited):
            return False
        is_excused = is_full(each) or holds_suspect(world, each) or has_lost_a_lease(each) or troubled(world, each)
        return has_work(world, each) and not is_excused

    for consumer, since in lasting(world, "waits in silence", waits_in_silence):
        assert not overdue(world, consumer, since), (
            f"{consumer} has waited since {since:g} s, and health names no limit"
        )


@check("idle")
def keys_take_turns(world: World) -> None:
    """While a key could start a message, no other key gets more than the turn that it is in line for, and one more."""
    for consumer in (each for each in world.live if each.is_fair):
        before = world.since[consumer]
        visits = [each for message in world.messages.values() for each in message.visits]
        served = {each.message.sent.key: each.received for each in sorted(visits, key=lambda each: each.received)}
        waiting = {key: max(before.get(key, now()), served.get(key, 0)) for key in ready_keys(world, consumer)}
        world.since[consumer] = waiting
        key = min(sorted(waiting), key=waiting.get, default=None)
        later = (each for each in visits if each.consumer is consumer and each.received > waiting.get(key, math.inf))
        for other, turns in Counter(key for key, _ in {(e.message.sent.key, e.received) for e in later}).items():
            assert turns <= 2, f"{consumer} gave {other} {turns} turns while {key} waited"


@check("exit")
def a_worker_gives_its_slots_back(world: World, worker: Worker) -> None:
    for consumer in worker.consumers:
        for name, state in world.server.limits.items():
            held = sum(each.held for holder, each in state.holders.items() if holder.endswith(f"/{consumer}"))
            assert not held or troubled(world, consumer), f"{consumer} has stopped with {held} slots of {name}"


# --- Unique keys and schedules


@check("job")
def the_latest_call_decides_a_key(world: World, step: Any, message: Message, result: Any) -> None:
    ids = [each for _, key, each in world.server.keyed if key == step.name and each in world.stored]
    holders = [world.stored[each][1] for each in ids]
    if step.call == "publish_unique":
        assert (message in holders) == result, f"publish_unique returned {result} for {message}"
        assert result or holders, f"{message} was refused although its key is free"
    elif step.call == "replace":
        assert holders[-1:] == [message], f"{message} did not get its key"
    if step.call != "publish_unique":  # one that has been delivered may have lost its key
        left = [each for each in holders if each is not message and not each.visits]
        assert not left, f"{step.call} left {left[0]} waiting"


@check("idle")
def no_tick_is_published_twice(world: World) -> None:
    counts = Counter(key for _, key, _ in world.server.keyed if key.startswith("tick@"))
    assert max(counts.values(), default=1) == 1, f"{counts.most_common(1)}"


@check("start")
def no_tick_is_early(world: World, _consumer: Consumer, batch: list[Visit]) -> None:
    for tick, message in world.ticks.items():
        early = (tick - EPOCH).total_seconds() - now() > ROUNDING
        assert not (early and any(each.message is message for each in batch)), f"{message} started before {tick}"


@check("idle")
def the_next_tick_is_waiting(world: World) -> None:
    def lacks_it(each: Consumer) -> bool:
        worker = each.worker
        if not worker.options.schedule or worker.health.state != "running":
            return False
        reported = any(problem.name in ("tick", worker.process.broker.name) for problem in worker.health.problems)
        ahead = (message for tick, message in world.ticks.items() if 0 < (tick - EPOCH).total_seconds() - now() <= TICK)
        return not reported and not any(message.stored for message in ahead)

    for consumer, since in lasting(world, "no tick", lacks_it):
        assert world.next_time - since < 2 * SOON, f"{consumer} has published no tick since {since:g} s, silently"
