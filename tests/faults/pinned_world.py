"""Handler tracking shared by the claim strategies that lock a row while it is processed.

Handlers may write to a `notes` table through `links.sql.transaction`. Half of the queue tables have no triggers,
because the library then settles differently. Those are verified by their contents alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

import attrs

import links.sql
from actors import BatchSubscription, Subscription
from actors.subscription import AnySubscription
from links.sql import SqlQueue
from settlement import Ack, Delivery, Outcome
from settlement.ledger import Ended, FinalStatus
from tests.faults.oracle import Rules, is_cut
from tests.faults.table_world import Happened, Life, Scenario, TableWorld

__all__ = ["PinnedScenario", "PinnedWorld", "Work"]


@attrs.frozen(kw_only=True)
class PinnedScenario(Scenario):
    """A scenario for row locks or advisory locks."""

    size: int
    """The batch size, or 1 for single deliveries."""
    lanes: int
    """The number of distinct advisory lock keys."""
    writes: bool
    quiet: bool

    @property
    def most(self) -> int:
        return self.limit or self.concurrency * self.size


@attrs.define(eq=False)
class Work:
    """One delivery that was passed to a handler.

    `holder` identifies the owner of the lock. `call` is the number of the handler's note, or 0 if it wrote none.
    `aborted` is true if a failed statement ended the handler transaction.
    """

    delivery: Delivery[bytes]
    life: Life = attrs.field(repr=False)
    holder: Any
    key: int
    call: int = 0
    spoiled: bool = False
    line: FinalStatus | None = None


class PinnedWorld(TableWorld):
    """A world whose rows are locked. If `keyed` is true, they are locked by key (id modulo `lanes`)."""

    keyed = True

    def __init__(self, scenario: PinnedScenario, seed: int, faults: Happened) -> None:
        super().__init__(scenario, seed, faults)
        self.works: dict[int, Work] = {}
        """Keyed by `id(delivery)`."""
        self.working: set[Work] = set()
        self.batches: list[list[Work]] = []
        """The batches whose handler returned without being cancelled."""
        self.calls = 0

    # --- dialect hooks

    def holder_of(self, delivery: Delivery[bytes]) -> Any:
        """Return the owner of the delivery's lock, which is the same for a whole batch."""
        raise NotImplementedError

    def is_excused(self, work: Work) -> bool:
        """Return whether the claim may have ended without the handler knowing yet."""
        raise NotImplementedError

    async def note(self, connection: Any, work: Work) -> None:
        """Write a note in the handler transaction, and occasionally run a statement that fails."""
        raise NotImplementedError

    # --- handlers

    def subscribed(self, queue: SqlQueue[bytes], life: Life) -> AnySubscription:
        scenario = self.scenario
        how: dict[str, Any] = {"name": "jobs", "policy": scenario.policy, "concurrency": scenario.concurrency}
        if scenario.size == 1:
            return Subscription(queue, partial(self.handle_one, life), **how)
        return BatchSubscription(queue, partial(self.handle_batch, life), size=scenario.size, **how)

    def begin(self, life: Life, deliveries: Sequence[Delivery[bytes]]) -> list[Work]:
        """Record that a handler has started on these deliveries."""
        life.running += 1
        if life.running > self.scenario.concurrency:
            self.wrong.append(f"{life.running} handlers at once")
        began: list[Work] = []
        for delivery in deliveries:
            work = Work(delivery, life, self.holder_of(delivery), int(delivery.id) % self.scenario.lanes)
            for other in self.working:
                same = other.key == work.key if self.keyed else other.delivery.id == delivery.id
                if same and not self.is_excused(other):
                    self.wrong.append(
                        f"row {delivery.id} ({work.holder}) overlaps with row {other.delivery.id} ({other.holder})"
                    )
            began.append(work)
            self.works[id(delivery)] = work
            self.working.add(work)
        if len({work.holder for work in began}) > 1:
            self.wrong.append(f"a batch of several claims: {began}")
        return began

    def end(self, life: Life, works: Iterable[Work]) -> None:
        """Record that a handler has finished."""
        life.running -= 1
        self.working.difference_update(works)

    async def handle_one(self, life: Life, delivery: Delivery[bytes]) -> Outcome | None:
        works = self.begin(life, [delivery])
        try:
            if self.scenario.writes and not life.patient and self.rng.random() < 0.7:
                await self.write(works[0])
            outcome = Ack() if life.patient else await self.answer()
        finally:
            self.end(life, works)
        self.answered(life, outcome)
        return outcome

    async def handle_batch(
        self, life: Life, deliveries: list[Delivery[bytes]]
    ) -> Outcome | Sequence[Outcome | None] | None:
        if len(deliveries) > self.scenario.size:
            self.wrong.append(f"a batch of {len(deliveries)}")
        works = self.begin(life, deliveries)
        try:
            first = Ack() if life.patient else await self.answer()
        finally:
            self.end(life, works)
        each = [first, *[first if life.patient else self.outcome() for _ in deliveries[1:]]]
        for outcome in each:
            self.answered(life, outcome)
        if not is_cut(Rules()):
            self.batches.append(works)
        return each

    async def write(self, work: Work) -> None:
        """Write a note in the transaction that settles the delivery."""
        async with links.sql.transaction(work.delivery) as connection:
            self.calls += 1
            work.call = self.calls
            await self.note(connection, work)

    def ended(self, entry: Ended, deliveries: Iterable[Delivery[Any]]) -> None:
        for delivery in deliveries:
            if (work := self.works.get(id(delivery))) is not None:
                if work.line is not None:
                    self.wrong.append(f"{work} got a second final status, {entry.line}")
                work.line = entry.line

    # --- verification

    def gone(self, here: Counter[bytes]) -> Counter[bytes]:
        return Counter(self.bodies) - here if self.scenario.quiet else super().gone(here)

    def buried(self, dead: Counter[bytes]) -> Counter[bytes]:
        return dead if self.scenario.quiet else super().buried(dead)

    def judge_works(self) -> None:
        """Check that each delivery has a final status, and that its note was committed only with an ack."""
        assert not self.working
        notes = Counter(call for call, *_ in self.run("SELECT * FROM notes"))
        for work in self.works.values():
            assert work.line is not None, f"{work} has no final status"
            found = notes.pop(work.call, 0) if work.call else 0
            least, most = (
                int(work.line is FinalStatus.ACKED),
                int(work.line in (FinalStatus.ACKED, FinalStatus.UNKNOWN)),
            )
            if work.call:
                assert least <= found <= most, f"{found} notes of {work}"
        assert not notes, f"notes without a delivery: {notes}"
