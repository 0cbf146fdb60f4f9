"""Scenarios, probes and checks shared by test_postgres_locks.py and test_mysql_locks.py.

In addition to the invariants of all queue tables:

1. A row being processed is locked by the connection that claimed it, which a probe checks continuously. No two
   handlers have the same row (row locks) or the same key (advisory locks) at once.
2. A handler's write is committed once if its delivery was acked, and not otherwise. If the status is unknown, the
   write is committed only together with the row's settlement.
3. With row locks, only a retried or delayed delivery uses an attempt, and a batch is settled atomically unless one of
   its settlements is refused. With advisory locks, each claim was delivered, was released or lost its connection.
4. An idle connection holds no lock and has no open transaction.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from random import Random
from typing import Any

import attrs
import trio

from settlement import Policy, Retry
from settlement.ledger import FinalStatus
from settlement.sql import AdvisoryLock, ClaimStrategy, RowLock
from tests.faults.pinned_world import PinnedScenario, PinnedWorld, Work
from tests.faults.table_world import Happened

__all__ = ["FORMS", "HeldScenario", "HeldWorld", "draw"]

FORMS: Mapping[str, ClaimStrategy] = {"row_lock": RowLock(), "advisory": AdvisoryLock("order-{lane}")}
_SETTLED = (FinalStatus.ACKED, FinalStatus.RETRIED, FinalStatus.DELAYED, FinalStatus.DROPPED, FinalStatus.DEAD_LETTERED)


@attrs.frozen(kw_only=True)
class HeldScenario(PinnedScenario):
    """A scenario with the name of its claim strategy."""

    form: str


def draw(rng: Random, form: str, weather: Mapping[bool, Sequence[str]]) -> HeldScenario:
    """Draw a scenario. `fault_choices` maps each value of `no_triggers` to the faults to draw from."""
    quiet = rng.random() < 0.5
    faults = weather[quiet]
    capped = Policy(max_attempts=rng.choice([1, 1, 2, 3]), dead_letter="dead")
    size = rng.choice([1, 1, 2, 5])
    return HeldScenario(
        form=form,
        size=size,
        lanes=rng.choice([1, 3, 100]),
        writes=size == 1 and rng.random() < 0.7,
        quiet=quiet,
        messages=rng.randint(10, 60),
        grouped=rng.random() < 0.4,
        marks=rng.random() < 0.4,
        concurrency=rng.choice([1, 2, 5]),
        limit=rng.choice([None, None, 3, 8]),
        policy=rng.choice([capped, capped, Policy(on_error=Retry())]),
        rivals=rng.choice([1, 1, 2]),
        faults=tuple(sorted((rng.uniform(0, 0.6), rng.choice(faults)) for _ in range(rng.randint(0, 10)))),
        early=rng.random() < 0.2,
        stubborn=rng.random() < 0.3,
        end=rng.choice(["drain", "cancel"]),
        end_at=rng.uniform(0, rng.choice([0.5, 2.0])),
        grace=rng.choice([0.0, 0.5]),
        close_timeout=rng.choice([1.0, 2.5]),
    )


class HeldWorld(PinnedWorld):
    """A database whose rows are held by connections."""

    def __init__(self, scenario: HeldScenario, seed: int, faults: Happened) -> None:
        super().__init__(scenario, seed, faults)
        self.keyed = scenario.form == "advisory"

    # --- dialect hooks

    def free_rows(self, works: list[Work]) -> list[Work]:
        """Return the items whose rows another client can lock."""
        raise NotImplementedError

    def free_keys(self, works: list[Work]) -> list[Work]:
        """Return the items whose connections do not hold their keys."""
        raise NotImplementedError

    def held(self) -> Sequence[Any]:
        """Return the locks and open transactions of the library's connections."""
        raise NotImplementedError

    def alone(self) -> Sequence[Any]:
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

    async def storm(self) -> None:
        """Inject the faults while checking that the rows being processed stay locked."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.probe)
            await super().storm()
            await trio.sleep(0.3)
            nursery.cancel_scope.cancel()

    async def probe(self) -> None:
        ask = self.free_keys if self.keyed else self.free_rows
        while True:
            works = list(self.working)
            for work in await trio.to_thread.run_sync(ask, works):
                if work in self.working and not self.is_excused(work):
                    self.wrong.append(f"{work} is being processed without a lock")
            await trio.sleep(0.06)

    async def until_done(self) -> None:
        """Wait until the queue is empty, then check that idle connections hold nothing."""
        await super().until_done()
        with trio.move_on_after(5) as bound:
            while await trio.to_thread.run_sync(self.held):
                await trio.sleep(0.02)
        if bound.cancelled_caught:
            self.wrong.append("idle connections hold locks or have open transactions")

    # --- verification

    def judge_claims(self, total: Counter[str]) -> None:
        self.judge_notes()
        if self.keyed and not self.scenario.quiet:
            self.judge_attempts_of_claims()
        elif not self.keyed:
            self.judge_batches()
            if self.scenario.marks or not self.scenario.quiet:
                self.judge_attempts(total)

    def judge_notes(self) -> None:
        """Check that a handler's write commits or rolls back with the settlement of its row."""
        self.judge_works()
        here = {key for (key,) in self.run(self.here.replace("payload", "id", 1))}
        early = [(call, key) for call, key, *_ in self.run("SELECT * FROM notes") if key in here]
        assert not early, f"notes (call, id) whose row is still queued: {early}"
        if not self.scenario.quiet:
            alone = self.alone()
            assert not alone, f"notes (call, id) whose row was finished by another transaction: {alone}"

    def judge_attempts(self, total: Counter[str]) -> None:
        """Check that only retries use an attempt; a crash does not."""
        told = "jobs" if self.scenario.quiet else "audit WHERE what = 'gone'"
        left = "" if self.scenario.quiet else self.here.replace("payload", "attempt") + " UNION ALL "
        quiet_dead = " UNION ALL SELECT attempt FROM dead" if self.scenario.quiet and not self.scenario.grouped else ""
        ((spent,),) = self.run(
            f"SELECT COALESCE(sum(attempt - 1), 0) FROM ({left}SELECT attempt FROM {told}{quiet_dead}) a"  # noqa: S608
        )
        said = total["retried"] + total["delayed"]
        assert said <= spent <= said + total["unknown"], f"{said} recorded, {spent} attempts used, {total}"

    def judge_batches(self) -> None:
        """Check that each batch was settled in one transaction."""
        by: dict[tuple[int, int], set[Any]] = defaultdict(set)
        if not self.scenario.quiet:
            for key, attempt, which in self.settlements():
                by[key, attempt].add(which)
        for batch in self.batches if not self.closed else ():
            settled = {work.line in _SETTLED for work in batch}
            assert len(settled) == 1, f"only part of the batch was settled: {batch}"
            if settled == {True} and not self.scenario.quiet:
                together = [by[int(work.delivery.id), work.delivery.attempt] for work in batch]
                assert set.intersection(*together), f"settled by several transactions: {together}, {batch}"

    def judge_attempts_of_claims(self) -> None:
        """Check that each claimed row was delivered, unless a fault explains why not."""
        claims = self.claims()
        excused = Counter((key, attempt) for key, attempt, pid, last in claims if pid in self.faults.broken or last)
        kept = sum("could not restore the attempt count" in line for line in self.said)
        made = Counter((key, attempt) for key, attempt, _, _ in claims)
        self.judge_received(made, excused, kept * self.scenario.size)
