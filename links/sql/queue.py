"""A queue table, or one group of it, as a source of deliveries."""

import copy
import math
from collections.abc import AsyncGenerator, Callable, Collection, Hashable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial
from types import MappingProxyType
from typing import Any, cast

import attrs
import trio

from links.abc import InSets, Link, Lost, Publisher, SettlementMode, Source, in_background
from links.errors import ConnectionBroken, LinkBroken, LinkRefused, OperationFailed, PublishNotAccepted
from links.runtime import CHECKING
from links.sql.connections.shared import Connections
from links.sql.connections.submissions import Submission
from links.sql.connections.transaction_pool import TransactionPool, self_deadlock
from links.sql.consuming.custom import check_custom
from links.sql.consuming.handler_transactions import guarded, handle_of
from links.sql.consuming.link import LinkContext
from links.sql.consuming.outages import Losses, held_for_a_pause, uncounted
from links.sql.consuming.polling import AUTOMATIC, PollSchedule
from links.sql.consuming.salts import can_store_salts, store_salt
from links.sql.database import Database
from links.sql.dialect import Dialect, Store
from links.sql.leases.link import LeaseLink
from links.sql.leases.store import LeaseStore
from links.sql.locks.advisory_locks import AdvisoryStore
from links.sql.model.codec import RowReader, load_object
from links.sql.model.ddl import keys_table, set_listing_of
from links.sql.model.history import quoted_history
from links.sql.model.session import Session, caused_by
from links.sql.model.statements import KeyLimit, QueueSpec
from links.sql.model.timing import TIMING
from links.sql.publisher import SqlPublisher
from links.sql.schemas.inspection import Inspect
from links.sql.schemas.prepared import PreparedQueue
from links.sql.schemas.validate import (
    Validator,
    label_problem,
    moves_dead_letters,
    regrouping_problem,
    review_foreign_keys,
)
from links.sql.tables.table import Table, check_table, roles_in_sets, split_name, takes_part_in_sets
from links.sql.writing.row_replay import publishable_row
from settlement import sql
from settlement.delivery import Delivery
from settlement.failures import FailureRecord
from settlement.limits import Limit
from settlement.outcomes import Ack, Duration, Outcome, as_seconds
from settlement.plans import Plan, Publish, Step
from settlement.policy import Policy, positive
lazy from links.sql.history import SqlHistory
lazy from links.sql.locks.holder import DedicatedHolder, LockHolder, SharedHolder
lazy from links.sql.locks.link import LockLink
lazy from links.sql.sets.store import set_store


def options_of(queue: SqlQueue[Any]) -> dict[str, Any]:
    """Internal. Return the options for `SqlBroker.queue` with which another broker consumes a table in the same way."""
    facts = queue._facts  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    limit = queue._limit  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    return {"group": queue.group, "claim": facts.claim, "limit": limit, "custom": facts.custom}


def key_limit_of(queue: SqlQueue[Any]) -> KeyLimit | None:
    """Internal. Return a queue's limit for each key, if it has one."""
    return queue._key_limit  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def with_lease[R](queue: SqlQueue[R], job: str, lease: float) -> SqlQueue[R]:
    """Internal. Return a copy of a job's queue with another lease. Raises `ValueError` unless it has the default."""
    refusal = f"job {job!r} cannot have lease={lease:g}, because"
    if queue.lease is None:
        raise ValueError(
            f"{refusal} the rows of table {queue.table.name!r} are claimed with locks; remove the option, or add a "
            "column for leases, name it with Table(…, locked_until=…) and pass no claim="
        )
    if queue.claim_was_chosen:
        raise ValueError(f"{refusal} its source has claim=Lease({queue.lease:g}); remove one or the other")
    leased = copy.copy(queue)
    leased.lease = lease
    leased._facts = attrs.evolve(queue._facts, claim=sql.Lease(lease))  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
    return leased


