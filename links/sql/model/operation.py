"""A unit of work on a shared connection, and how it is scheduled."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Hashable, Sequence
from typing import Any, NamedTuple

from links.sql.model.session import Row, Session


class Lane(NamedTuple):
    """All that the scheduler knows about an operation.

    Attributes:
        table: The table that it uses.
        max_connections: It waits while its table uses this many connections.
        merge_keys: Waiting operations whose first keys are equal may be passed to `Operation.run_merged`. One that has
            failed there continues with its next key, or alone.
        sharing_key: If it can share a transaction with other operations, what identifies the rows that it may lock.
            Operations with equal keys get different transactions, because no lock would keep them apart in one.
        overlaps: Whether two such operations are worth an extra connection, so that the server works on one while the
            other's result is read.
        parallel: Whether it is worth another connection while other tables are being served.
        prompt: Whether an idle handler waits for it, which is worth an extra connection beside busy tables.
        may_only_read: Whether it may succeed although its table is locked against writes.
        row: The row whose lock it may have to wait for.
    """

    table: str | None = None
    max_connections: int = 1
    merge_keys: tuple[Hashable, ...] = ()
    sharing_key: Hashable = None
    overlaps: bool = False
    parallel: bool = False
    prompt: bool = False
    may_only_read: bool = False
    row: Row | None = None

    @property
    def merge_key(self) -> Hashable:
        """The key by which the operation can currently be merged with others, or None if it must run alone."""
        return self.merge_keys[0] if self.merge_keys else None


class Merged(NamedTuple):
    """The operations that a merged run has completed, and those that it has not tried. The others wrote nothing."""

    done: Collection[Operation] = ()
    untried: Collection[Operation] = ()


class Operation(ABC):
    """A unit of work for an `Executor`. It stores its results in its own attributes, and changes nothing else."""

    atomic = False
    """Whether the operation has certainly written nothing if it raises `StatementFailed`."""
    reads_only = False
    """Whether the operation only reads, and so needs no lock on a single-writer database."""
    monitored = True
    """Whether the usual short limit on a server's silence applies while the operation runs.

    False if the operation sends so much that the connection and the server can both look idle while it makes progress.
    """

    @abstractmethod
    async def run(self, session: Session) -> None:
        """Do the work that remains. Raises `SessionError` or `LinkError`; any other exception is a bug.

        Any statement can raise `Busy`, and then this is called again. So record what a commit has achieved before the
        next statement.
        """

    @property
    def has_progress(self) -> bool:
        """After `Busy`, whether the operation has results already, so that it can no longer be withdrawn."""
        return False

    async def run_merged(self, session: Session, operations: Sequence[Any]) -> Merged:
        """Do the work of several `operations` together. This operation is the first of them.

        Raises only `Disconnected`, or `Busy` if nothing was written.
        """
        raise NotImplementedError

    def reset(self) -> None:
        """Discard all progress, because it has been rolled back."""

    def resume(self) -> bool:
        """Note that the connection was lost during `run`, and return whether to continue on a new one."""
        return False
