"""What a database must provide so that its tables can be queues."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Collection
from typing import Any, ClassVar, TypeAlias

from links.sql.connections.connector import Connector
from links.sql.connections.mutexes import OutboxMutex
from links.sql.connections.runner import HandlerConnection, Runner
from links.sql.leases.store import LeaseStore
from links.sql.locks.advisory_locks import AdvisoryStore
from links.sql.locks.row_locks import RowLockStore
from links.sql.model.statements import QueueSpec
from links.sql.schemas.catalog import Catalog
from links.sql.writing.inserter import Inserter

Store: TypeAlias = LeaseStore[Any, Any] | RowLockStore[Any, Any] | AdvisoryStore[Any, Any]


class Dialect(Connector):
    """One database. The constructor parses its URL, and raises `ValueError` without showing any credentials."""

    isolation_levels: ClassVar[Collection[str]]
    """The levels that `RowLock` supports. Empty if there are no row locks."""
    polls_eagerly: ClassVar[bool] = False
    """Whether polling is the only way to learn of other processes' rows."""
    custom_locks: ClassVar[bool] = False
    custom_claim_needs_fetch: ClassVar[bool] = True

    catalog: Catalog[Any, Any]
    inserter: Inserter

    def configure(self, direct_url: str | None, *, listen_notify: bool | None) -> None:
        """Apply the broker's options. Raises `ValueError` if they are not supported."""
        if direct_url is not None or listen_notify:
            what = "direct_url must be None" if direct_url is not None else "listen_notify must be False"
            raise ValueError(
                f"{what} for {self.title}: only PostgreSQL supports this option; lower poll_interval to find new rows "
                "sooner"
            )

    def use_password(self, fetch: Callable[[], str]) -> None:
        """Log in with the result of a blocking function, which raises only `LinkRefused` or `ConnectionBroken`."""
        raise ValueError(f"password must be None for {self.title}")

    def create_database(self) -> None:
        """Create the database if it is a missing file. Blocks. Raises `LinkRefused`."""

    @abstractmethod
    def store(self, spec: QueueSpec) -> Store:
        """Return the primitives for a queue's claim strategy, with a `PreparedQueue` that has not been refreshed."""

    def handler_connection(self, runner: Runner) -> Any:
        return HandlerConnection(runner, self.inserter.driver)

    @abstractmethod
    def outbox_mutex(self, table: str) -> OutboxMutex:
        """Return the mutex of an outbox table. Its name is shared between versions."""

    def names_same_tables(self, other: Connector) -> bool:
        """Return whether each table name certainly means the same table on both dialects' connections."""
        return self.location == other.location

    @abstractmethod
    def is_same_database(self, other: Any) -> bool:
        """Check whether another instance of this class reaches the same database. Blocks; in doubt, returns False."""
