"""Handler tracking shared by the claim strategies that lock a row while it is processed.

Handlers may write to a `notes` table through `links.sql.transaction`. Half of the queue tables have no triggers,
because the library then settles differently. Those are verified by their contents alone.
"""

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
from tests.faults.oracle import Rules, is_interrupted
from tests.faults.table_world import FaultInjector, RuntimeState, Scenario, TableWorld

__all__ = ["LockScenario", "LockWorld", "WorkItem"]


@attrs.frozen(kw_only=True)
class LockScenario(Scenario):
    """A scenario for row locks or advisory locks."""

    size: int
    """The batch size, or 1 for single deliveries."""
    lanes: int
    """The number of distinct advisory lock keys."""
    writes: bool
    no_triggers: bool

    @property
    def most(self) -> int:
        return self.limit or self.concurrency * self.size


@attrs.define(eq=False)
class WorkItem:
    """One delivery that was passed to a handler.

    `holder` identifies the owner of the lock. `call` is the number of the handler's note, or 0 if it wrote none.
    `aborted` is true if a failed statement ended the handler transaction. `acked_writes` is true if the handler wrote
    a note and then acknowledged the delivery. `batch` has the items of the same call. `earlier` is the item of the same
    delivery in a batch that has failed.
    """

    delivery: Delivery[bytes]
    state: RuntimeState = attrs.field(repr=False)
    holder: Any
    key: int
    call: int = 0
    aborted: bool = False
    acked_writes: bool = False
    status: FinalStatus | None = None
    batch: Sequence[WorkItem] = attrs.field(default=(), repr=False)
    earlier: WorkItem | None = attrs.field(default=None, repr=False)


class LockWorld(TableWorld):
    """A world whose rows are locked. If `keyed` is true, they are locked by key (id modulo `lanes`)."""

    keyed = True

    def __init__(self, scenario: LockScenario, seed: int, faults: FaultInjector) -> None:
        super().__init__(scenario, seed, faults)
        self.items: dict[int, WorkItem] = {}
        """Keyed by `id(delivery)`."""
        self.working: set[WorkItem] = set()
        self.batches: list[list[WorkItem]] = []
        """The batches whose handler returned without being cancelled."""
        self.calls = 0

    # --- dialect hooks

    def holder_of(self, delivery: Delivery[bytes]) -> Any:
        """Return the owner of the delivery's lock, which is the same for a whole batch."""
        raise NotImplementedError

    def is_excused(self, item: WorkItem) -> bool:
        """Return whether the claim may have ended without the handler knowing yet."""
        raise NotImplementedError

    async def note(self, connection: Any, item: WorkItem) -> None:
        """Write a note in the handler transaction, and occasionally run a statement that fails."""
        raise NotImplementedError

    def may_be_unlocked(self, item: WorkItem) -> bool:
        """Return whether the claim may have ended, or a commit for another of its rows may have unlocked this one.

        The rows of a failed batch are handled alone, but share a transaction. So each commit unlocks the others for a
        moment. If another worker or the probe locks one just then, it is not locked again for the rest of its call.
        """
        mates = [] if self.keyed or item.earlier is None else item.earlier.batch
        latest = [self.items[id(each.delivery)] for each in mates]
        return self.is_excused(item) or any(each.earlier is not None and each not in self.working for each in latest)

    # --- handlers

    def subscribe(self, queue: SqlQueue[bytes], state: RuntimeState) -> AnySubscription:
        scenario = self.scenario
        how: dict[str, Any] = {"name": "jobs", "policy": scenario.policy, "concurrency": scenario.concurrency}
        if scenario.size == 1:
            return Subscription(queue, partial(self.handle_one, state), **how)
        return BatchSubscription(queue, partial(self.handle_batch, state), size=scenario.size, **how)

    def begin(self, state: RuntimeState, deliveries: Sequence[Delivery[bytes]]) -> list[WorkItem]:
        """Record that a handler has started on these deliveries."""
        state.running += 1
        if state.running > self.scenario.concurrency:
            self.violations.append(f"{state.running} handlers at once")
        began: list[WorkItem] = []
        for delivery in deliveries:
            item = WorkItem(delivery, state, self.holder_of(delivery), int(delivery.id) % self.scenario.lanes)
            item.batch, item.earlier = began, self.items.get(id(delivery))
            for other in self.working:
                same = other.key == item.key if self.keyed else other.delivery.id == delivery.id
                if same and not self.may_be_unlocked(other):
                    self.violations.append(
                        f"row {delivery.id} ({item.holder}) overlaps with row {other.delivery.id} ({other.holder})"
                    )
            began.append(item)
            self.items[id(delivery)] = item
            self.working.add(item)
        if len({item.holder for item in began}) > 1:
            self.violations.append(f"a batch of several claims: {began}")
        return began

    def end(self, state: RuntimeState, items: Iterable[WorkItem]) -> None:
        """Record that a handler has finished."""
        state.running -= 1
        self.working.difference_update(items)

    async def handle_one(self, state: RuntimeState, delivery: Delivery[bytes]) -> Outcome | None:
        items = self.begin(state, [delivery])
        try:
            if self.scenario.writes and not state.finishing and self.rng.random() < 0.7:
                await self.write(items[0])
            outcome = Ack() if state.finishing else await self.answer()
        finally:
            self.end(state, items)
        items[0].acked_writes = bool(items[0].call) and isinstance(outcome, Ack | None)
        self.count_outcome(state, outcome)
        return outcome

    async def handle_batch(
        self, state: RuntimeState, deliveries: list[Delivery[bytes]]
    ) -> Outcome | Sequence[Outcome | None] | None:
        if len(deliveries) > self.scenario.size:
            self.violations.append(f"a batch of {len(deliveries)}")
        items = self.begin(state, deliveries)
        try:
            first = Ack() if state.finishing else await self.answer()
        finally:
            self.end(state, items)
        each = [first, *[first if state.finishing else self.outcome() for _ in deliveries[1:]]]
        for outcome in each:
            self.count_outcome(state, outcome)
        if not is_interrupted(Rules()):
            self.batches.append(items)
        return each

    async def write(self, item: WorkItem) -> None:
        """Write a note in the transaction that settles the delivery."""
        async with links.sql.transaction(item.delivery) as connection:
            self.calls += 1
            item.call = self.calls
            await self.note(connection, item)

    def ended(self, entry: Ended, deliveries: Iterable[Delivery[Any]]) -> None:
        for delivery in deliveries:
            if (item := self.items.get(id(delivery))) is not None:
                if item.status is not None:
                    self.violations.append(f"{item} got a second final status, {entry.line}")
                item.status = entry.line

    # --- verification

    def gone(self, queued: Counter[bytes]) -> Counter[bytes]:
        return Counter(self.bodies) - queued if self.scenario.no_triggers else super().gone(queued)

    def dead_lettered(self, dead: Counter[bytes]) -> Counter[bytes]:
        return dead if self.scenario.no_triggers else super().dead_lettered(dead)

    def verify_work_items(self) -> None:
        """Check that each delivery has a final status, and that its note was committed only with an ack."""
        assert not self.working
        notes = Counter(call for call, *_ in self.run("SELECT * FROM notes"))
        for item in self.items.values():
            assert item.status is not None, f"{item} has no final status"
            found = notes.pop(item.call, 0) if item.call else 0
            least, most = (
                int(item.status is FinalStatus.ACKED),
                int(item.status in (FinalStatus.ACKED, FinalStatus.UNKNOWN)),
            )
            if item.call:
                assert least <= found <= most, f"{found} notes of {item}"
        assert not notes, f"notes without a delivery: {notes}"
