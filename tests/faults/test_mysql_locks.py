"""Random faults on MySQL and MariaDB with row locks and advisory locks. See held_world.py for the invariants.

A trigger cannot identify its transaction here, so the audit uses the connection id instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import attrs
import pymysql
import pytest

from links.errors import TransactionUsageError
from settlement import Delivery
from settlement.sql import ClaimStrategy
from tests.faults.each_fault import each_of
from tests.faults.held_world import FORMS, HeldWorld, draw
from tests.faults.mysql_faults import PINNED, QUIET
from tests.faults.mysql_world import MysqlWorld, run_worlds
from tests.faults.pinned_world import Work
from tests.faults.schedule import covering_seeds, seeded_rng
from tests.servers.mysql import Kind
from tests.support.mysql_fixtures import Mysqls

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

AGAIN = "SETTLEMENT_SEED={seed} tests/run --only mysql -- tests/faults/test_mysql_locks.py"
AT_ONCE = 5
WEATHER = dict.fromkeys(
    (False, True),
    (
        *("lock", "lock", "lock_table", "sever_link", "close_dead"),
        *("kill", "kill", "kill_all", "kill_waiting", *PINNED, *PINNED),
    ),
)
SPOILS = ("INSERT INTO notes VALUES ('no number', 0, 0)", "SELECT * FROM nowhere", "COMMIT")
"""Statements that fail without changing anything."""


class World(MysqlWorld, HeldWorld):
    """A database whose rows are held by connections."""

    leased = False
    asker: Any
    """The cursor that the probe uses."""
    writing: set[Work]
    """Items whose handler is inside `links.sql.transaction` or was cancelled there."""

    def prepare(self) -> None:
        self.writing = set()
        self.run(f"UPDATE jobs SET lane = id % {self.scenario.lanes}")  # noqa: S608 -- no external input

    def audit(self, shape: Mapping[str, bool]) -> list[str]:
        return QUIET if self.scenario.quiet else super().audit(shape)

    def claim(self) -> ClaimStrategy:
        return FORMS[self.scenario.form]

    # --- handlers

    def holder_of(self, delivery: Delivery[bytes]) -> int | None:
        """Return the connection id."""
        claimed: Any = delivery._handle  # pyright: ignore[reportPrivateUsage] -- no public accessor
        connection = claimed.slot.pin._connection
        return None if connection is None or connection.closed else connection.session.server.number

    def is_excused(self, work: Work) -> bool:
        """A failed statement keeps the claim, but a cancelled one ends it before the handler returns."""
        cancelled = work in self.writing and self.holder_of(work.delivery) != work.holder
        return cancelled or work.holder is None or work.holder in self.faults.broken

    async def write(self, work: Work) -> None:
        self.writing.add(work)
        await super().write(work)
        self.writing.remove(work)

    async def note(self, connection: Any, work: Work) -> None:
        note = [work.call, int(work.delivery.id)]
        await connection.execute("INSERT INTO notes VALUES (%s, %s, CONNECTION_ID())", note)
        if self.rng.random() < 0.1:
            with contextlib.suppress(pymysql.DataError, pymysql.ProgrammingError, TransactionUsageError):
                await connection.execute(self.rng.choice(SPOILS))

    # --- server queries

    async def storm(self) -> None:
        """Keep one connection open for the probe, since connecting is slow."""
        with self.stranger() as self.asker:
            await super().storm()

    def free_rows(self, works: list[Work]) -> list[Work]:
        ids = [int(work.delivery.id) for work in works] or [0]
        try:
            self.asker.execute("SELECT id FROM jobs WHERE id IN %s FOR UPDATE SKIP LOCKED", [ids])
        except pymysql.OperationalError:  # timed out on a table lock
            return []
        free = {key for (key,) in self.asker.fetchall()}
        return [work for work in works if int(work.delivery.id) in free]

    def keys(self, lanes: Sequence[int]) -> str:
        """Return a query for the holder of each key. The lock names are spelled out independently of the library."""
        asked = ", ".join(f"IS_USED_LOCK('{self.database}.order-{lane}')" for lane in lanes)
        return f"SELECT {asked or 1}"

    def free_keys(self, works: list[Work]) -> list[Work]:
        self.asker.execute(self.keys([work.key for work in works]))
        held = zip(works, self.asker.fetchone(), strict=False)
        return [work for work, holder in held if holder != work.holder]

    def held(self) -> Sequence[Any]:
        (holders,) = self.run(self.keys(range(self.scenario.lanes)))
        found: list[Any] = [each for each in holders if each is not None]
        with self.stranger() as cursor:  # INNODB_TRX is stale when it is queried often
            try:
                cursor.execute("LOCK TABLES jobs WRITE")
            except pymysql.OperationalError as error:
                found.append(error)
        return found

    def alone(self) -> Sequence[Any]:
        same = "a.what = 'gone' AND a.id = n.id AND a.pid = n.pid"
        return self.run(
            f"SELECT number, n.id FROM notes n WHERE NOT EXISTS (SELECT 1 FROM audit a WHERE {same})"  # noqa: S608
        )

    def claims(self) -> Sequence[tuple[Any, ...]]:
        """A claim runs one statement per row, so the last claim covers up to `size` audit entries."""
        after = "SELECT COUNT(*) FROM audit l WHERE l.what = 'claimed' AND l.pid = c.pid AND l.n > c.n"
        last = f"({after}) < {self.scenario.size}"
        return self.run(f"SELECT id, attempt, pid, {last} FROM audit c WHERE what = 'claimed' AND pid ORDER BY n")  # noqa: S608

    def settlements(self) -> Sequence[tuple[Any, ...]]:
        return self.run(
            "SELECT id, attempt, pid FROM audit WHERE what = 'gone' "
            "UNION SELECT id, attempt - 1, pid FROM audit WHERE what = 'claimed'"
        )


@pytest.mark.parametrize("form", ["row_lock", "advisory"])
@pytest.mark.parametrize("kind", ["mariadb", "mysql"])
def test_each_fault_happens(kind: Kind, form: str, mysqls: Mysqls) -> None:
    """Covers tables with and without triggers."""
    drawn = attrs.evolve(draw(seeded_rng(0), form, WEATHER), messages=40, size=1)
    scenarios = {int(quiet): attrs.evolve(drawn, quiet=quiet) for quiet in (False, True)}
    run_worlds(World, scenarios, mysqls.url(kind), AGAIN, each_of(PINNED))


@pytest.mark.parametrize(
    ("form", "seeds"),
    [
        pytest.param(form, seeds, id=f"{form}-{seeds[0]}")
        for form in ("row_lock", "advisory")
        for seeds in covering_seeds(partial(draw, form=form, weather=WEATHER), long=150, at_once=AT_ONCE)
    ],
)
@pytest.mark.parametrize("kind", ["mariadb", "mysql"])
def test_weather(kind: Kind, form: str, seeds: Sequence[int], mysqls: Mysqls) -> None:
    run_worlds(World, {seed: draw(seeded_rng(seed), form, WEATHER) for seed in seeds}, mysqls.url(kind), AGAIN)
