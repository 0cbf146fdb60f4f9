"""Run subscriptions on a queue table under faults, in real time, and compare their ledgers with the rows.

Each dialect subclasses `TableWorld` with its queries, faults and claim checks. The invariants for leases are:

1. Each message is exactly one of queued, finished or dead-lettered. A row stays leased at the end only if its
   connection broke, another client stole it, or the link logged that it could not release it before closing.
2. Every recorded settlement was applied, and every applied one is recorded, possibly as unknown. A message is acked
   or dropped only if a handler returned that outcome without being cancelled.
3. Each claim, identified by row id and attempt, was delivered, released (or the failure logged) or stolen, or it
   expired or lost its connection.
4. The ledger balances and matches the events. The limits on handlers and deliveries in flight hold. A connection leases
   no more rows than the limit, apart from those that were lost or could not be settled.
"""

import re
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, NoReturn, Protocol

import attrs
import trio

from actors import LinkGaveUp, Runtime, Subscription, open_runtime
from actors.events import Event, Recorded
from actors.subscription import AnySubscription
from links.errors import LinkBroken
from links.sql import SqlQueue
from settlement import Ack, Delivery, Drop, Ledger, Outcome, Policy, Retry, RetryAfter
from settlement.groups import leaves
from settlement.ledger import Ended, Took
from tests.faults.oracle import Rules, is_interrupted
from tests.faults.schedule import seeded_rng

__all__ = ["LeasedScenario", "LeasedWorld", "RuntimeState", "Scenario", "TableWorld", "play"]

LONGEST = 120.0
"""Seconds after which the runtimes under faults are considered hung."""

UNRELEASED = re.compile(r"could not release (\d+) row")
"""Matches the warning of a link that closes with rows still leased."""


@attrs.frozen(kw_only=True)
class Scenario:
    """The parameters common to all queue table scenarios."""

    messages: int
    grouped: bool
    marks: bool
    concurrency: int
    limit: int | None
    policy: Policy
    runtimes: int
    """The number of concurrent runtimes, which act like separate processes."""
    faults: tuple[tuple[float, str], ...]
    early: bool = False
    """Whether fault times and `end_at` count from start-up instead of from the first delivery."""
    stubborn: bool
    """Whether handlers return an outcome despite being cancelled."""
    end: str
    end_at: float
    grace: float
    close_timeout: float = 1.0

    @property
    def most(self) -> int:
        """How many deliveries one runtime may have unsettled."""
        return self.limit or self.concurrency

    @property
    def longest(self) -> float:
        """The longest time that a handler sleeps, in seconds."""
        return 0.3


class FaultInjector(Protocol):
    """The faults of a dialect."""

    happened: list[str]

    def clear(self) -> None:
        """Discard the pending faults."""
        ...


@attrs.define(eq=False)
class RuntimeState:
    """The counters of one runtime. `finishing` marks the final runtime, which acks every message."""

    finishing: bool
    cancelled: bool = False
    observed: Ledger = attrs.field(factory=Ledger)
    running: int = 0
    acks: int = 0
    drops: int = 0


