"""The state that a broker's queues, publishers and outboxes share.

`Database` holds that state. For a database of Django's settings, `DjangoDatabase` supplies the dialect.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import lru_cache, partial
from typing import Any, Final

import trio

from links.abc import Broker, ConnectionState, SetStore, log
from links.base.backoff import backoff
from links.errors import ConnectionBroken, LinkBroken, LinkError, LinkRefused, OperationFailed
from links.runtime import CHECKING, PROBLEMS, Problems
from links.sql.connections.shared import Connections
from links.sql.connections.submissions import Call, Submission
from links.sql.connections.transaction_pool import TransactionPool, self_deadlock
from links.sql.consuming.look_ahead import LookAhead
from links.sql.consuming.merged_poll import MergedPoll
from links.sql.consuming.outages import wait_until
from links.sql.consuming.polling import PollSchedule
from links.sql.consuming.store import QueueStore
from links.sql.dialect import Dialect
from links.sql.django.while_testing import are_running, check_access
from links.sql.model.lock_waits import LockWaits
from links.sql.model.operation import Lane, Operation
from links.sql.model.session import Disconnected, Result, Session, SessionError, is_contention, is_transient
from links.sql.model.timing import TIMING, jitter
from links.sql.schemas.prepared import retrying
from links.sql.tables.table import Table
from links.sql.urls import dialect_for
from links.sql.writing.long_waits import LongWaits
from links.sql.writing.publish import TableWriter
from settlement.sql import Lease
lazy from links.sql.django.settings import Translation, Untranslatable, translate

type _Attached = dict[tuple[str, str | None], tuple[str, PollSchedule]]
"""By table and group, the name and the schedule of the subscription that consumes it."""


type Identity = tuple["Database", str, str | None]
"""Identifies a queue: its broker's `Database`, the canonical name of its table, and its group."""

_FIRST_PAUSE: Final = 0.05
"""The seconds to wait after the first failure to begin a transaction. Later waits are longer."""


def _reason(error: Exception) -> str:
    """Describe a failure to read the settings. The project's own errors are not quoted: they may show a password."""
    if isinstance(error, Untranslatable | ImportError) or type(error).__module__ == "django.core.exceptions":
        return str(error)
    return f"reading its settings raised {type(error).__name__}; check DATABASES, for example with manage.py dbshell"


class DjangoDatabase:
    """An entry of `DATABASES`. `build` makes a dialect from a URL, and takes the broker's options as overrides."""

    def __init__(self, alias: str, build: Callable[..., Dialect]) -> None:
        self._alias = alias
        self._build = build
        self._latest: tuple[object, Dialect] | None = None
        """What the latest dialect was built from, and that dialect."""

    def unread(self) -> Dialect:
        """Return a dialect with which jobs can be declared before Django has its settings. It never connects."""
        return self._refusing("its settings have not been read yet")

    def dialect(self, *, to_connect: bool) -> Dialect:
        """Read the settings, and return their dialect. If they cannot be used, return one that refuses to connect."""
        try:
            translation = translate(self._alias)
            if to_connect:
                check_access(self._alias)
        except Exception as error:  # noqa: BLE001 -- reading the settings runs the project's code
            return self._refusing(_reason(error))
        try:
            return self._dialect_of(translation)
        except (ValueError, ImportError) as error:
            return self._refusing(f"its settings and the broker's options were refused: {error}")

    def _dialect_of(self, translation: Translation) -> Dialect:
        in_tests = are_running()
        source = (translation, bool(translation.password), in_tests)
        if self._latest is None or self._latest[0] != source:
            overrides: dict[str, Any] = {"direct_url": None} if in_tests else {}  # That names the real database.
            dialect = self._build(translation.url, self._password if translation.password else None, **overrides)
            if translation.role is not None:
                dialect.require_role(translation.role)
            if translation.time_zone is not None:
                dialect.use_time_zone(translation.time_zone)
            self._latest = (source, dialect)
        return self._latest[1]

    def _password(self) -> str:
        """Return the current password. Some backends make a short-lived token for each connection."""
        return translate(self._alias).password

    def _refusing(self, reason: str) -> Dialect:
        dialect = dialect_for("sqlite:///unused")  # This is the only dialect that needs no driver.
        dialect.name = f"Django's database {self._alias!r}"
        dialect.location = object()
        dialect.refusal = f"{dialect.name} cannot be used, so nothing was read or written: {reason}"
        return dialect


