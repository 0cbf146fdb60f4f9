"""A queue table, or one group of it, as a source of deliveries."""

from __future__ import annotations

import copy
from collections.abc import AsyncGenerator, Hashable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from types import MappingProxyType
from typing import Any, TypeVar, cast

import trio

from links.abc import Link, Lost, Publisher, SettlementMode, Source, in_background, log, log_fields
from links.errors import ConnectionBroken, LinkBroken, LinkRefused
from links.sql.compatibility import accepts_broker
from links.sql.custom import check_custom
from links.sql.database import Database
from links.sql.foreign_keys import moves_dead_letters, review
from links.sql.jobs import Form, LeaseForm, Look
from links.sql.lease_link import LeaseLink
from links.sql.patience import PATIENCE
from links.sql.pin import PinForm
from links.sql.pinned_link import PinnedLink
from links.sql.publisher import SqlPublisher
from links.sql.rows import RowReader
from links.sql.table import Table, check_table
from links.sql.wakes import Wakes
from settlement import sql
from settlement.delivery import Delivery
from settlement.outcomes import Duration, as_seconds
from settlement.plans import Plan
from settlement.policy import Ending, Policy, positive

__all__ = ["SqlQueue"]


R = TypeVar("R")


class SqlQueue(Source[R]):
    """A source that consumes a table, or one group in it.

    Get one from `SqlBroker.queue` and pass it to a subscription. The runtime calls its methods.
    """

    @accepts_broker
    def __init__(
        self,
        database: Database,
        table: Table[R],
        group: str | None,
        *,
        claim: sql.ClaimForm | None,
        limit: int | None,
        poll_interval: Duration,
        custom: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        check_table(table)
        table.check_group(group)
        self._form = form = database.dialect.form(claim, table)
        self.broker, self._database = database.broker, database
        self.table, self.group = table, group
        self.name = group if group is not None else table.name
        self.decodes = table.row is not None
        self.lease = form.duration if isinstance(form, sql.Lease) else None
        self.settles = SettlementMode.TOGETHER if self.lease is not None else SettlementMode.ALONE
        self._limit = None if limit is None else positive("limit", limit)
        if table.fifo and limit is not None:
            self._refuse_more("limit", limit)
        own = check_custom(custom, form, table)
        database.dialect.check_custom(own)
        self._poll_interval = as_seconds(poll_interval)
        self._wakes: Wakes | None = None
        self._stores = False
        """Do its rows hold the letters of another transport, whatever their bytes?"""
        self._facts = sql.Facts(
            queue=self.name,
            claim=form,
            has_attempt=table.attempt is not None,
            has_retry_after=table.retry_after is not None,
            has_group=table.group is not None,
            custom=own,
        )

    def __repr__(self) -> str:
        return f"<SqlQueue {self.name!r} on {self.broker.name}>"

    def limit(self, concurrency: int, size: int = 1) -> int:
        """Compute the maximum number of unsettled deliveries for a subscription.

        Args:
            concurrency: The number of handlers that can run at once.
            size: The batch size.

        Returns:
            The `limit` that was passed to `SqlBroker.queue`, or else `concurrency * size`.

        Raises:
            ValueError: The table is FIFO, and `concurrency` or `size` is greater than 1.
        """
        if self.table.fifo:
            self._refuse_more("concurrency", concurrency)
            self._refuse_more("size", size)
        return self._limit or concurrency * size

    def _refuse_more(self, what: str, count: int) -> None:
        if count > 1:
            raise ValueError(
                f"{what} must be 1, not {count}: table {self.table.name!r} is FIFO, so its group {self.group!r} is "
                "processed one row at a time; use several groups to process rows concurrently"
            )

    def decide(self, outcome: Ending, delivery: Delivery[Any], policy: Policy) -> Plan[sql.Verb]:
        """Translate an outcome into a settlement plan for this queue. Does no I/O.

        Args:
            outcome: The outcome to apply.
            delivery: The delivery to settle.
            policy: The subscription's policy.

        Returns:
            The plan from `settlement.sql.decide`.
        """
        return sql.decide(outcome, delivery, self._facts, policy)

    def check(self, policy: Policy) -> None:
        """Check that this queue supports a policy. Does no I/O.

        Args:
            policy: The subscription's policy.

        Raises:
            ValueError: Only one of `max_attempts` and `dead_letter` is set, there is a retry limit but no `attempt`
                column, or the dead-letter destination is this queue.
        """
        sql.check(self._facts, policy)
        to = policy.dead_letter
        if isinstance(to, SqlPublisher):
            itself = self._is_fed_by(to) and self._database.dialect.is_named_as(to.database.dialect)
        elif isinstance(to, str) and self.table.group is None:
            itself = self._spelled(to) == self._spelled(self.name)
        else:
            itself = to == self.name
        if itself:
            raise ValueError(
                f"dead_letter must not be the subscription's own queue {self.name!r}; name another table or group"
            )

    @property
    def place(self) -> Hashable:
        """The source's identity, which is equal for queues with the same broker, table and group."""
        return self._database, self._spelled(self.table.name), self.group

    def storage(self) -> tuple[Source[Any], Publisher]:
        """Prepare this queue to store another transport's delayed messages, for `Stored(queue)`.

        Returns:
            A source that delivers the messages when they are due, and a publisher that stores them.

        Raises:
            ValueError: The table is FIFO, or lacks a writable `payload`, `headers` or `retry_after` column.
        """
        table = self.table
        where = f"Stored(queue), table {table.name!r}"
        for role, why in (
            ("payload", "the message body"),
            ("headers", "the message's destination"),
            ("retry_after", "the time when the message is due"),
        ):
            column: str | None = getattr(table, role)
            if column is None:
                raise ValueError(
                    f"{where}: there is no {role} column to store {why}; add one and name it with Table(…, {role}=…)"
                )
            if column in table.generated:
                raise ValueError(
                    f"{where}: column {column!r} ({role}) must not be listed in generated=(…), because the library "
                    "writes it"
                )
        if table.fifo:
            raise ValueError(f"{where}: fifo must be False: a delayed message would block all later ones")
        store = copy.copy(self)
        store._stores = True  # noqa: SLF001 -- ours
        return store, SqlPublisher(self._database, table, self.group)

    def _check_stored(self, subscription: str, form: Form) -> None:
        """Raise `LinkRefused` where a column of texts shall hold messages."""
        column = self.table.payload
        if self._stores and column is not None and form.schema[column].textual:
            raise LinkRefused(
                f"subscription {subscription!r}, table {self.table.name!r}: column {column!r} (payload) has a text "
                "type, but stored messages are binary; declare it BLOB (SQLite), bytea (PostgreSQL) or LONGBLOB "
                "(MySQL)"
            )

    def _check_foreign_keys(self, subscription: str, form: Form, policy: Policy) -> None:
        """Raise `LinkRefused` if a dead letter would damage rows that refer to it; log lesser problems."""
        here = f"subscription {subscription!r}, table {self.table.name!r}"
        found = review(form.foreign_keys, self.table, policy, self._facts.custom)
        if found.refusal is not None:
            raise LinkRefused(f"{here}: {found.refusal}")
        for line in found.warnings:
            log.warning("%s: %s", here, line, extra=log_fields(subscription))

    def _spelled(self, table: str) -> str:
        return self._database.dialect.spelled(table)

    def _is_fed_by(self, publisher: SqlPublisher) -> bool:
        """Would its rows be this queue's, if it were in the same file?"""
        same = self._spelled(publisher.table.name) == self._spelled(self.table.name)
        return same and (self.table.group is None or publisher.group == self.group)

    async def _refuse_itself(self, subscription: str, policy: Policy) -> None:
        """Raise `LinkRefused` where the dead letter is this queue, in the same file by another name of it.

        Cancellation: a thread that asks the disk is left alone.
        """
        to = policy.dead_letter
        if not isinstance(to, SqlPublisher) or not self._is_fed_by(to):
            return
        limiter = trio.CapacityLimiter(1)  # a thread that hangs shall not take one of everybody's
        look = partial(self._database.dialect.is_one_with, to.database.dialect)
        itself = False  # as where nobody can be asked
        with trio.move_on_after(PATIENCE):
            itself = await trio.to_thread.run_sync(look, abandon_on_cancel=True, limiter=limiter)
        if itself:
            raise LinkRefused(
                f"subscription {subscription!r}, table {self.table.name!r}: the dead-letter destination {to.name!r} "
                f"on {to.broker.name} is this same queue, reached through a different URL; use a separate table"
            )

    @asynccontextmanager
    async def attach(
        self,
        subscription: str,
        lost: Lost,
        close_timeout: Duration,
        policy: Policy = Policy(),
        *,
        limit: int = 1,
        size: int = 1,
    ) -> AsyncGenerator[Link[R], None]:
        """Validate the queue table and any dead-letter table, then open a link.

        Leaving the block releases all rows that are still claimed.

        Args:
            subscription: The subscription's name, for errors and logs.
            lost: Called if a delivery loses its row lock or advisory lock.
            close_timeout: The time allowed for releasing rows, in seconds or as a `timedelta`.
            policy: The subscription's policy.
            limit: The maximum number of unsettled deliveries.
            size: The batch size.

        Yields:
            The link.

        Raises:
            LinkRefused: A table is missing or unsuitable, or another subscription on this broker consumes the queue.
            LinkBroken: A SQLite database stayed locked for 10 seconds, or a dedicated connection was lost.
            ConnectionBroken: The broker's connection was lost.

        Cancellation:
            Claimed rows are released in a shielded scope, within `close_timeout`.
        """
        close_timeout = as_seconds(close_timeout)
        await self._refuse_itself(subscription, policy)
        await self.broker.until_up()  # behind what takes a while: else this life may be over, or never have begun
        life = self._database.life
        wakes = self._wakes = Wakes(self._poll_interval, self._wakes, handover=self._stores)
        with life.link(), self._database.attached(self.table, self.group, subscription, wakes):
            custom = self._facts.custom
            moves = moves_dead_letters(self.table, policy, custom)
            look = Look(
                self.table,
                self.group,
                self._form,
                subscription=subscription,
                dead_letter=policy.dead_letter_name if moves else None,
                custom=custom,
                places=limit // min(size, limit),
                patience=PATIENCE,
            )
            await life.queues.carry_out(look)
            error = look.error
            over = life.queues.error is not None
            if isinstance(error, LinkRefused) or (over and isinstance(error, ConnectionBroken)):
                raise error
            if error is not None:  # a connection of its own broke, or others were in the way: another attempt may do
                raise LinkBroken(f"subscription {subscription!r}: {error}") from error
            form = look.form
            assert form is not None, "the table has not been inspected"  # noqa: S101 -- an invariant of ours
            self._check_stored(subscription, form)
            self._check_foreign_keys(subscription, form, policy)
            for line in form.warnings:
                log.warning("%s", line, extra=log_fields(subscription))
            async with self._linked(form, wakes, subscription, close_timeout, lost, (limit, size), policy) as link:
                yield link

    @asynccontextmanager
    async def _linked(  # noqa: PLR0917 -- what `attach` has
        self,
        form: Form,
        wakes: Wakes,
        subscription: str,
        close_timeout: float,
        lost: Lost,
        room: tuple[int, int],
        policy: Policy,
    ) -> AsyncGenerator[Link[R], None]:
        life, tell = self._database.life, self._database.wake
        names: dict[str, Any] = {"reader": RowReader(self.table, self.name, policy), "subscription": subscription}
        if self.lease is not None:
            leased = cast("LeaseForm", form)
            link: LeaseLink[R] = LeaseLink(
                leased, life.queues, life.until_over, wakes, tell, close_timeout=close_timeout, limit=room[0], **names
            )
            try:
                yield link
            finally:
                await link.say_goodbye()  # noqa: ASYNC102 -- it shields itself, with a deadline
            return
        pinned: PinnedLink[R] = PinnedLink(
            cast("PinForm", form),
            life.until_over,
            wakes,
            tell,
            lost,
            writer=life.queues,
            close_timeout=close_timeout,
            limit=room[0],
            size=room[1],
            **names,
        )
        async with in_background(pinned.run):
            try:
                yield pinned
            finally:
                await pinned.say_goodbye()  # noqa: ASYNC102 -- it shields itself, with a deadline
