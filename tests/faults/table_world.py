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

from __future__ import annotations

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
from tests.faults.oracle import Rules, is_cut
from tests.faults.schedule import seeded_rng

__all__ = ["LeasedScenario", "LeasedWorld", "Life", "Scenario", "TableWorld", "play"]

LONGEST = 120.0
"""Seconds after which the runtimes under faults are considered hung."""

KEPT = re.compile(r"could not release (\d+) row")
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
    rivals: int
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


class Happened(Protocol):
    """The faults of a dialect."""

    happened: list[str]

    def clear(self) -> None:
        """Discard the pending faults."""
        ...


@attrs.define(eq=False)
class Life:
    """The counters of one runtime. `finishing` marks the final runtime, which acks every message."""

    patient: bool
    cut: bool = False
    folded: Ledger = attrs.field(factory=Ledger)
    running: int = 0
    acks: int = 0
    drops: int = 0


class TableWorld:
    """A database, its faults and the ledgers of the runtimes that consumed from it."""

    def __init__(self, scenario: Scenario, seed: int, faults: Happened) -> None:
        self.scenario: Any = scenario
        self.faults: Any = faults
        self.said: Sequence[str] = ()
        """The log messages of all concurrent worlds."""
        self.rng = seeded_rng(seed)
        self.group = "orders" if scenario.grouped else None
        self.begun = trio.Event()
        """Set at the first delivery."""
        self.bodies = [b"%d" % number for number in range(scenario.messages)]
        self.ledgers: list[tuple[Ledger, Ledger]] = []
        self.received: Counter[tuple[int, int]] = Counter()
        """Received deliveries, by the row id and attempt of their claim."""
        self.wrong: list[str] = []
        """Violations seen by handlers and observers."""
        self.severed = 0
        self.closed = False
        """Whether the dead-letter destination was closed at any time."""
        here = ["1=1", *["processed_at IS NULL"] * scenario.marks, *["grp <> 'dead'"] * scenario.grouped]
        self.here = f"SELECT payload FROM jobs WHERE {' AND '.join(here)}"  # noqa: S608 -- no external input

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

    def judge_claims(self, total: Counter[str]) -> None:
        """Check the claims against `total`, the sum of all ledgers."""
        raise NotImplementedError

    # --- runtimes

    def subscription(self, life: Life) -> AnySubscription:
        """Create a subscription whose link the `sever_link` fault can break."""
        queue = self.queue()
        attach = queue.attach

        @asynccontextmanager
        async def attaching(*arguments: Any, **options: Any) -> AsyncGenerator[Any, None]:
            async with attach(*arguments, **options) as link:
                link.until_broken = partial(self.until_severed, link.until_broken)  # type: ignore[method-assign]
                yield link

        queue.attach = attaching  # type: ignore[method-assign]
        return self.subscribed(queue, life)

    def subscribed(self, queue: SqlQueue[bytes], life: Life) -> AnySubscription:
        """Create the subscription for a runtime."""
        scenario = self.scenario
        handler = partial(self.handle, life)
        return Subscription(queue, handler, name="jobs", policy=scenario.policy, concurrency=scenario.concurrency)

    async def until_severed(self, until_broken: Callable[[], Awaitable[NoReturn]]) -> NoReturn:
        before = self.severed
        while True:
            with trio.move_on_after(0.01):
                await until_broken()
            if self.severed > before:
                raise LinkBroken("severed by the test")

    async def life(self, *, patient: bool = False) -> None:
        """Run a runtime on a new broker until `end_at`, or until the queue is empty if `finishing` is true."""
        scenario, close_timeout = self.scenario, self.scenario.close_timeout
        life = Life(patient)
        runtime: Runtime | None = None
        with trio.CancelScope() as scope:
            try:
                async with open_runtime(
                    self.subscription(life),
                    grace=scenario.grace,
                    close_timeout=close_timeout,
                    observers=[partial(self.hear, life)],
                ) as runtime:
                    if patient:
                        await self.until_done()
                    else:
                        await self.until_begun()
                        await trio.sleep(scenario.end_at)
                    life.cut = scenario.end == "cancel" and not patient
                    if life.cut:
                        scope.cancel()
                        await trio.sleep_forever()
            except (LinkGaveUp, BaseExceptionGroup) as error:
                rest = [each for each in leaves(error) if not isinstance(each, LinkGaveUp | trio.Cancelled)]
                if patient or rest or not isinstance(error, LinkGaveUp | ExceptionGroup):
                    raise
            finally:
                if runtime is not None:
                    self.ledgers.append((runtime.ledger("jobs"), life.folded))
        assert life.running == 0, "a handler is still running"
        assert life.folded.acked <= life.acks, f"{life.folded.acked} acked, handlers returned {life.acks}"
        assert life.folded.dropped <= life.drops, f"{life.folded.dropped} dropped, handlers returned {life.drops}"

    async def until_done(self) -> None:
        while await trio.to_thread.run_sync(self.run, self.here):
            await trio.sleep(0.05)

    def hear(self, life: Life, event: Event) -> None:
        if not isinstance(event, Recorded):
            return
        ledger = life.folded
        ledger.enter(event.entry)
        if isinstance(event.entry, Took):
            self.begun.set()
            self.received.update((int(each.id), each.attempt + 1) for each in event.deliveries)
            ended = [ledger.acked, ledger.retried, ledger.delayed, ledger.dropped, ledger.dead_lettered]
            ended += [ledger.superseded, ledger.unsettled, ledger.unknown]
            held = ledger.received - sum(ended)
            if held > self.scenario.most:
                self.wrong.append(f"{held} in flight, the limit is {self.scenario.most}")
        elif isinstance(event.entry, Ended):
            self.ended(event.entry, event.deliveries)

    def ended(self, entry: Ended, deliveries: Iterable[Delivery[Any]]) -> None:
        """Called when deliveries get their final status."""

    async def handle(self, life: Life, delivery: Delivery[bytes]) -> Outcome | None:
        life.running += 1
        if life.running > self.scenario.concurrency or delivery.body not in self.bodies:
            self.wrong.append(f"{life.running} handlers at once, {delivery}")
        try:
            outcome = Ack() if life.patient else await self.answer()
        finally:
            life.running -= 1
        self.answered(life, outcome)
        return outcome

    @staticmethod
    def answered(life: Life, outcome: Outcome | None) -> None:
        """Count the handler's outcome, unless the handler was cancelled."""
        if not is_cut(Rules()):
            life.acks += isinstance(outcome, Ack | None)
            life.drops += isinstance(outcome, Drop)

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

    async def storm(self) -> None:
        await self.until_begun()
        began = trio.current_time()
        for at, name in self.scenario.faults:
            await trio.sleep_until(began + at)
            await trio.to_thread.run_sync(self.fault, name, self.rng.uniform(0.01, 0.25))

    def calm_down(self) -> None:
        self.faults.clear()
        self.reopen()

    # --- verification

    def count(self, what: str) -> Counter[bytes]:
        """Count the audit entries of one kind by payload."""
        return Counter(payload for (payload,) in self.run(f"SELECT payload FROM audit WHERE what = '{what}'"))  # noqa: S608

    def gone(self, here: Counter[bytes]) -> Counter[bytes]:  # noqa: ARG002 -- used by overrides
        """Count how often each message left the queue."""
        return self.count("gone")

    def buried(self, dead: Counter[bytes]) -> Counter[bytes]:  # noqa: ARG002 -- used by overrides
        """Count how often each message was dead-lettered."""
        return self.count("buried")

    def taken(self) -> Counter[bytes]:
        """Count the messages that other clients finished."""
        return Counter()

    def judge(self, *, done: bool) -> None:
        """Compare the ledgers with the database."""
        assert not self.wrong, "; ".join(self.wrong)
        here = Counter(payload for (payload,) in self.run(self.here))
        buried_in = "jobs WHERE grp = 'dead'" if self.scenario.grouped else "dead"
        dead = Counter(payload for (payload,) in self.run(f"SELECT payload FROM {buried_in}"))  # noqa: S608
        gone = self.gone(here)
        assert self.buried(dead) == dead
        for body in self.bodies:
            assert here[body] + gone[body] == 1, f"{body!r}: {here[body]} queued, {gone[body]} removed"
            assert dead[body] <= gone[body], f"{body!r} is both dead-lettered and queued"
        if done:
            assert not here, "the final runtime did not empty the queue"
        total = Counter[str]()
        for ledger, folded in self.ledgers:
            assert ledger.balanced, f"{ledger.deliveries}; {ledger.copies}"
            assert (ledger.in_flight, ledger.owed) == (0, 0)
            assert ledger == folded, "the ledger does not match the events"
            total.update({field.alias: getattr(ledger, field.name) for field in attrs.fields(Ledger)})
        finished = gone.total() - dead.total() - self.taken().total()
        said = total["acked"] + total["dropped"]
        assert said <= finished <= said + total["unknown"], f"{said} recorded, {finished} finished, {total}"
        said = total["dead_lettered"]
        assert said <= dead.total() <= said + total["unknown"], f"{said} recorded, {dead.total()} dead, {total}"
        self.judge_claims(total)

    def judge_received(self, made: Counter[tuple[int, int]], excused: Counter[tuple[int, int]], spare: int) -> None:
        """Check that all but `spare` claims were delivered, released or excused."""
        back = Counter(self.run("SELECT id, attempt FROM audit WHERE what = 'restored'"))
        more = self.received - made
        assert not more, f"delivered but not claimed (id, attempt): {more}"
        missing = made - self.received - excused - back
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

    def __init__(self, scenario: LeasedScenario, seed: int, faults: Happened) -> None:
        super().__init__(scenario, seed, faults)
        self.stolen: Counter[tuple[int, int]] = Counter()
        """Claims that another client stole."""
        self.thief: Counter[bytes] = Counter()
        """Messages that another client finished."""

    def taken(self) -> Counter[bytes]:
        return self.thief

    @property
    def kept(self) -> int:
        """The number of rows that links logged as not released."""
        return sum(int(found[1]) for line in self.said if (found := KEPT.search(line)))

    def judge_made(self, claims: Sequence[tuple[Any, ...]], careless: set[int]) -> None:
        """Check that each claimed row was delivered, unless a fault explains why not.

        `claims` lists (id, attempt, connection, time) in order. `broken` holds the connections that failed.
        """
        excused = self.stolen + Counter((key, attempt) for key, attempt, who, _ in claims if who in careless)
        since = {(key, attempt): at for key, attempt, _, at in claims}
        for key, attempt, _, at in claims:
            if at >= since.get((key, attempt - 1), at) + self.scenario.lease:  # the lease expired before delivery
                excused[key, attempt - 1] += 1
        self.judge_received(Counter((key, attempt) for key, attempt, _, _ in claims), excused, self.kept)


async def play(worlds: Mapping[int, TableWorld], again: str, within: float) -> None:
    """Run the worlds concurrently, since they mostly wait. A failure includes the command that reproduces it."""
    async with trio.open_nursery() as nursery:
        for seed, world in worlds.items():
            nursery.start_soon(_play, world, again.format(seed=seed), within)


async def _play(world: TableWorld, again: str, within: float) -> None:
    try:
        with trio.fail_after(LONGEST):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(world.storm)
                for _ in range(world.scenario.rivals):
                    nursery.start_soon(world.life)
        world.calm_down()
        world.judge(done=False)
        with trio.fail_after(within):
            await world.life(patient=True)
        world.judge(done=True)
    except Exception as error:
        error.add_note(f"{world.scenario}\ninjected: {world.faults.happened}\nreproduce with: {again}")
        raise