class TableWorld:
    """A database, its faults and the ledgers of the runtimes that consumed from it."""

    def __init__(self, scenario: Scenario, seed: int, faults: FaultInjector) -> None:
        self.scenario: Any = scenario
        self.faults: Any = faults
        self.log_lines: Sequence[str] = ()
        """The log messages of all concurrent worlds."""
        self.rng = seeded_rng(seed)
        self.group = "orders" if scenario.grouped else None
        self.begun = trio.Event()
        """Set at the first delivery."""
        self.bodies = [b"%d" % number for number in range(scenario.messages)]
        self.ledgers: list[tuple[Ledger, Ledger]] = []
        self.received: Counter[tuple[int, int]] = Counter()
        """Received deliveries, by the row id and attempt of their claim."""
        self.violations: list[str] = []
        """Violations seen by handlers and observers."""
        self.locks: list[tuple[int | None, float, float]] = []
        """Other clients' locks: the parity of the ids or None for the table, and the Unix times of start and end."""
        self.severed = 0
        self.closed = False
        """Whether the dead-letter destination was closed at any time."""
        queued = ["1=1", *["processed_at IS NULL"] * scenario.marks, *["grp <> 'dead'"] * scenario.grouped]
        self.queued = f"SELECT payload FROM jobs WHERE {' AND '.join(queued)}"  # noqa: S608 -- no external input

    # --- dialect hooks

    def run(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a statement as another client and return its rows."""
        raise NotImplementedError

    def queue(self) -> SqlQueue[bytes]:
        """Return the queue on a new broker."""
        raise NotImplementedError

    def fault(self, name: str, seconds: float) -> None:
        """Inject a fault. This runs in a thread, to act like another process."""
        raise NotImplementedError

    def reopen(self) -> None:
        """Reopen the dead-letter destination."""
        raise NotImplementedError

    def verify_claims(self, total: Counter[str]) -> None:
        """Check the claims against `total`, the sum of all ledgers."""
        raise NotImplementedError

    # --- runtimes

    def subscription(self, state: RuntimeState) -> AnySubscription:
        """Create a subscription whose link the `sever_link` fault can break."""
        queue = self.queue()
        attach = queue.attach

        @asynccontextmanager
        async def patched_attach(*arguments: Any, **options: Any) -> AsyncGenerator[Any]:
            async with attach(*arguments, **options) as link:
                link.until_broken = partial(self.until_severed, link.until_broken)  # type: ignore[method-assign]
                yield link

        queue.attach = patched_attach  # type: ignore[method-assign]
        return self.subscribe(queue, state)

    def subscribe(self, queue: SqlQueue[bytes], state: RuntimeState) -> AnySubscription:
        """Create the subscription for a runtime."""
        scenario = self.scenario
        handler = partial(self.handle, state)
        return Subscription(queue, handler, name="jobs", policy=scenario.policy, concurrency=scenario.concurrency)

    async def until_severed(self, until_broken: Callable[[], Awaitable[NoReturn]]) -> NoReturn:
        before = self.severed
        while True:
            with trio.move_on_after(0.01):
                await until_broken()
            if self.severed > before:
                raise LinkBroken("severed by the test")

    async def run_runtime(self, *, finishing: bool = False) -> None:
        """Run a runtime on a new broker until `end_at`, or until the queue is empty if `finishing` is true."""
        scenario, close_timeout = self.scenario, self.scenario.close_timeout
        state = RuntimeState(finishing)
        runtime: Runtime | None = None
        with trio.CancelScope() as scope:
            try:
                async with open_runtime(
                    self.subscription(state),
                    grace=scenario.grace,
                    close_timeout=close_timeout,
                    observers=[partial(self.on_event, state)],
                ) as runtime:
                    if finishing:
                        await self.until_done()
                    else:
                        await self.until_begun()
                        await trio.sleep(scenario.end_at)
                    state.cancelled = scenario.end == "cancel" and not finishing
                    if state.cancelled:
                        scope.cancel()
                        await trio.sleep_forever()
            except (LinkGaveUp, BaseExceptionGroup) as error:
                rest = [each for each in leaves(error) if not isinstance(each, LinkGaveUp | trio.Cancelled)]
                if finishing or rest or not isinstance(error, LinkGaveUp | ExceptionGroup):
                    raise
            finally:
                if runtime is not None:
                    self.ledgers.append((runtime.ledger("jobs"), state.observed))
        assert state.running == 0, "a handler is still running"
        assert state.observed.acked <= state.acks, f"{state.observed.acked} acked, handlers returned {state.acks}"
        assert state.observed.dropped <= state.drops, (
            f"{state.observed.dropped} dropped, handlers returned {state.drops}"
        )

    async def until_done(self) -> None:
        while await trio.to_thread.run_sync(self.run, self.queued):
            await trio.sleep(0.05)

    @property
    def refused_dead_letters(self) -> int:
        """How many rows have failed to become dead letters. They may have stopped counting towards the limit."""
        refusal = re.compile(
            r"\((?:move to|record the failure|mark as dead).*?\) of delivery (\S+) .* will be sent again"
        )
        return len({found[1] for line in [*self.log_lines] if (found := refusal.search(line))})

    def on_event(self, state: RuntimeState, event: Event) -> None:
        if not isinstance(event, Recorded):
            return
        ledger = state.observed
        ledger.enter(event.entry)
        if isinstance(event.entry, Took):
            self.begun.set()
            self.received.update((int(each.id), each.attempt + 1) for each in event.deliveries)
            ended = [ledger.acked, ledger.retried, ledger.delayed, ledger.dropped, ledger.dead_lettered]
            ended += [ledger.superseded, ledger.released, ledger.unsettled, ledger.unknown]
            held = ledger.received - sum(ended)
            if held > self.scenario.most + self.refused_dead_letters:
                self.violations.append(f"{held} in flight, the limit is {self.scenario.most}")
        elif isinstance(event.entry, Ended):
            self.ended(event.entry, event.deliveries)

    def ended(self, entry: Ended, deliveries: Iterable[Delivery[Any]]) -> None:
        """Called when deliveries get their final status."""

    async def handle(self, state: RuntimeState, delivery: Delivery[bytes]) -> Outcome | None:
        state.running += 1
        if state.running > self.scenario.concurrency or delivery.body not in self.bodies:
            self.violations.append(f"{state.running} handlers at once, {delivery}")
        try:
            outcome = Ack() if state.finishing else await self.answer()
        finally:
            state.running -= 1
        self.count_outcome(state, outcome)
        return outcome

    @staticmethod
    def count_outcome(state: RuntimeState, outcome: Outcome | None) -> None:
        """Count the handler's outcome, unless the handler was cancelled."""
        if not is_interrupted(Rules()):
            state.acks += isinstance(outcome, Ack | None)
            state.drops += isinstance(outcome, Drop)

    async def answer(self) -> Outcome | None:
        pause = self.rng.choice([0.0, 0.0, 0.01, 0.05, self.scenario.longest])
        try:
            await trio.sleep(pause)
        except trio.Cancelled:  # noqa: ASYNC103 -- deliberate
            if not self.scenario.stubborn:
                raise
        if self.rng.random() < 0.1:
            raise ValueError("failed")
        return self.outcome()  # noqa: ASYNC104

    def outcome(self) -> Outcome | None:
        delay = self.rng.choice([0.0, 0.01, 0.1])
        return self.rng.choice([Ack(), Ack(), None, Retry(), RetryAfter(delay), Drop()])

    async def until_begun(self) -> None:
        if not self.scenario.early:
            with trio.move_on_after(5.0):
                await self.begun.wait()

    # --- faults

    async def inject_faults(self) -> None:
        await self.until_begun()
        began = trio.current_time()
        for at, name in self.scenario.faults:
            await trio.sleep_until(began + at)
            await trio.to_thread.run_sync(self.fault, name, self.rng.uniform(0.01, 0.25))

    def clear_faults(self) -> None:
        self.faults.clear()
        self.reopen()

    # --- verification

    def count(self, what: str) -> Counter[bytes]:
        """Count the audit entries of one kind by payload."""
        return Counter(payload for (payload,) in self.run(f"SELECT payload FROM audit WHERE what = '{what}'"))  # noqa: S608

    def gone(self, queued: Counter[bytes]) -> Counter[bytes]:  # noqa: ARG002 -- used by overrides
        """Count how often each message left the queue."""
        return self.count("gone")

    def dead_lettered(self, dead: Counter[bytes]) -> Counter[bytes]:  # noqa: ARG002 -- used by overrides
        """Count how often each message was dead-lettered."""
        return self.count("buried")

    def taken(self) -> Counter[bytes]:
        """Count the messages that other clients finished."""
        return Counter()

    def verify(self, *, done: bool) -> None:
        """Compare the ledgers with the database."""
        assert not self.violations, "; ".join(self.violations)
        queued = Counter(payload for (payload,) in self.run(self.queued))
        dead_rows = "jobs WHERE grp = 'dead'" if self.scenario.grouped else "dead"
        dead = Counter(payload for (payload,) in self.run(f"SELECT payload FROM {dead_rows}"))  # noqa: S608
        gone = self.gone(queued)
        assert self.dead_lettered(dead) == dead
        for body in self.bodies:
            assert queued[body] + gone[body] == 1, f"{body!r}: {queued[body]} queued, {gone[body]} removed"
            assert dead[body] <= gone[body], f"{body!r} is both dead-lettered and queued"
        if done:
            assert not queued, "the final runtime did not empty the queue"
        total = Counter[str]()
        for ledger, observed in self.ledgers:
            assert ledger.balanced, f"{ledger.deliveries}; {ledger.copies}"
            assert (ledger.in_flight, ledger.owed) == (0, 0)
            assert ledger == observed, "the ledger does not match the events"
            total.update({field.alias: getattr(ledger, field.name) for field in attrs.fields(Ledger)})
        finished = gone.total() - dead.total() - self.taken().total()
        recorded = total["acked"] + total["dropped"]
        assert recorded <= finished <= recorded + total["unknown"], f"{recorded} recorded, {finished} finished, {total}"
        recorded = total["dead_lettered"]
        assert recorded <= dead.total() <= recorded + total["unknown"], (
            f"{recorded} recorded, {dead.total()} dead, {total}"
        )
        self.verify_claims(total)

    def verify_received(self, claimed: Counter[tuple[int, int]], excused: Counter[tuple[int, int]], spare: int) -> None:
        """Check that all but `spare` claims were delivered, released or excused."""
        back = Counter(self.run("SELECT id, attempt FROM audit WHERE what = 'restored'"))
        more = self.received - claimed
        assert not more, f"delivered but not claimed (id, attempt): {more}"
        missing = claimed - self.received - excused - back
        assert missing.total() <= spare, f"claimed but not delivered (id, attempt): {missing}"


@attrs.frozen(kw_only=True)
class LeasedScenario(Scenario):
    """A scenario for leases."""

    lease: float

    @property
    def longest(self) -> float:
        return 0.7 * self.lease


class LeasedWorld(TableWorld):
    """A world whose rows are leased and can be stolen. A trigger logs each claim."""

    def __init__(self, scenario: LeasedScenario, seed: int, faults: FaultInjector) -> None:
        super().__init__(scenario, seed, faults)
        self.stolen: Counter[tuple[int, int]] = Counter()
        """Claims that another client stole."""
        self.finished_by_others: Counter[bytes] = Counter()
        """Messages that another client finished."""

    def taken(self) -> Counter[bytes]:
        return self.finished_by_others

    def was_locked(self, key: int, start: float, end: float) -> bool:
        """Return whether another client held a lock on a row at some time between `start` and `end`."""
        return any(parity in (None, key % 2) and since <= end and start <= until for parity, since, until in self.locks)

    @property
    def unreleased(self) -> int:
        """The number of rows that links logged as not released."""
        return sum(int(found[1]) for line in self.log_lines if (found := UNRELEASED.search(line)))

    def verify_leases_delivered(self, claims: Sequence[tuple[Any, ...]], broken: set[int]) -> None:
        """Check that each claimed row was delivered, unless a fault explains why not.

        `claims` lists (id, attempt, connection, time) in order. `broken` holds the connections that failed.
        """
        excused = self.stolen + Counter((key, attempt) for key, attempt, who, _ in claims if who in broken)
        since = {(key, attempt): at for key, attempt, _, at in claims}
        for key, attempt, _, at in claims:
            if at >= since.get((key, attempt - 1), at) + self.scenario.lease:  # the lease expired before delivery
                excused[key, attempt - 1] += 1
        for key, attempt, _, at in {claim[0]: claim for claim in claims}.values():
            # A blocked release is repeated after pauses that double, but only until the lease expires.
            excused[key, attempt] += self.was_locked(key, at + self.scenario.lease / 2, at + self.scenario.lease)
        try:
            self.verify_received(Counter((key, attempt) for key, attempt, _, _ in claims), excused, self.unreleased)
        except AssertionError as error:  # The timing differs from run to run, so a seed seldom reproduces this.
            error.add_note(f"claims: {claims}\nbroken: {broken}\nlocks: {self.locks}\nlog: {self.log_lines}")
            raise


async def play(worlds: Mapping[int, TableWorld], reproduce: str, within: float) -> None:
    """Run the worlds concurrently, since they mostly wait. A failure includes the command that reproduces it."""
    async with trio.open_nursery() as nursery:
        for seed, world in worlds.items():
            nursery.start_soon(_play, world, reproduce.format(seed=seed), within)


async def _play(world: TableWorld, reproduce: str, within: float) -> None:
    try:
        with trio.fail_after(LONGEST):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.inject_faults)
                for _ in range(world.scenario.runtimes):
                    nursery.start_soon(world.run_runtime)
        world.clear_faults()
        world.verify(done=False)
        with trio.fail_after(within):
            await world.run_runtime(finishing=True)
        world.verify(done=True)
    except Exception as error:
        error.add_note(f"{world.scenario}\ninjected: {world.faults.happened}\nreproduce with: {reproduce}")
        raise