class Consumer:
    """An attached link, as its database sees it."""

    def __init__(self, store: QueueStore[Any], schedule: PollSchedule) -> None:
        self.store = store
        self.schedule = schedule
        self.registrations = ExitStack()
        """Undoes what ties the link to the broker's current connections."""
        self.reconnected: Callable[[Connections], None] | None = None
        """Set by a link that outlives the broker's connections, and called with each new set of them."""


class Database:
    """The state of a broker that outlives its connections. It runs calls, and knows the consumer of each queue."""

    connections: Connections

    def __init__(self, broker: Broker, dialect: Dialect, pool_size: int) -> None:
        self.broker = broker
        self._pool_size = pool_size
        self.django: DjangoDatabase | None = None
        """The entry of Django's settings that the broker follows. It can replace `dialect` while that is closed."""
        self._use(dialect)
        self._attached: _Attached = {}
        self._problems: dict[tuple[str, PollSchedule], Problems | None] = {}
        """Each attached subscription's record of problems, by its link's table and poll schedule."""
        self._consumers: dict[Consumer, None] = {}
        self._probe: Submission[Any] | None = None
        self._writers: dict[Table[Any], TableWriter] = {}
        self._next_polls: dict[float, float] = {}
        self._merged_poll = MergedPoll()
        self._lock_waits = defaultdict[str, LockWaits](LockWaits)
        """By table name, what decides how long its triggers and dead-letter moves wait for locks."""
        self.dead_lettering: dict[Identity, dict[Identity, str]] = {}
        """For each destination of dead letters, the queues whose subscriptions name it, and their names."""
        self.moved_to: set[Identity] = set()
        """The tables to which a subscription moves dead letters."""
        self.set_stores: dict[str, SetStore] = {}
        """The job sets of each schema, by the name of the table that lists their tables."""

    def _use(self, dialect: Dialect) -> None:
        self.dialect = dialect
        self.broker.name = dialect.name
        self.pool = TransactionPool(dialect, self._pool_size, durable=True)
        """The connections for inboxes and `SqlBroker.transaction`."""
        self._canonical = lru_cache(maxsize=1024)(dialect.canonical)
        """Returns the canonical spelling of a table's name. It is cached, because every publish needs it."""
        self._long_waits = LongWaits(dialect.name)

    def follow(self, django: DjangoDatabase) -> None:
        """Take the dialect from Django's settings from now on. They are not read yet."""
        self.django = django
        self._use(django.unread())

    def read_settings(self, *, to_connect: bool = False) -> None:
        """If the broker follows Django's settings and is closed, read them again. This raises nothing.

        An open broker stays where it is, or it would move to the real database when the tests' one is destroyed.
        """
        if self.django is not None and not self.broker.is_open:
            dialect = self.django.dialect(to_connect=to_connect)
            if dialect is not self.dialect:
                self._use(dialect)

    def known_dialect(self, *, to_connect: bool = False) -> Dialect:
        """Return the dialect after `read_settings`. Raises `LinkRefused` if the settings cannot be used."""
        self.read_settings(to_connect=to_connect)
        if self.dialect.refusal is not None:
            raise LinkRefused(self.dialect.refusal)
        return self.dialect

    def identify(self, table: str, group: str | None) -> Identity:
        """Return a value that is equal for all spellings of a queue."""
        return self, self.dialect.canonical(table), group

    async def run(self, close_timeout: float, started: Callable[[], None]) -> None:
        """Connect, call `started`, and keep the connections open until cancelled. See `Connections.run`."""
        self.connections = Connections(self.broker, self.dialect, self)
        self._writers.clear()  # the database may have been replaced
        self._lock_waits.clear()

        def connected() -> None:
            for consumer in self._consumers:
                if consumer.reconnected is not None:
                    self._register(consumer)
                    consumer.reconnected(self.connections)
            started()

        with self.pool.opened():
            await self.connections.run(close_timeout, connected)

    def writer(self, table: Table[Any]) -> TableWriter:
        """Return the `TableWriter` that builds a table's new rows and caches its schema."""
        if (writer := self._writers.get(table)) is None:
            writer = self._writers[table] = TableWriter(self.dialect.catalog, self.dialect.inserter, table)
        return writer

    async def execute[P: Operation](
        self, operation: P, lane: Lane, on_done: Callable[[Submission[P]], None] | None = None
    ) -> Submission[P]:
        """Run an operation on the publishing connection, waiting while the broker restarts. Raises `NotConnected`.

        Cancellation: an operation that has started continues in the background.
        """
        while True:  # until the broker's restart policy gives up
            await self.broker.until_up()
            await trio.lowlevel.checkpoint_if_cancelled()
            self.dialect.check_allowed()  # The broker may have been open before Django's tests began.
            submission = Submission(operation, lane, on_done)
            if error := self_deadlock(self.dialect):
                submission.finish(error)
                return submission
            submission.on_long_wait = partial(self._report_long_wait, PROBLEMS.get())
            try:
                await self.connections.publishing.execute(submission)
            finally:
                submission.on_long_wait = None
                if submission.blocked_at is not None:
                    self._long_waits.end(submission)
            if not isinstance(submission.error, ConnectionBroken):
                return submission
            if submission.uncertain and not operation.resume():  # A repeat could apply it twice.
                return submission

    def _report_long_wait(self, caller: Problems | None, submission: Submission[Any]) -> None:
        """Report a long wait for a lock to the subscription that made the call, or else to a consumer of its table."""
        table = self.dialect.canonical(submission.lane.table or "")
        consumers = (problems for (name, _), problems in self._problems.items() if name == table)
        self._long_waits.report(submission, caller or next(consumers, None))

    async def call[T](
        self, function: Callable[[Any], Awaitable[T]], doing: str, *, idempotent: bool = True, table: str | None = None
    ) -> T:
        """Call a function with a publishing session. Return its result or raise a `LinkError` that starts with `doing`.

        The function is repeated after a conflict, so it must not do that itself. On SQLite it can be repeated even
        after it has returned, if another operation of the same transaction fails. It must therefore return its
        progress, and leave it to the caller to record that.
        """
        call = Call(lambda session: retrying(session, partial(function, session)), idempotent=idempotent)
        return await self.result_of(call, Lane(table, max_connections=2, may_only_read=True), doing)

    async def result_of[T](self, call: Call[T], lane: Lane, doing: str) -> T:
        """Run a `Call` with `execute`, and return its result or raise a `LinkError` that starts with `doing`."""
        submission = await self.execute(call, lane)
        if submission.uncertain and not call.resume():
            raise LinkBroken(
                f"{doing}: {submission.error}; the write may or may not have been committed"
            ) from submission.error
        if submission.gave_up_on_lock and not call.resume():  # as for a publish
            raise LinkBroken(f"{doing}: {submission.error}")
        submission.check(doing)
        return submission.operation.result

    async def begin_when_available(self, begin: Callable[[], Awaitable[None]], doing: str) -> None:
        """Repeat the beginning of a transaction for as long as the database is at fault, and report why.

        Raises `NotConnected` if the broker is closed, or gives up. Cancellation: as for `begin`.
        """
        problems = PROBLEMS.get()
        reporter = object()
        failures = 0
        started = trio.current_time()
        reported = False
        try:
            while True:
                await self.broker.until_up()
                try:
                    await begin()
                    break
                except (SessionError, LinkRefused) as error:
                    if isinstance(error, SessionError) and not is_transient(error):
                        raise
                    failure = error

                if not is_contention(failure) or trio.current_time() >= started + TIMING.statement:
                    if problems is not None:
                        problems.degrade(doing, failure, reporter)
                        if isinstance(failure, Disconnected):
                            problems.unavailable(doing, failure)
                    elif not reported:
                        log.warning("%s: %s is waiting for the database: %s", self.dialect.name, doing, failure)
                    reported = True
                    with suppress(OperationFailed):  # like `probe`, but the next attempt waits for the reconnection
                        await self.call(_ping, doing)
                failures += 1
                await trio.sleep(jitter(backoff(failures, first=_FIRST_PAUSE, maximum=TIMING.reconnect_interval)))

            if problems is not None:
                problems.available(doing)
                if reported:
                    problems.recover(doing)
        finally:
            if problems is not None and reported:
                problems.withdraw(doing, reporter)

    async def until_answering(self) -> bool:
        """Wait until the database answers a query on a shared connection, and return whether it did.

        The caller keeps half of the time that is left until its deadline. Cancellation: no effect.
        """
        end = wait_until(trio.current_time(), trio.current_effective_deadline())
        with trio.move_on_at(end), suppress(LinkError):
            await self.call(_ping, "waiting for the database")
            return True
        return False

    def probe(self) -> None:
        """Ping the database in the background. Otherwise an idle broker would not notice an outage, or ever give up."""
        if self.broker.state is not ConnectionState.UP:
            return
        if not self._probe or self._probe.done.is_set():
            self._probe = Submission(Call(_ping, idempotent=True))
            self.connections.publishing.submit(self._probe)

    @contextmanager
    def attached(self, store: QueueStore[Any], schedule: PollSchedule) -> Generator[Consumer]:
        """Register a queue's consumer for the block. Raises `LinkRefused` if this broker already has one."""
        spec = store.queue.spec
        name = self.dialect.canonical(spec.table.name)
        group = spec.group
        checking = CHECKING.get()
        attached: _Attached = self._attached if checking is None else checking.setdefault(self, {})
        for other, _ in _consumers(attached, name, group):
            what = f"table {spec.table.name!r}" if group is None else f"group {group!r} of table {spec.table.name!r}"
            raise LinkRefused(
                f"subscription {spec.subscription!r}: {what} is already consumed on this broker by subscription "
                f"{other!r}; raise that subscription's concurrency, or use a second SqlBroker"
            )

        attached[name, group] = (spec.subscription, schedule)
        self._problems[name, schedule] = PROBLEMS.get()
        if isinstance(spec.strategy, Lease):
            schedule.shared = self._next_polls
            schedule.merged_poll = self._merged_poll
            schedule.notified_queues = self._notified_queues
        if schedule.automatic and self.dialect.polls_eagerly:
            schedule.eager = attached.__len__
        consumer = Consumer(store, schedule)
        self._consumers[consumer] = None

        try:
            self._register(consumer)
            yield consumer
        finally:
            consumer.registrations.close()
            consumer.reconnected = None
            self._merged_poll.leave(store)
            schedule.look_ahead = None
            del self._consumers[consumer]
            del attached[name, group]
            del self._problems[name, schedule]

    def _register(self, consumer: Consumer) -> None:
        """Tie a consumer to the current connections, instead of any earlier ones."""
        connections = self.connections
        store = consumer.store
        schedule = consumer.schedule
        spec = store.queue.spec
        name = self.dialect.canonical(spec.table.name)
        consumer.registrations.close()

        store.waits = self._lock_waits[name]
        if spec.dead_letter is not None:
            store.dead_waits = self._lock_waits[self.dialect.canonical(spec.dead_letter)]
        schedule.look_ahead = LookAhead(store, connections.queues, self._attached.__len__, schedule.expect)
        consumer.registrations.callback(schedule.look_ahead.close)
        connections.notifier.listen(name, spec.subscription, automatic=schedule.automatic)
        consumer.registrations.enter_context(connections.in_use(outlives_failure=isinstance(spec.strategy, Lease)))

    def _notified_queues(self) -> int:
        return len(self._attached) if self.connections.notifier.listening else 0

    def catch_up(self, table: str) -> None:
        """Make a table's consumers poll, because notifications may have been missed."""
        for _, schedule in _consumers(self._attached, table, None):
            schedule.catch_up()

    def look_again(self, table: str) -> None:
        """Make a table's consumers poll shortly, because rows may be about to commit without a notification."""
        for _, schedule in _consumers(self._attached, table, None):
            schedule.look_again()

    def changed(self) -> int:
        """Tell all consumers that something was written to the database, and return their number."""
        for _, schedule in self._attached.values():
            schedule.changed()
        return len(self._attached)

    def wake(self, table: str, group: str | None) -> None:
        """Make this broker's consumers of a table poll now: those of one group, or all of them if `group` is None."""
        for _, schedule in _consumers(self._attached, self._canonical(table), group):
            schedule.wake()

    def published(self, table: str, group: str | None) -> None:
        """Announce new rows, to this process and to others."""
        self.wake(table, group)
        self.connections.notifier.notify(self._canonical(table), group)

    async def insert_and_notify(
        self, session: Session, insert: Callable[[], Awaitable[Result]], table: str, group: str | None
    ) -> tuple[Result, bool]:
        """Run an insert, and tell other processes in its round trip if possible; see `Notifier.insert_and_notify`."""
        return await self.connections.notifier.insert_and_notify(session, insert, self._canonical(table), group)


async def _ping(session: Session) -> None:
    await session.execute("SELECT 1")


def _consumers(attached: _Attached, name: str, group: str | None) -> list[tuple[str, PollSchedule]]:
    """Return the name and poll schedule of each subscription that consumes a group, or with None a whole table."""
    if consumer := attached.get((name, group)) or attached.get((name, None)):
        return [consumer]
    if group is not None:
        return []
    return [each for (table, _), each in attached.items() if table == name]
