"""Scenarios, probes and checks shared by test_postgres_locks.py and test_mysql_locks.py.

In addition to the invariants of all queue tables:

1. A row being processed is locked by the connection that claimed it, which a probe checks continuously. No two
   handlers have the same row (row locks) or the same key (advisory locks) at once. The exception is a row of a
   failed batch under row locks, once another row of that batch can be settled.
2. A handler's write is committed once if its delivery was acked, and not otherwise. If the status is unknown, the
   write is committed only together with the row's settlement.
3. With row locks, only a retried or delayed delivery uses an attempt, and a batch is settled atomically unless one of
   its settlements is refused. With advisory locks, each claim was delivered, was released or lost its connection.
4. An idle connection holds no lock and has no open transaction.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

import attrs
import trio

from settlement import Policy, Retry
from settlement.ledger import FinalStatus
from settlement.sql import AdvisoryLock, ClaimStrategy, RowLock
from tests.faults.lock_world import LockScenario, LockWorld, WorkItem
from tests.faults.table_world import FaultInjector

__all__ = ["STRATEGIES", "ServerLockScenario", "ServerLockWorld", "draw"]

STRATEGIES: Mapping[str, ClaimStrategy] = {"row_lock": RowLock(), "advisory": AdvisoryLock("order-{lane}")}
_SETTLED = (FinalStatus.ACKED, FinalStatus.RETRIED, FinalStatus.DELAYED, FinalStatus.DROPPED, FinalStatus.DEAD_LETTERED)


@attrs.frozen(kw_only=True)
class ServerLockScenario(LockScenario):
    """A scenario with the name of its claim strategy."""

    strategy: str


def draw(rng: Random, strategy: str, fault_choices: Mapping[bool, Sequence[str]]) -> ServerLockScenario:
    """Draw a scenario. `fault_choices` maps each value of `no_triggers` to the faults to draw from."""
    no_triggers = rng.random() < 0.5
    faults = fault_choices[no_triggers]
    # With a backoff, `verify_attempts` could not tell writes that failed to commit from a refused ack.
    limited = Policy(max_attempts=rng.choice([1, 1, 2, 3]), dead_letter="dead", on_error=Retry())
    size = rng.choice([1, 1, 2, 5])
    return ServerLockScenario(
        strategy=strategy,
        size=size,
        lanes=rng.choice([1, 3, 100]),
        writes=size == 1 and rng.random() < 0.7,
        no_triggers=no_triggers,
        messages=rng.randint(10, 60),
        grouped=rng.random() < 0.4,
        marks=rng.random() < 0.4,
        concurrency=rng.choice([1, 2, 5]),
        limit=rng.choice([None, None, 3, 8]),
        policy=rng.choice([limited, limited, Policy(on_error=Retry())]),
        runtimes=rng.choice([1, 1, 2]),
        faults=tuple(sorted((rng.uniform(0, 0.6), rng.choice(faults)) for _ in range(rng.randint(0, 10)))),
        early=rng.random() < 0.2,
        stubborn=rng.random() < 0.3,
        end=rng.choice(["drain", "cancel"]),
        end_at=rng.uniform(0, rng.choice([0.5, 2.0])),
        grace=rng.choice([0.0, 0.5]),
        close_timeout=rng.choice([1.0, 2.5]),
    )


class ServerLockWorld(LockWorld):
    """A database whose rows are held by connections."""

    def __init__(self, scenario: ServerLockScenario, seed: int, faults: FaultInjector) -> None:
        super().__init__(scenario, seed, faults)
        self.keyed = scenario.strategy == "advisory"

    # --- dialect hooks

    def free_rows(self, items: list[WorkItem]) -> list[WorkItem]:
        """Return the items whose rows another client can lock."""
        raise NotImplementedError

    def free_keys(self, items: list[WorkItem]) -> list[WorkItem]:
        """Return the items whose connections do not hold their keys."""
        raise NotImplementedError

    def held(self) -> Sequence[Any]:
        """Return the locks and open transactions of the library's connections."""
        raise NotImplementedError

    def orphaned_notes(self) -> Sequence[Any]:
        """Return the notes that were not committed by the transaction that finished their row."""
        raise NotImplementedError

    def claims(self) -> Sequence[tuple[int, int, int, Any]]:
        """Return the id, attempt and connection of each claimed row, and whether it was in that connection's last
        claim.
        """
        raise NotImplementedError

    def settlements(self) -> Sequence[tuple[int, int, Any]]:
        """Return the row id, attempt and transaction identifier of each settlement."""
        raise NotImplementedError

    # --- faults

    async def inject_faults(self) -> None:
        """Inject the faults while checking that the rows being processed stay locked."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.probe)
            await super().inject_faults()
            await trio.sleep(0.3)
            nursery.cancel_scope.cancel()

    async def probe(self) -> None:
        ask = self.free_keys if self.keyed else self.free_rows
        while True:
            items = list(self.working)
            for item in await trio.to_thread.run_sync(ask, items):
                if item in self.working and not self.may_be_unlocked(item):
                    self.violations.append(f"{item} is being processed without a lock (earlier: {item.earlier})")
            await trio.sleep(0.06)

    async def until_done(self) -> None:
        """Wait until the queue is empty, then check that idle connections hold nothing."""
        await super().until_done()
        with trio.move_on_after(5) as bound:
            while await trio.to_thread.run_sync(self.held):
                await trio.sleep(0.02)
        if bound.cancelled_caught:
            self.violations.append("idle connections hold locks or have open transactions")

    # --- verification

    def verify_claims(self, total: Counter[str]) -> None:
        self.verify_notes()
        if self.keyed and not self.scenario.no_triggers:
            self.verify_claims_delivered()
        elif not self.keyed:
            self.verify_batches()
            if self.scenario.marks or not self.scenario.no_triggers:
                self.verify_attempts(total)

    def verify_notes(self) -> None:
        """Check that a handler's write commits or rolls back with the settlement of its row."""
        self.verify_work_items()
        queued = {key for (key,) in self.run(self.queued.replace("payload", "id", 1))}
        early = [(call, key) for call, key, *_ in self.run("SELECT * FROM notes") if key in queued]
        assert not early, f"notes (call, id) whose row is still queued: {early}"
        if not self.scenario.no_triggers:
            orphaned_notes = self.orphaned_notes()
            assert not orphaned_notes, (
                f"notes (call, id) whose row was finished by another transaction: {orphaned_notes}"
            )

    def verify_attempts(self, total: Counter[str]) -> None:
        """Check that only retries use an attempt; a crash does not."""
        source = "jobs" if self.scenario.no_triggers else "audit WHERE what = 'gone'"
        left = "" if self.scenario.no_triggers else self.queued.replace("payload", "attempt") + " UNION ALL "
        dead_rows = (
            " UNION ALL SELECT attempt FROM dead" if self.scenario.no_triggers and not self.scenario.grouped else ""
        )
        ((spent,),) = self.run(
            f"SELECT COALESCE(sum(attempt - 1), 0) FROM ({left}SELECT attempt FROM {source}{dead_rows}) a"  # noqa: S608
        )
        # If the server refuses an ack, as in a deadlock, the handler's writes are rolled back. That is not the
        # message's fault, so it is delayed without using an attempt.
        refused_acks = sum(item.acked_writes and item.status is FinalStatus.DELAYED for item in self.items.values())
        recorded = total["retried"] + total["delayed"] - refused_acks
        assert recorded <= spent <= recorded + total["unknown"], f"{recorded} recorded, {spent} attempts used, {total}"

    def verify_batches(self) -> None:
        """Check that each batch was settled in one transaction."""
        by: dict[tuple[int, int], set[Any]] = defaultdict(set)
        if not self.scenario.no_triggers:
            for key, attempt, which in self.settlements():
                by[key, attempt].add(which)
        for batch in self.batches if not self.closed else ():
            settled = {item.status in _SETTLED for item in batch}
            assert len(settled) == 1, f"only part of the batch was settled: {batch}"
            if settled == {True} and not self.scenario.no_triggers:
                together = [by[int(item.delivery.id), item.delivery.attempt] for item in batch]
                assert set.intersection(*together), f"settled by several transactions: {together}, {batch}"

    def verify_claims_delivered(self) -> None:
        """Check that each claimed row was delivered, unless a fault explains why not."""
        claims = self.claims()
        excused = Counter((key, attempt) for key, attempt, pid, last in claims if pid in self.faults.broken or last)
        unreleased = sum("could not restore the attempt count" in line for line in self.log_lines)
        claimed = Counter((key, attempt) for key, attempt, _, _ in claims)
        self.verify_received(claimed, excused, unreleased * self.scenario.size)
