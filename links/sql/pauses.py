"""The table through which an operator pauses a job in every worker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from datetime import datetime
from functools import cached_property, partial
from typing import Any, Final, TypeVar

import trio

from links.abc import Broker
from links.errors import LinkBroken
from links.job import Job
from links.runtime import call_under_trio, check_not_replaced, using
from links.sql.admin.pause_store import PauseStore
from links.sql.database import Database
from links.sql.model.session import Session
from links.sql.model.timing import TIMING
from links.sql.sqlalchemy_tables import DIALECTS, declare
from links.sql.table import dialect_module, script, split_name
from links.sql.writing.inbox_ids import text_problem

T = TypeVar("T")

_CLOSE_TIMEOUT: Final = 5.0
"""The seconds allowed for closing a broker that was opened only for one call of `Pauses`."""


class Pauses:
    """A table of the jobs that are paused in every worker. Get one from `SqlBroker.pauses`, and pass it to `App`.

    The async methods work under trio and under asyncio, whether the broker is open or not. They raise `LinkRefused` if
    the table is missing or a privilege is, and another `LinkError` if the database is unavailable or stays locked. It
    is always safe to call them again.

    Attributes:
        broker: The broker of the table's database.
        name: The table's name.
    """

    def __init__(self, database: Database, name: str, reached: Callable[[], Database]) -> None:
        split_name(name)  # to raise its errors now
        self.broker: Broker = database.broker
        self.name = name
        self._database = database
        self._reached = reached
        """Returns the database that a call reaches, which is a test's if that has replaced the broker."""

    @cached_property
    def _store(self) -> PauseStore:
        return PauseStore(self._database.known_dialect().catalog, self.name)

    def __repr__(self) -> str:
        return f"<Pauses in {self.name!r} on {self.broker.name}>"

    async def pause(self, job: Job[Any] | str) -> bool:
        """Pause a job until `resume`. Within five seconds, workers start no more handlers for it.

        Args:
            job: The job, or the exact name of a job or subscription. Nothing checks that an app has that name.

        Returns:
            True, or False if it was paused already.

        Cancellation:
            The job may or may not have been paused.
        """
        name = _name_of(job)
        return await self._call(lambda store, session: store.add(name, session), f"cannot pause {name!r}")

    async def resume(self, job: Job[Any] | str) -> bool:
        """Undo `pause`. A worker that has called `Runtime.pause` itself stays paused.

        Args:
            job: The job, or the exact name of a job or subscription.

        Returns:
            True, or False if it was not paused.

        Cancellation:
            The job may or may not have been resumed.
        """
        name = _name_of(job)
        return await self._call(lambda store, session: store.remove(name, session), f"cannot resume {name!r}")

    async def paused(self) -> dict[str, datetime | None]:
        """List the paused jobs.

        Returns:
            When each was paused, by name. The time is None only if another program has stored an invalid one.

        Cancellation:
            Has no effect.
        """
        return await self._call(PauseStore.read, "cannot read the pauses", idempotent=True)

    async def _call(
        self, function: Callable[[PauseStore, Session], Awaitable[T]], doing: str, *, idempotent: bool = False
    ) -> T:
        """Run a function on the table of pauses, from either event loop. The broker is opened if necessary."""
        database = self._reached()
        broker = database.broker
        check_not_replaced(broker)
        store = self._store if database is self._database else PauseStore(database.known_dialect().catalog, self.name)

        async def call() -> T:
            # The database's own limit for a locked table must pass first, because its error says more.
            with _within(2 * TIMING.statement, f"{doing}: {broker.name} did not respond"):
                connecting = _within(TIMING.statement, f"{doing}: {broker.name} did not reconnect")
                async with using(broker, _CLOSE_TIMEOUT, connecting):
                    return await database.call(partial(function, store), doing, idempotent=idempotent, table=self.name)

        return await call_under_trio(broker, call)

    def ddl(self, dialect: str) -> str:
        """Generate the SQL that creates the table, unless it exists.

        Args:
            dialect: `"sqlite"`, `"postgresql"`, `"mysql"` or `"mariadb"`.

        Returns:
            One commented statement, which ends in a semicolon.

        Raises:
            ValueError: The dialect is unknown.
        """
        return script(dialect_module(dialect, "ddl").DDL.pauses(self.name))

    def to_sqlalchemy(self, metadata: Any) -> Any:
        """Add the table of `ddl` to a `sqlalchemy.MetaData`, as `Table.to_sqlalchemy` does.

        Args:
            metadata: The metadata that Alembic compares with the database.

        Returns:
            The table, as a `sqlalchemy.Table`.

        Raises:
            TypeError: `metadata` is not a `sqlalchemy.MetaData`.
            ValueError: The metadata has another definition of the table.
        """
        layouts = {each: [dialect_module(each, "ddl").DDL.pauses_layout(self.name)] for each in DIALECTS}
        return declare(metadata, layouts)


def _name_of(job: object) -> str:
    if isinstance(job, Job):
        return job.name
    if not isinstance(job, str):
        raise TypeError(f"expected a Job or its name, not a {type(job).__name__}; nothing was paused or resumed")
    if not job or text_problem(job):
        raise ValueError("a name must be text of 1 to 255 characters, without NUL; nothing was paused or resumed")
    return job


@contextmanager
def _within(seconds: float, failure: str) -> Generator[None, None, None]:
    """Limit the time of a block, and raise a `LinkBroken` that starts with `failure` if it runs out."""
    with trio.move_on_after(seconds) as scope:
        yield
    if scope.cancelled_caught:
        raise LinkBroken(f"{failure} within {seconds:g} s; check the database, and try again")
