"""A row lock that ends early is taken again only if no other consumer has handled the row in between."""

from __future__ import annotations

from types import NoneType

import pytest
import trio

from links.abc import Received
from links.errors import (
    LeaseLost,
    NotApplied,
)
from settlement import FinalStatus
from settlement.sql import PutBack
from tests.support.sql_variants import (
    Backend,
    backends,
    linked,
    receive,
    settle,
)
from tests.support.sqlite_fixtures import until


async def queue_a_rival(backend: Backend, nursery: trio.Nursery, change: str) -> None:
    """Start a transaction that runs `change` as soon as the claim's transaction ends.

    It waits for a table lock, so it always runs before the link can lock the row again.
    """
    lock, waiting = backend.choose(
        postgres=("LOCK TABLE jobs IN EXCLUSIVE MODE", "SELECT 1 FROM pg_locks WHERE NOT granted"),
        mysql=(
            "LOCK TABLES jobs WRITE",
            "SELECT 1 FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND STATE LIKE 'Waiting for table%'",
        ),
    )

    def rival() -> None:
        with backend.other_transaction() as execute:
            execute(lock)
            execute(change)

    nursery.start_soon(trio.to_thread.run_sync, rival)
    await until(lambda: backend.run(waiting))


rivals = pytest.mark.parametrize(
    ("change", "kept"),
    [("UPDATE jobs SET attempt = 5", False), ("UPDATE jobs SET lane = 'edited'", True)],
    ids=["retried", "edited"],
)


@backends("row lock")
@rivals
async def test_relocking_the_rest_of_a_batch_compares_the_attempt(backend: Backend, change: str, kept: bool) -> None:
    backend.add(b"a", b"b")
    losses: list[tuple[bytes, FinalStatus]] = []

    def lost(received: Received[bytes], status: FinalStatus) -> None:
        losses.append((received.delivery.body, status))

    async with trio.open_nursery() as nursery, linked(backend.queue(), lost=lost, limit=2, size=2) as link:
        first, second = await receive(link, 2)
        link.stop()
        await queue_a_rival(backend, nursery, change)
        assert await settle(link, [first]) == [None]
        (verdict,) = await settle(link, [second])
    assert losses == ([] if kept else [(b"b", FinalStatus.UNSETTLED)])
    assert type(verdict) is (NoneType if kept else LeaseLost)
    assert [row["attempt"] for row in backend.rows()] == ([] if kept else [5])


@backends("row lock")
@rivals
async def test_relocking_after_a_failed_settlement_compares_the_attempt(
    backend: Backend, change: str, kept: bool
) -> None:
    backend.run("ALTER TABLE jobs ADD CHECK (attempt <> 2)")
    backend.add(b"a")
    async with trio.open_nursery() as nursery, linked(backend.queue()) as link:
        received = await receive(link)
        link.stop()
        await queue_a_rival(backend, nursery, change)
        (verdict,) = await settle(link, received, PutBack(count=True))
    assert type(verdict) is (NotApplied if kept else LeaseLost)
    assert backend.row()["attempt"] == (1 if kept else 5)
