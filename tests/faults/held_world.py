"""What the weathers of row locks and advisory locks of a server have in common: draws, probes, and the judge.

Each dialect says how to ask its server (tests/faults/test_postgres_locks.py, test_weather_mysql_pinned.py). What is
true here beyond what the judge of all tables says:

1. A row in work is held by the connection that its handler was given it by, and by nobody else: asked of the server
   all the time. Under a row lock a row is in work once, under an advisory lock a key is.
2. What a handler wrote is there once where its delivery was acked, never where it was not, and where that is unknown it
   is there if the row has ended with it.
3. Under a row lock an attempt is spent by what was booked as retried or delayed, and by nothing else; a batch is
   settled as a whole, or none of it is, where no verb of its own was refused. Under an advisory lock each attempt was
   handed over, or given back, or its connection ended.
4. While there is nothing to do, no connection holds a lock or has a transaction.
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
"""How rows are claimed."""
_SETTLED = (FinalStatus.ACKED, FinalStatus.RETRIED, FinalStatus.DELAYED, FinalStatus.DROPPED, FinalStatus.DEAD_LETTERED)


@attrs.frozen(kw_only=True)
class HeldScenario(PinnedScenario):
    """One draw."""

    form: str


def draw(rng: Random, form: str, weather: Mapping[bool, Sequence[str]]) -> HeldScenario:
    """A scenario; `weather`: what may befall it, where it is quiet, and where it is not."""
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

    # --- what each dialect has of its own

    def free_rows(self, works: list[Work]) -> list[Work]:
        """Those that a stranger can lock."""
        raise NotImplementedError

    def free_keys(self, works: list[Work]) -> list[Work]:
        """Those whose connections do not hold their keys."""
        raise NotImplementedError

    def held(self) -> Sequence[Any]:
        """What connections of ours hold, or have open, where they have nothing to do."""
        raise NotImplementedError

    def alone(self) -> Sequence[Any]:
        """Notes whose row has ended otherwise than by their delivery's transaction."""
        raise NotImplementedError

    def claims(self) -> Sequence[tuple[int, int, int, Any]]:
        """Id, attempt and connection of each claim, and was it one of the last that this connection made?"""
        raise NotImplementedError

    def settlements(self) -> Sequence[tuple[int, int, Any]]:
        """Id and attempt of what a delivery became, and what tells the transaction that did it."""
        raise NotImplementedError

    # --- weather

    async def storm(self) -> None:
        """As of a world; all the time the server is asked whether what is in work is held."""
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
                    self.wrong.append(f"{work} is in work, and held by nobody")
            await trio.sleep(0.06)

    async def until_done(self) -> None:
        """As of a world; and nothing is held by connections that have nothing to do."""
        await super().until_done()
        with trio.move_on_after(5) as bound:
            while await trio.to_thread.run_sync(self.held):
                await trio.sleep(0.02)
        if bound.cancelled_caught:
            self.wrong.append("locks are held, or transactions open, and nothing is in work")

    # --- the end

    def judge_claims(self, total: Counter[str]) -> None:
        """As of a world."""
        self.judge_notes()
        if self.keyed and not self.scenario.quiet:
            self.judge_attempts_of_claims()
        elif not self.keyed:
            self.judge_batches()
            if self.scenario.marks or not self.scenario.quiet:
                self.judge_attempts(total)

    def judge_notes(self) -> None:
        """What was written stands or falls with the row, by one transaction."""
        self.judge_works()
        here = {key for (key,) in self.run(self.here.replace("payload", "id", 1))}
        early = [(call, key) for call, key, *_ in self.run("SELECT * FROM notes") if key in here]
        assert not early, f"notes (call, id) whose row is here: {early}"
        if not self.scenario.quiet:
            alone = self.alone()
            assert not alone, f"notes (call, id) whose row ended otherwise: {alone}"

    def judge_attempts(self, total: Counter[str]) -> None:
        """A crash spends none."""
        told = "jobs" if self.scenario.quiet else "audit WHERE what = 'gone'"
        left = "" if self.scenario.quiet else self.here.replace("payload", "attempt") + " UNION ALL "
        quiet_dead = " UNION ALL SELECT attempt FROM dead" if self.scenario.quiet and not self.scenario.grouped else ""
        ((spent,),) = self.run(
            f"SELECT COALESCE(sum(attempt - 1), 0) FROM ({left}SELECT attempt FROM {told}{quiet_dead}) a"  # noqa: S608
        )
        said = total["retried"] + total["delayed"]
        assert said <= spent <= said + total["unknown"], f"{said} booked, {spent} attempts spent, {total}"

    def judge_batches(self) -> None:
        """One transaction for what was answered together."""
        by: dict[tuple[int, int], set[Any]] = defaultdict(set)
        if not self.scenario.quiet:
            for key, attempt, which in self.settlements():
                by[key, attempt].add(which)
        for batch in self.batches if not self.closed else ():
            settled = {work.line in _SETTLED for work in batch}
            assert len(settled) == 1, f"a part was settled: {batch}"
            if settled == {True} and not self.scenario.quiet:
                together = [by[int(work.delivery.id), work.delivery.attempt] for work in batch]
                assert set.intersection(*together), f"settled by several transactions: {together}, {batch}"

    def judge_attempts_of_claims(self) -> None:
        """Each was handed over, or there is a reason."""
        claims = self.claims()
        excused = Counter((key, attempt) for key, attempt, pid, last in claims if pid in self.faults.broken or last)
        kept = sum("could not restore the attempt count" in line for line in self.said)
        made = Counter((key, attempt) for key, attempt, _, _ in claims)
        self.judge_received(made, excused, kept * self.scenario.size)
