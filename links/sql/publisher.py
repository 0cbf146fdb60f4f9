"""Publish messages by inserting rows. A message is confirmed once its transaction has committed durably."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from links.abc import Publisher
from links.errors import ConnectionBroken, LinkBroken, OperationFailed, PublishNotAccepted
from links.sql.compatibility import accepts_broker
from links.sql.database import Database
from links.sql.jobs import Insert
from links.sql.letters import dated
from links.sql.patience import PATIENCE
from links.sql.table import Table
from settlement.aliases import keyword_aliases
from settlement.delivery import NO_HEADERS, OutgoingMessage, check_message
from settlement.outcomes import Duration

__all__ = ["SqlPublisher"]


class SqlPublisher(Publisher):
    """A publisher for one table, or one group in it. Get one from `SqlBroker.publisher`."""

    @accepts_broker
    def __init__(self, database: Database, table: Table[Any], group: str | None) -> None:
        self.broker, self.database = database.broker, database
        self.table, self.group = table, group
        self.name = group if group is not None else table.name

    def __repr__(self) -> str:
        return f"<SqlPublisher to {self.name!r} on {self.broker.name}>"

    async def publish(
        self,
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
    ) -> None:
        """Insert one message and wait for the commit.

        If the broker is reconnecting, the call waits for it. Use a cancel scope to limit the wait.

        Args:
            body: The message body. In row mode, a JSON object of column values.
            headers: The message's headers. Needs a `headers` column.
            key: The message's partition key. Needs a `partition_key` column.
            delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
                Needs a `retry_after` column.
            due: The earliest delivery time, as a timezone-aware `datetime`. A time in the past means immediately. Needs
                a `retry_after` column.

        Raises:
            ValueError: `delay` or `due` is invalid, or both are given.
            PublishNotAccepted: Nothing was written. See `send` for the causes.
            LinkBroken: The connection was lost. The row may or may not have been inserted.
            NotConnected: The broker is not open.

        Cancellation:
            An insert that has already started may still commit.
        """
        await self.send(dated(body, headers, key, delay, due))

    async def send(self, message: OutgoingMessage) -> None:
        """Insert an `OutgoingMessage`, wait for the commit, and wake this broker's consumer of the queue.

        Args:
            message: The message. In row mode, its body is a JSON object of column values.

        Raises:
            PublishNotAccepted: Nothing was written, because the message is invalid, the table has no column for its
                headers, key or delay, a constraint or trigger rejected the row, the disk is full, or a SQLite database
                stayed locked for 10 seconds.
            LinkBroken: The connection was lost. The row may or may not have been inserted.
            NotConnected: The broker is not open.

        Cancellation:
            An insert that has already started may still commit.
        """
        await self._insert([(None, message)])

    async def publish_once(
        self,
        id: Any,  # noqa: A002 -- the role's name
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
    ) -> bool:
        """Insert a message with a given id, unless a row with that id exists.

        Duplicates are detected only while the earlier row is in the table. Without a `processed_at` column, that row is
        deleted as soon as it is finished.

        Args:
            id: The value for the id column.
            body: The message body. In row mode, a JSON object of column values.
            headers: The message's headers.
            key: The message's partition key.
            delay: How long to postpone delivery. See `publish`.
            due: The earliest delivery time. See `publish`.

        Returns:
            True if the row was inserted, or False if the id was already in use.

        Raises:
            ValueError: `delay` or `due` is invalid, or both are given.
            PublishNotAccepted: Nothing was written. See `send` for the causes.
            LinkBroken: The connection was lost and the result is unknown. Call again with the same id.
            NotConnected: The broker is not open.

        Cancellation:
            An insert that has already started may still commit. Call again with the same id.
        """
        return await self._insert([(id, dated(body, headers, key, delay, due))], once=True) > 0

    @keyword_aliases(messages="letters")
    async def publish_many(self, messages: Sequence[OutgoingMessage | bytes]) -> None:
        """Insert several messages in one transaction.

        Args:
            messages: Message bodies, or `OutgoingMessage` objects. Set `deliver_after` on a message to delay it.

        Raises:
            PublishNotAccepted: Nothing was written. If one message was the cause, the error gives its position.
            LinkBroken: The connection was lost. Either all rows were inserted or none.
            NotConnected: The broker is not open.

        Cancellation:
            Either all rows are inserted or none.
        """
        if messages:
            await self._insert(
                [(None, each if isinstance(each, OutgoingMessage) else OutgoingMessage(each)) for each in messages]
            )

    async def _insert(self, messages: Sequence[tuple[Any, OutgoingMessage]], *, once: bool = False) -> int:
        for number, (_, message) in enumerate(messages, 1):
            try:
                check_message(message)
            except ValueError as mistake:
                which = f", message {number} of {len(messages)}" if len(messages) > 1 else ""
                raise PublishNotAccepted(f"{self.name!r}{which}: {mistake}") from None
        while True:
            await self.broker.until_up()
            job = Insert(self.table, self.group, messages, PATIENCE, once=once)
            job.then = lambda job=job: self._inserted(job)
            await self.database.life.publishing.carry_out(job)
            match job.error:
                case None:
                    return job.inserted
                case ConnectionBroken() if job.sent == 0:
                    continue  # it has not begun: the next life may carry it out
                case ConnectionBroken() as error:
                    raise LinkBroken(
                        f"{self.name!r}: {error}; the insert may or may not have been committed, so publishing again "
                        "can create a duplicate"
                    ) from error
                case PublishNotAccepted() as error if not job.which:
                    raise error
                case OperationFailed() as error:
                    raise PublishNotAccepted(f"{self.name!r}: {error}") from None
                case error:
                    raise PublishNotAccepted(f"{self.name!r}{job.which}: {error}") from error

    def _inserted(self, job: Insert) -> None:
        if job.error is None and job.inserted:
            self.database.published(self.table.name, self.group)
        elif isinstance(job.error, ConnectionBroken) and job.sent:  # it may be there
            self.database.wake(self.table.name, self.group)
