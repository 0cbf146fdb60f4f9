"""Random weather on the forms of PostgreSQL that hold a connection: row locks and advisory locks, rows and batches.

As tests/faults/test_postgres.py, of which the judge and most of the weather are the same. The server ends
connections amid a claim, before a COMMIT and behind it; a COMMIT is refused; handlers write by `links.sql.transaction`.
Half of the tables have no trigger at all, since a settlement is another one then; they are judged by what is in them.
What is true here beyond what the judge says: tests/faults/held_world.py. What a transaction did is told by its id.
"""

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
AT_ONCE = 5  # with ten a loaded machine of two cores took longer than a world may
LOCKS = """FROM pg_locks l JOIN pg_database d ON d.oid = l.database
    WHERE datname = current_database() AND locktype = 'advisory' AND granted"""
OPEN = f"""SELECT pid {LOCKS} UNION ALL SELECT pid FROM pg_stat_activity WHERE datname = current_database()
    AND application_name LIKE '{OURS}%' AND state LIKE 'idle in transaction%'"""  # noqa: S608 -- the test's own words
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
            self.tables.run(COMMITS)  # behind the UPDATE, which is no work of anybody
            self.tables.run("TRUNCATE audit, claims")
        self.refused = False
        """A COMMIT was."""

    def audit(self) -> str:
        """As of a world."""
        return QUIET if self.scenario.quiet else AUDIT

    def claim(self) -> ClaimStrategy:
        """As of a world."""
        return FORMS[self.scenario.form]

    # --- handlers

    def holder_of(self, delivery: Delivery[bytes]) -> int | None:
        """As of a world: its backend's process."""
        claimed: Any = delivery._handle  # pyright: ignore[reportPrivateUsage] -- the transport's own
        connection = claimed.slot.pin._connection
        return None if connection is None or connection.closed else connection.info.backend_pid

    def is_excused(self, work: Work) -> bool:
        """As of a world: under a row lock a failed statement has ended the row's lock, whatever the handler does."""
        return (work.spoiled and not self.keyed) or work.holder in self.faults.broken

    async def note(self, connection: Any, work: Work) -> None:
        """As of a world."""
        await connection.execute("INSERT INTO notes VALUES (%s, %s)", [work.call, int(work.delivery.id)])
        if self.rng.random() < 0.1:
            work.spoiled = True
            with contextlib.suppress(psycopg.errors.DivisionByZero):
                await connection.execute("SELECT 1 / 0")

    # --- weather

    def fault(self, name: str, seconds: float) -> None:
        """As of a world."""
        if name == "refuse_commit":
            self.refused = True
            self.tables.run("SELECT setval('refusals', -2)")
        else:
            super().fault(name, seconds)

    def calm_down(self) -> None:
        """As of a world."""
        super().calm_down()
        if not self.scenario.quiet:
            self.tables.run("SELECT setval('refusals', 1)")

    # --- the server is asked

    def free_rows(self, works: list[Work]) -> list[Work]:
        """As of a world."""
        with psycopg.connect(self.tables.url) as stranger:
            found = stranger.execute(
                "SELECT id FROM jobs WHERE id = ANY(%s) FOR UPDATE SKIP LOCKED",
                [[int(work.delivery.id) for work in works]],
            ).fetchall()
            stranger.rollback()
        free = {key for (key,) in found}
        return [work for work in works if int(work.delivery.id) in free]

    def free_keys(self, works: list[Work]) -> list[Work]:
        """As of a world: those whose connections hold less keys than they have rows in work."""
        locks = dict(self.run(f"SELECT pid, count(*) {LOCKS} GROUP BY pid"))
        rows = Counter(work.holder for work in works)
        return [work for work in works if locks.get(work.holder, 0) < rows[work.holder]]

    def held(self) -> Sequence[Any]:
        """As of a world."""
        return self.run(OPEN)

    def alone(self) -> Sequence[Any]:
        """As of a world."""
        return self.run(
            "SELECT call, n.id FROM notes n WHERE NOT EXISTS "
            "(SELECT FROM audit a WHERE a.what = 'gone' AND a.id = n.id AND a.tx = n.tx)"
        )

    def claims(self) -> Sequence[tuple[Any, ...]]:
        """As of a world."""
        last = "(SELECT l.tx FROM claims l WHERE l.pid = c.pid ORDER BY n DESC LIMIT 1)"
        return self.run(f"SELECT id, attempt, pid, tx = {last} FROM claims c ORDER BY n")  # noqa: S608

    def settlements(self) -> Sequence[tuple[Any, ...]]:
        """As of a world."""
        return self.run(
            "SELECT id, attempt, tx FROM audit WHERE what = 'gone' UNION SELECT id, attempt - 1, tx FROM claims"
        )


@pytest.mark.parametrize("form", ["row_lock", "advisory"])
def test_each_fault_happens(form: str, postgres: str) -> None:
    """Where there are triggers, and where there are none."""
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
    """Nothing is lost, done twice at once or said twice, whoever else is at the database; some seeds at a time."""
    run_worlds(World, {seed: draw(seeded_rng(seed), form, WEATHER) for seed in seeds}, postgres, AGAIN)