def _choose_strategy(dialect: Dialect, claim: sql.ClaimStrategy | None, table: Table[Any]) -> sql.ClaimStrategy:
    """Return a queue's claim strategy, or the default. Raises `ValueError` if it does not fit the table or database."""
    leases = table.locked_until is not None
    if claim is None and not leases and not dialect.isolation_levels:
        raise ValueError(
            f"table {table.name!r} has no locked_until column, and {dialect.title} has no row locks; add the column to "
            "use Lease(seconds), or pass claim=AdvisoryLock(key)"
        )
    match claim:
        case None:
            return sql.Lease(30.0) if leases else sql.RowLock()
        case sql.Lease() if not leases:
            raise ValueError(
                f"Lease(…) needs a locked_until column, but table {table.name!r} has none; add one and name it with "
                "Table(…, locked_until=…)"
            )
        case sql.RowLock() if not dialect.isolation_levels:
            raise ValueError(
                f"claim must be Lease(seconds) or AdvisoryLock(key), not {claim!r}: {dialect.title} has no row locks"
            )
        case sql.RowLock(isolation) if isolation not in dialect.isolation_levels:
            raise ValueError(
                f"RowLock(isolation) must be 'read committed' or stricter: {dialect.title} does not implement "
                f"{isolation!r}"
            )
        case sql.RowLock() | sql.AdvisoryLock() if leases:
            raise ValueError(
                f"claim must be Lease(seconds), not {claim!r}, for a table with a locked_until column: other "
                f"consumers may hold leases on {table.name!r}; if none do, remove locked_until from Table(…)"
            )
        case _ if not isinstance(claim, sql.ClaimStrategy):
            raise ValueError(f"claim must be Lease(seconds), RowLock() or AdvisoryLock(key), not {claim!r}")
        case _:
            return claim


def _check_supported(dialect: Dialect, custom: Collection[str]) -> None:
    if "lock" in custom and not dialect.custom_locks:
        raise ValueError(
            f"custom['lock'] and custom['unlock'] are not supported on {dialect.title}; remove them to use the "
            "built-in locks"
        )
    if "claim" in custom and "fetch" not in custom and dialect.custom_claim_needs_fetch:
        raise ValueError(
            f"custom['claim'] needs custom['fetch'] as well on {dialect.title}, because the claim returns only ids; "
            "for example: SELECT … WHERE id = :id"
        )


