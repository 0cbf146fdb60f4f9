"""Random faults on PostgreSQL with row locks and advisory locks. See held_world.py for the invariants."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

import attrs
import psycopg
import pytest

from settlement import Delivery
from settlement.sql import ClaimStrategy
from tests.faults.each_fault import each_of
from tests.faults.held_world import FORMS, HeldScenario, HeldWorld, draw
from tests.faults.pinned_world import Work
from tests.faults.postgres_faults import AUDIT, COMMITS, OURS, PINNED, QUIET
from tests.faults.postgres_world import PostgresWorld, run_worlds
from tests.faults.schedule import covering_seeds, seeded_rng

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

AGAIN = "SETTLEMENT_SEED={seed} tests/run --only postgres -- tests/faults/test_postgres_locks.py"
AT_ONCE = 5  # ten can time out on a busy two-core machine
LOCKS = """FROM pg_locks l JOIN pg_database d ON d.oid = l.database
    WHERE datname = current_database() AND locktype = 'advisory' AND granted"""
OPEN = f"""SELECT pid {LOCKS} UNION ALL SELECT pid FROM pg_stat_activity WHERE datname = current_database()
    AND application_name LIKE '{OURS}%' AND state LIKE 'idle in transaction%'"""  # noqa: S608 -- no external input
WEATHER = {
    quiet: (
        *("lock", "lock", "lock_table", "sever_link", "close_dead", *["refuse_commit"] * (not quiet)),
        *("terminate", "terminate", "terminate_all", "terminate_waiting", *PINNED, *PINNED),
    )
    for quiet in (False, True)
}


class World(PostgresWorld, HeldWorld):
    """A database whose rows are held by connections."""

    leased = False

    def __init__(self, url: str, scenario: HeldScenario, seed: int) -> None:
        super().__init__(url, scenario, seed)
        self.tables.run("UPDATE jobs SET lane = mod(id, %s)::text", scenario.lanes)
        if not scenario.quiet:
            self.tables.run(COMMITS)  # after the UPDATE, which is only setup
            self.tables.run("TRUNCATE audit, claims")
        self.refused = False
        """Whether the `refuse_commit` fault was injected."""

    def audit(self) -> str:
        return QUIET if self.scenario.quiet else AUDIT

    def claim(self) -> ClaimStrategy:
        return FORMS[self.scenario.form]

    # --- handlers

    def holder_of(self, delivery: Delivery[bytes]) -> int | None:
        """Return the backend pid."""
        claimed: Any = delivery._handle  # pyright: ignore[reportPrivateUsage] -- no public accessor
        connection = claimed.slot.pin._connection
        return None if connection is None or connection.closed else connection.info.backend_pid

    def is_excused(self, work: Work) -> bool:
        """A failed statement releases a row lock, even if the handler catches the error."""
        return (work.spoiled and not self.keyed) or work.holder in self.faults.broken

    async def note(self, connection: Any, work: Work) -> None:
        await connection.execute("INSERT INTO notes VALUES (%s, %s)", [work.call, int(work.delivery.id)])
        if self.rng.random() < 0.1:
            work.spoiled = True
            with contextlib.suppress(psycopg.errors.DivisionByZero):
                await connection.execute("SELECT 1 / 0")

    # --- faults

    def fault(self, name: str, seconds: float) -> None:
        if name == "refuse_commit":
            self.refused = True
            self.tables.run("SELECT setval('refusals', -2)")
        else:
            super().fault(name, seconds)

    def calm_down(self) -> None:
        super().calm_down()
        if not self.scenario.quiet:
            self.tables.run("SELECT setval('refusals', 1)")

    # --- server queries

    def free_rows(self, works: list[Work]) -> list[Work]:
        with psycopg.connect(self.tables.url) as stranger:
            found = stranger.execute(
                "SELECT id FROM jobs WHERE id = ANY(%s) FOR UPDATE SKIP LOCKED",
                [[int(work.delivery.id) for work in works]],
            ).fetchall()
            stranger.rollback()
        free = {key for (key,) in found}
        return [work for work in works if int(work.delivery.id) in free]

    def free_keys(self, works: list[Work]) -> list[Work]:
        """Return the items whose connection holds fewer keys than it has rows being processed."""
        locks = dict(self.run(f"SELECT pid, count(*) {LOCKS} GROUP BY pid"))
        rows = Counter(work.holder for work in works)
        return [work for work in works if locks.get(work.holder, 0) < rows[work.holder]]

    def held(self) -> Sequence[Any]:
        return self.run(OPEN)

    def alone(self) -> Sequence[Any]:
        return self.run(
            "SELECT call, n.id FROM notes n WHERE NOT EXISTS "
            "(SELECT FROM audit a WHERE a.what = 'gone' AND a.id = n.id AND a.tx = n.tx)"
        )

    def claims(self) -> Sequence[tuple[Any, ...]]:
        last = "(SELECT l.tx FROM claims l WHERE l.pid = c.pid ORDER BY n DESC LIMIT 1)"
        return self.run(f"SELECT id, attempt, pid, tx = {last} FROM claims c ORDER BY n")  # noqa: S608

    def settlements(self) -> Sequence[tuple[Any, ...]]:
        return self.run(
            "SELECT id, attempt, tx FROM audit WHERE what = 'gone' UNION SELECT id, attempt - 1, tx FROM claims"
        )


@pytest.mark.parametrize("form", ["row_lock", "advisory"])
def test_each_fault_happens(form: str, postgres: str) -> None:
    """Covers tables with and without triggers."""
    drawn = attrs.evolve(draw(seeded_rng(0), form, WEATHER), messages=40, size=1)
    scenarios = {int(quiet): attrs.evolve(drawn, quiet=quiet) for quiet in (False, True)}
    run_worlds(World, scenarios, postgres, AGAIN, each_of(PINNED))


@pytest.mark.parametrize(
    ("form", "seeds"),
    [
        pytest.param(form, seeds, id=f"{form}-{seeds[0]}")
        for form in ("row_lock", "advisory")
        for seeds in covering_seeds(partial(draw, form=form, weather=WEATHER), long=150, at_once=AT_ONCE)
    ],
)
def test_weather(form: str, seeds: Sequence[int], postgres: str) -> None:
    run_worlds(World, {seed: draw(seeded_rng(seed), form, WEATHER) for seed in seeds}, postgres, AGAIN)