class SqlQueue[R](Source[R]):
    """A source that consumes a table, or one group in it.

    Get one from `SqlBroker.queue` and pass it to a subscription. The runtime calls its methods.
    """

    refunds = True

    def __init__(
        self,
        database: Database,
        table: Table[R],
        group: str | None,
        *,
        claim: sql.ClaimStrategy | None,
        limit: int | None,
        poll_interval: Duration,
        custom: Mapping[str, str] = MappingProxyType({}),
    ) -> None:
        check_table(table)
        table.check_group(group)
        strategy = _choose_strategy(database.dialect, claim, table)
        self.broker = database.broker
        self._database = database
        self.table = table
        self.group = group
        self.name = group if group is not None else table.name
        self.table_name = table.name
        self.has_headers = table.headers is not None and table.headers not in table.generated
        self.has_bodies = table.payload is not None
        self.set_roles = roles_in_sets(table)
        self.is_ordered = table.ordered
        if table.tracked is not None:
            self.history = SqlHistory(SqlPublisher(database, table, group))
        self.claim_was_chosen = claim is not None
        self.lease = strategy.duration if isinstance(strategy, sql.Lease) else None
        self.settles = SettlementMode.TOGETHER if self.lease is not None else SettlementMode.ALONE
        self._limit = None if limit is None else positive("limit", limit)
        custom = check_custom(custom, strategy, table)
        _check_supported(database.dialect, custom)
        if custom and takes_part_in_sets(table):
            raise ValueError(f"table {table.name!r} takes part in job sets, which cannot have custom statements")
        if custom and table.tracked is not None:
            raise ValueError(f"job {table.name!r} is tracked, so it cannot have custom statements; remove custom")
        self.custom_events = frozenset(custom)
        self._poll_interval = AUTOMATIC if poll_interval is AUTOMATIC else as_seconds(poll_interval)
        self._schedule: PollSchedule | None = None
        """The poll schedule of the latest link, from which the next link's schedule starts."""
        self._prepared: PreparedQueue[Any] | None = None
        """The validated table of the latest link."""
        self._key_limit: KeyLimit | None = None
        self._losses = Losses()
        self._warned: set[str] = set()
        self._stores = False
        """Whether the rows are another transport's delayed messages."""
        self._facts = sql.Facts(
            queue=self.name,
            claim=strategy,
            has_attempt=table.attempt is not None,
            has_retry_after=table.retry_after is not None,
            has_group=table.group is not None,
            custom=custom,
            dead_at=table.dead_at,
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
        """
        return self._limit or concurrency * size

    def decide(self, outcome: Outcome, delivery: Delivery[Any], policy: Policy) -> Plan[sql.SettlementAction]:
        """Translate an outcome into a settlement plan for this queue. Does no I/O.

        Args:
            outcome: The outcome to apply.
            delivery: The delivery to settle.
            policy: The subscription's policy.

        Returns:
            The settlement action, and the steps before and after it.
        """
        forgiven = type(outcome) is not Ack and getattr(handle_of(delivery), "forgiven", False)
        if forgiven and (free := uncounted(outcome, self._facts)):
            return free
        plan = sql.decide(outcome, delivery, self._facts, policy)
        if self.history is not None and type(plan.verb) is sql.Finish:
            ending = handle_of(delivery).tracking.ending("finished" if type(outcome) is Ack else "dropped")
            return Plan(plan.line, sql.Finish(ending))
        if plan.before and self.table.payload is None:
            return attrs.evolve(plan, before=tuple(map(self._for_row_mode, plan.before)))
        return plan

    def postpone(self, delivery: Delivery[Any], delay: float) -> Plan[sql.SettlementAction]:
        """Plan to return a row to the queue without using an attempt; see `links.abc.Source.postpone`."""
        if self._facts.has_retry_after:
            return sql.postpone(delay)
        if getattr(handle_of(delivery), "forgiven", False):
            return held_for_a_pause()
        return sql.postpone(0.0)

    def guarded[F: Callable[..., Any]](self, handler: F) -> F:
        """For the runtime: wrap a handler or middleware, so that its writes are undone unless it acknowledges."""
        return cast("F", guarded(handler))

    def with_key_limit(self, job: str, limit: Limit, tables: str) -> Source[Any]:
        """For the runtime: return a copy that enforces a limit for each key. Raises `ValueError` unless it is fair."""
        if not self.table.fair:
            instead = " instead of ordered=True" if self.table.ordered else ""
            raise ValueError(
                f"job {job!r} cannot have limit {limit.name!r}, which has per_key=True, because its keys do not take "
                f"turns as that needs; declare it as Job(…, fair=True){instead}"
            )
        limited = copy.copy(self)
        limited._key_limit = KeyLimit(limit, keys_table(tables))  # noqa: SLF001 -- the same class
        return limited

    def in_sets(self) -> InSets | None:
        """For the runtime: return the part that this queue takes in job sets, if any."""
        if not takes_part_in_sets(self.table):
            return None
        return InSets(set_store(self._database, self.table.name), self.set_roles)

    def _first_warning(self, subject: str) -> bool:
        """Return True only the first time that any link of this queue is about to warn of a subject."""
        first = subject not in self._warned
        self._warned.add(subject)
        return first

    def _for_row_mode(self, step: Step) -> Step:
        """Keep the types of a row's values if it is published to another table in row mode."""
        if not isinstance(step, Publish) or not isinstance(step.to, SqlPublisher):
            return step
        if not step.to.table.payload and self._prepared:
            with suppress(ValueError):  # an unreadable row, which the publisher refuses
                body = publishable_row(self._prepared.statements.schema, load_object(step.letter.body))
                return attrs.evolve(step, letter=attrs.evolve(step.letter, body=body))
        return step

    def with_failure_record(self, plan: Plan[Any], failure: FailureRecord) -> Plan[sql.SettlementAction]:
        """Make a dead-letter plan store its cause. Does no I/O.

        Args:
            plan: A plan from `decide` that dead-letters a delivery.
            failure: The record to store.

        Returns:
            A plan that adds the record to the published message, or to the row in the transaction that moves it.
        """
        published = bool(plan.before) or plan.verb is None
        if self._prepared is not None and (published or isinstance(plan.verb, sql.MoveToTable | sql.Custom)):
            place = self._prepared.statements.schema.place(self.group, anywhere=published)
            failure = attrs.evolve(failure, place=place)
        if published or plan.verb is None:
            return super().with_failure_record(plan, failure)
        return attrs.evolve(plan, verb=sql.RecordFailure(failure, plan.verb))

    def with_retry_cause(self, plan: Plan[Any], failure: FailureRecord) -> Plan[sql.SettlementAction]:
        """For the runtime: make a retry's plan store `failure` in the row's headers, if they can be written."""
        prepared = self._prepared
        if prepared is None or prepared.statements.headers is None or not prepared.may_write_headers:
            return plan
        return sql.with_retry_cause(plan, failure, self._facts)

    def check(self, policy: Policy) -> None:
        """Check that this queue supports a policy. Does no I/O.

        Args:
            policy: The subscription's policy.

        Raises:
            ValueError: Only one of `max_attempts` and `dead_letter` is set, there is a retry limit but no `attempt`
                column, the dead-letter destination is this queue, or `record_failure` lacks a `headers` column.
        """
        sql.check(self._facts, policy)
        to = policy.dead_letter
        if policy.record_failure and isinstance(to, str | SqlPublisher):
            table = self.table if isinstance(to, str) else to.table
            if table.headers is None or table.headers in table.generated:
                raise ValueError(
                    f"record_failure=True needs a writable headers column in table {table.name!r}; add one and name "
                    "it with Table(…, headers=…)"
                )

        usual = ".".join(self._database.dialect.catalog.ddl.dead_letter_name(self.table) or ())
        if self.table.member_of is not None and to not in (None, usual):
            raise ValueError(
                f"the rows of {self.name!r} can be members of job sets, which count their failures in {usual!r}; "
                "remove dead_letter"
            )

        if self.history is not None and to not in (None, usual):
            raise ValueError(f"job {self.name!r} is tracked, so its status is read from {usual!r}; remove dead_letter")
        if isinstance(to, SqlPublisher):
            itself = self._is_fed_by(to) and self._database.dialect.location == to.database.dialect.location
        elif isinstance(to, str) and self.table.group is None:
            itself = self._canonical(to) == self._canonical(self.name)
        else:
            itself = to == self.name
        if itself:
            raise ValueError(
                f"dead_letter must not be the subscription's own queue {self.name!r}; name another table or group"
            )

        if isinstance(to, SqlPublisher):
            self._note_destination(to.database, to.table.name, to.group)
        elif isinstance(to, str) and to != self.table.dead_at:
            if self.group:
                self._note_destination(self._database, self.table.name, to)
            else:
                self._note_destination(self._database, to, None)
        if isinstance(to, str) and moves_dead_letters(self.table, policy, self.custom_events):
            self._database.moved_to.add(self._database.identify(to, None))

    def _note_destination(self, database: Database, table: str, group: str | None) -> None:
        """Register this queue's dead-letter destination, so that a replay can tell if several queues share it."""
        users = database.dead_lettering.setdefault(database.identify(table, group), {})
        users[self._database.identify(self.table.name, self.group)] = self.name

    @property
    def place(self) -> Hashable:
        """The source's identity, which is equal for queues with the same broker, table and group."""
        return self._database.identify(self.table.name, self.group)

    def storage(self) -> tuple[Source[Any], Publisher]:
        """Prepare this queue to store another transport's delayed messages, for `Stored(queue)`.

        Returns:
            A source that delivers the messages when they are due, and a publisher that stores them.

        Raises:
            ValueError: The table is ordered, or lacks a writable `payload`, `headers` or `retry_after` column.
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
        if table.ordered:
            raise ValueError(f"{where}: ordered must be False: a delayed message would block all later ones")
        store = copy.copy(self)
        store._stores = True  # noqa: SLF001 -- the same class
        return store, SqlPublisher(self._database, table, self.group)

    def _canonical(self, table: str) -> str:
        return self._database.dialect.canonical(table)

    def _is_fed_by(self, publisher: SqlPublisher) -> bool:
        """Return whether a publisher would write to this queue if it used the same database."""
        same = self._canonical(publisher.table.name) == self._canonical(self.table.name)
        return same and (self.table.group is None or publisher.group == self.group)

    async def _refuse_loop(self, spec: QueueSpec, policy: Policy) -> None:
        """Raise `LinkRefused` if dead letters would return to this queue. Cancellation: the thread is abandoned."""
        to = policy.dead_letter
        dialect = self._database.dialect
        if not isinstance(to, SqlPublisher) or not self._is_fed_by(to):
            return
        if type(to.database.dialect) is not type(dialect):
            return
        limiter = trio.CapacityLimiter(1)  # a hanging thread must not use up the shared limiter
        with trio.move_on_after(TIMING.locked_database):
            check = partial(dialect.is_same_database, to.database.dialect)
            if await trio.to_thread.run_sync(check, abandon_on_cancel=True, limiter=limiter):
                raise LinkRefused(
                    f"{spec}: the dead-letter destination {to.name!r} on {to.broker.name} is this same queue, reached "
                    "through a different URL; use a separate table"
                )

    async def _validate(self, store: Store, connections: Connections, policy: Policy, claims: int) -> None:
        """Check the queue's tables against its policy, or raise `LinkRefused`. Up to `claims` are held at once."""
        queue = store.queue
        spec = store.queue.spec
        dedicated = 0 if isinstance(store, LeaseStore) else claims

        async def inspect(session: Session) -> None:
            if dedicated:
                await Validator(session, queue.catalog, str(spec)).connections(dedicated, connections.count)
            await queue.refresh(session)
            if isinstance(store, AdvisoryStore):
                await store.open()

        operation = Inspect(inspect, queue, dedicated)
        submission = Submission(operation, operation.lane)
        await connections.queues.execute(submission)
        if isinstance(submission.error, LinkRefused):
            raise submission.error
        if isinstance(submission.error, ConnectionBroken) and connections.queues.error:
            raise submission.error
        if submission.error is not None:
            raise caused_by(LinkBroken(f"subscription {spec.subscription!r}: {submission.error}"), submission.error)

        if self._stores and queue.statements.schema[self.table.payload].textual:
            raise LinkRefused(
                f"{spec}: column {self.table.payload!r} (payload) has a text type, but stored messages are binary; "
                "declare it BLOB (SQLite), bytea (PostgreSQL) or LONGBLOB (MySQL)"
            )
        regroups = policy.dead_letter != self.table.dead_at and "dead_letter" not in spec.custom
        if regroups:
            if problem := label_problem(queue.statements.group, policy.dead_letter):
                raise LinkRefused(f"{spec}: {problem}")
            if isinstance(policy.dead_letter, str) and (problem := regrouping_problem(queue.statements)):
                queue.warn("%s: %s", spec, problem)

        refusal, warnings = review_foreign_keys(queue.foreign_keys, self.table, policy, spec.custom)
        if refusal is not None:
            raise LinkRefused(f"{spec}: {refusal}")
        for line in warnings:
            queue.warn("%s: %s", spec, line)

    async def _store_salt(self, queue: PreparedQueue[Any], row_id: Any) -> bytes | None:
        """Give a claimed row a salt if that is possible, and return it. Cancellation: it may have been stored."""
        if not can_store_salts(queue) or self_deadlock(self._database.dialect):
            return None
        doing = f"adding a header to a row of table {self.table.name!r}"
        return await self._database.call(partial(store_salt, queue, row_id), doing, table=self.table.name)

    def _quoted_set_listing(self) -> str:
        if not takes_part_in_sets(self.table):
            return ""
        ddl = self._database.dialect.catalog.ddl
        return ddl.qualified(split_name(set_listing_of(self.table.name))).replace("%", "%%")

    async def _cancelled_among(self, names: Collection[str]) -> Collection[str]:
        return await set_store(self._database, self.table.name).cancelled_among(names)

    async def _join_sets(self, spec: QueueSpec, *, checking: bool) -> None:
        """Check the tables of job sets, or raise `LinkRefused`. List this one, so that publishers need not."""
        try:
            # Another job's table may be locked, which must not hold up this one. The waker then reports it.
            with trio.move_on_after(math.inf if checking else TIMING.check_of_sets):
                await set_store(self._database, self.table.name).check(self.table)
            if checking:
                await set_store(self._database, self.table.name).review(spec.subscription)
            else:
                await SqlPublisher(self._database, self.table, self.group).list_for_sets()
        except (LinkRefused, PublishNotAccepted) as error:
            raise LinkRefused(f"{spec}: {error}") from error.__cause__
        except OperationFailed as error:
            raise LinkBroken(f"{spec}: {error}") from error.__cause__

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
    ) -> AsyncGenerator[Link[R]]:
        """Validate the queue table and any dead-letter table, then open a link.

        Leaving the block releases all rows that are still claimed. With leases, the link stays usable when the broker
        reconnects; see `links.abc.Link.keeps_leases`.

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
        database = self._database
        dialect = self._database.dialect
        facts = self._facts
        dead_letter = policy.dead_letter_name if moves_dead_letters(self.table, policy, facts.custom) else None
        spec = QueueSpec(
            self.table,
            self.group,
            facts.claim,
            subscription,
            dead_letter,
            facts.custom,
            key_limit=self._key_limit,
            set_listing=self._quoted_set_listing(),
            history="" if self.history is None else quoted_history(self.table.name, dialect.catalog.ddl.quote),
        )
        checking = CHECKING.get() is not None
        await self._refuse_loop(spec, policy)
        if takes_part_in_sets(self.table):
            await self._join_sets(spec, checking=checking)
        await self.broker.until_up()  # last, because the connections may be replaced during any wait

        connections = database.connections
        store = dialect.store(spec)
        schedule = PollSchedule(self._poll_interval, None if checking else self._schedule, handover=self._stores)
        if not checking:
            self._schedule = schedule
        reader = RowReader(self.table, self.name, policy)
        closing_in = as_seconds(close_timeout)
        warn = self._first_warning
        salt = partial(self._store_salt, store.queue)
        context = LinkContext(store, connections, schedule, database.wake, reader, closing_in, limit, size, warn, salt)

        async with AsyncExitStack() as stack:
            consumer = stack.enter_context(database.attached(store, schedule))
            if isinstance(store, AdvisoryStore):
                stack.callback(store.close)
            await self._validate(store, connections, policy, limit // min(size, limit))
            self._prepared = store.queue

            link: LeaseLink[R] | LockLink[R]
            if isinstance(store, LeaseStore):
                link = LeaseLink(context, store, self._losses, database.until_answering, self._cancelled_among)
                consumer.reconnected = link.reconnected
                # A key's turn is decided by the claim, and a member must not start once its set has been cancelled.
                is_special = self.table.ordered or self.table.fair or takes_part_in_sets(self.table) or facts.custom
                link.takes_extra_slots = self._limit is None and not is_special
            else:
                pool = stack.enter_context(closing(dialect.pool(exclusive=isinstance(store, AdvisoryStore))))
                new_holder: Callable[[], LockHolder] = partial(DedicatedHolder, dialect, store, pool)
                if dialect.single_writer and isinstance(store, AdvisoryStore):
                    new_holder = partial(SharedHolder, connections.queues, store, TransactionPool(dialect))
                link = LockLink(context, new_holder, lost)
                if checking:
                    link.stop()  # or its slots would claim rows
                await stack.enter_async_context(in_background(link.run))
            link.counts_crashes = not isinstance(facts.claim, sql.RowLock)
            stack.push_async_callback(link.aclose)
            yield link
