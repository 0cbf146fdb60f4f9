"""The in-memory broker, with methods for inspecting queues and injecting faults."""

import math
from collections.abc import Iterable
from random import Random
from typing import Any

import trio

from links.abc import (
    ConnectionState,
    InSets,
    JobQueue,
    LimitStore,
    Publisher,
    QueueAdmin,
    SetStore,
    SettlementMode,
    Source,
)
from links.either_loop import in_brokers_run, on_either_loop
from links.errors import ConnectionBroken, LinkBroken, LinkRefused
from links.local_limits import LocalLimitStore
from links.memory.admin import MemoryAdmin
from links.memory.history import MemoryHistory
from links.memory.message import HoldingLink
from links.memory.publisher import MemoryPublisher
from links.memory.sets import MemorySets
from links.memory.source import MemoryQueue
from links.memory.store import MemoryStore, StoringBroker
from links.memory.tested import TestedStores
from settlement.attempts import RETRY_HEADER
from settlement.delays import Native
from settlement.delivery import OutgoingMessage
from settlement.memory import Delays
from settlement.outcomes import Duration
from settlement.outcomes import seconds as _seconds
from settlement.sets import SetRoles

_NATIVE = Native()


class MemoryBroker(StoringBroker):
    """A broker that keeps its queues in memory.

    Applications pass it to `actors.App`, or call `queue` and `publisher`. Tests can also `fill` a queue, inspect it
    with methods such as `ready`, inject faults with methods such as `sever`, and `set_time`. `run` is for the
    runtime.

    A queue is created on first use. Messages survive reconnects, and last as long as this object. Leases and delays use
    trio's clock. The methods that inspect queues or inject faults are synchronous and take effect immediately. They
    can be called under trio, under asyncio and from any thread. Under `App.testing`, a fault in a queue that nothing
    has used by the end of the block raises `ValueError` there.

    Args:
        name: The name to show in errors and logs.
        retry_header: The name of the header in which retry copies count attempts.
        rng: The random generator that decides which settlements `break_calls` lets through. The default has a fixed
            seed.
        log: Whether to record every queue event in the `log` attribute. Dead letters and replays then get new ids.

    Attributes:
        log: The list of recorded queue events, oldest first, or None if recording is off. Print it to see what has
            happened to a message; the classes of its entries are private. Assign a list at any time to start recording.
        published: The total number of messages stored so far.
        severed: A `trio.Event` that is set while there is no connection.
        retry_header: The name of the retry-count header.
    """

    job_options = frozenset(
        {"unique_key", "priority", "ordered", "fair", "member", "closing", "tracked", "delay", "due", "lease"}
    )

    def __init__(
        self,
        name: str = "memory",
        *,
        retry_header: str = RETRY_HEADER,
        rng: Random | None = None,
        log: bool = False,
    ) -> None:
        super().__init__(name, retry_header=retry_header, rng=rng or Random(0), log=log)  # noqa: S311 -- not a secret
        self._refusing = False
        self._broken_connects = 0
        self._limit_stores: dict[str, LimitStore] = {}
        self._sets = MemorySets(self)
        self._used_names: set[str] = set()
        """The queues for which a source or a publisher has been created, and those of jobs' dead letters."""
        self._faulty_names: set[str] = set()
        """The queues into which faults have been injected since the latest test began."""

    def __repr__(self) -> str:
        return f"<MemoryBroker {self.name}: {self.state.value}, {len(self._stores)} queues>"

    # --- sources and publishers

    def queue(
        self,
        name: str,
        *,
        delays: Delays = _NATIVE,
        lease: Duration | None = None,
        limit: int | None = None,
        settles: SettlementMode = SettlementMode.TOGETHER,
    ) -> MemoryQueue:
        """Create a source that consumes a queue.

        Args:
            name: The queue name.
            delays: How `RetryAfter` is implemented. With `Native()`, the default, the queue delays the message.
                `Copies()` imitates the AMQP default.
            lease: How long a delivery is reserved unless renewed, in seconds or as a `timedelta`. If None, it is
                reserved until the link closes.
            limit: The maximum number of unsettled deliveries. Defaults to 2 × concurrency × batch size.
            settles: How the runtime groups settlements.

        Returns:
            A source to pass to a subscription.

        Raises:
            ValueError: If `name` is empty, `delays` is unsupported, or `lease` or `limit` is not positive.
        """
        self._used_names.add(name)
        return MemoryQueue(self, name, delays=delays, lease=lease, limit=limit, settles=settles)

    def publisher(self, to: str) -> MemoryPublisher:
        """Create a publisher.

        Args:
            to: The queue name. The first message creates the queue.

        Returns:
            A publisher that works while this broker is open.

        Raises:
            ValueError: If `to` is empty.
        """
        self._used_names.add(to)
        return MemoryPublisher(self, to)

    # --- filling and inspecting queues

    @in_brokers_run
    def fill(self, name: str, messages: Iterable[OutgoingMessage | bytes]) -> None:
        """Add messages to a queue directly. This needs no connection and ignores injected faults.

        Args:
            name: The queue name.
            messages: The messages, or just their bodies.

        Raises:
            PublishNotAccepted: If a message is invalid. The messages before it are stored.
        """
        store = self.store(name)
        for message in messages:
            store.add(OutgoingMessage(message) if isinstance(message, bytes) else message)
        store.wake()

    @in_brokers_run
    def ready(self, name: str) -> list[OutgoingMessage]:
        """Return the messages of queue `name` that can be delivered now, in order. This ignores turns and limits."""
        return [message.as_outgoing() for message in self.store(name).ready()]

    @in_brokers_run
    def delayed(self, name: str) -> list[OutgoingMessage]:
        """Return the messages of queue `name` that are not due yet, earliest first."""
        store = self.store(name)
        store.process_due()
        return [message.as_outgoing() for _, _, message in sorted(store.delayed, key=lambda entry: entry[:2])]

    @in_brokers_run
    def unsettled(self, name: str) -> int:
        """Return the number of unsettled deliveries of queue `name`."""
        self.store(name).process_due()
        return self.store(name).unsettled

    @in_brokers_run
    def held(self, name: str) -> list[str]:
        """Return the ids of the unsettled deliveries of queue `name`."""
        self.store(name).process_due()
        return [message.id for link in self.store(name).links for message in link.unsettled.values()]

    @in_brokers_run
    def most_unsettled(self, name: str) -> int:
        """Return the highest number of deliveries that one link to queue `name` has had in flight.

        Deliveries that were abandoned after a failed settlement are excluded, because they occupy no in-flight slot.
        """
        return self.store(name).most_unsettled

    @on_either_loop(lambda self: self)
    async def until_empty(self, name: str) -> None:
        """Wait until a queue has no ready, delayed or unsettled messages.

        Args:
            name: The queue name.

        Cancellation:
            Has no effect on the queue.
        """
        await trio.lowlevel.checkpoint()
        while not self.store(name).is_empty:
            await self.store(name).emptied.park()

    # --- fault injection

    @in_brokers_run
    def sever(self, name: str) -> None:
        """Fail every link to queue `name` with `LinkBroken`, and requeue their unsettled deliveries."""
        for link in self._links(name):
            link.end(LinkBroken, "severed")

    @in_brokers_run
    def sever_connection(self) -> None:
        """Fail the current connection, if any. `run` and the calls of every link raise `ConnectionBroken`."""
        self._disconnect("the connection was severed")

    @in_brokers_run
    def sever_delivery(self, name: str, id: str) -> bool:  # noqa: A002 -- as Delivery.id
        """Simulate the loss of one delivery's dedicated connection, which requeues the message.

        Args:
            name: The queue name.
            id: The `Delivery.id`.

        Returns:
            True if a link in `SettlementMode.ALONE` held the delivery. Otherwise False, and nothing happens.
        """
        for link in self._links(name):
            for received, message in link.unsettled.items():
                if message.id == id and link.settles is SettlementMode.ALONE:
                    link.sever(received)
                    return True
        return False

    @in_brokers_run
    def expire(self, name: str) -> None:
        """Expire every lease on queue `name` now, and requeue those messages."""
        store = self._faulty(name)
        for link in self._links(name):
            if link.lease is not None:
                for received in [*link.unsettled]:
                    store.return_unsettled(link.release(received), "lease expired")
        store.wake()

    @in_brokers_run
    def break_calls(self, name: str, n: int = 1) -> None:
        """Fail the next calls of `receive`, `extend` or `settle`, including those in progress. The link stays usable.

        `receive` and `extend` raise `OperationFailed`. `settle` returns `SettlementUnknown` for every delivery, and
        applies a random subset. The rest stay unsettled until their lease expires or the link closes.

        Args:
            name: The queue name.
            n: The number of calls to fail.
        """
        store = self._faulty(name)
        store.faults.broken_calls += n
        store.wake()

    @in_brokers_run
    def refuse_settlements(self, name: str, n: int = 1) -> None:
        """Fail the next `n` settlements on queue `name` with `NotApplied`. Their deliveries stay unsettled."""
        self._faulty(name).faults.refused_settlements += n

    @in_brokers_run
    def lose_confirmations(self, name: str, n: int = 1) -> None:
        """Make the next `n` publishes to queue `name` store their message and then raise `LinkBroken`."""
        self._faulty(name).faults.lost_confirmations += n

    @in_brokers_run
    def slow_settlements(self, name: str, seconds: Duration) -> None:
        """Add latency to every later `settle` call. Settlements take effect at the end of the call.

        Args:
            name: The queue name.
            seconds: The latency, in seconds or as a `timedelta`. 0 removes it, and `math.inf` makes the call hang.

        Raises:
            ValueError: If `seconds` is negative or NaN.
        """
        self._faulty(name).faults.slow_settlements = _latency(seconds)

    @in_brokers_run
    def slow_extensions(self, name: str, seconds: Duration) -> None:
        """Add latency to every later lease renewal.

        Args:
            name: The queue name.
            seconds: The latency, in seconds or as a `timedelta`. 0 removes it, and `math.inf` makes the call hang.

        Raises:
            ValueError: If `seconds` is negative or NaN.
        """
        self._faulty(name).faults.slow_extensions = _latency(seconds)

    @in_brokers_run
    def slow_publishes(self, name: str, seconds: Duration) -> None:
        """Add latency to every later publish. The message is stored at the end of the call.

        Args:
            name: The queue name.
            seconds: The latency, in seconds or as a `timedelta`. 0 removes it, and `math.inf` makes the call hang.

        Raises:
            ValueError: If `seconds` is negative or NaN.
        """
        self._faulty(name).faults.slow_publishes = _latency(seconds)

    @in_brokers_run
    def close(self, name: str) -> None:
        """Make publishing to queue `name` raise `PublishNotAccepted` until `reopen` is called."""
        self._faulty(name).faults.closed = True

    @in_brokers_run
    def reopen(self, name: str) -> None:
        """Let queue `name` accept messages again after `close`."""
        self._faulty(name).faults.closed = False

    @in_brokers_run
    def refuse(self, name: str) -> None:
        """Make attaching to queue `name` raise `LinkRefused` until `admit` is called. Existing links keep working."""
        self._faulty(name).faults.refusing = True

    @in_brokers_run
    def admit(self, name: str) -> None:
        """Let queue `name` accept links again after `refuse`."""
        self._faulty(name).faults.refusing = False

    @in_brokers_run
    def break_attaches(self, name: str, n: int = 1) -> None:
        """Fail the next `n` attempts to attach to queue `name` with `LinkBroken`."""
        self._faulty(name).faults.broken_attaches += n

    @in_brokers_run
    def refuse_connection(self) -> None:
        """Make connecting raise `LinkRefused` until `admit_connection` is called. An existing connection stays up."""
        self._refusing = True

    @in_brokers_run
    def admit_connection(self) -> None:
        """Accept connections again after `refuse_connection`."""
        self._refusing = False

    @in_brokers_run
    def break_connects(self, n: int = 1) -> None:
        """Fail the next `n` connection attempts with `ConnectionBroken`."""
        self._broken_connects += n

    # --- for the runtime

    async def run(
        self,
        close_timeout: float = 5.0,  # noqa: ARG002 -- closing takes no time
        *,
        task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """For the runtime: simulate one connection; see `links.abc.Broker.run`.

        Cancellation:
            Links that are still attached fail immediately with `ConnectionBroken`.
        """
        await trio.lowlevel.checkpoint()
        if self._refusing:
            raise LinkRefused(f"{self.name} refuses connections until admit_connection() is called")
        if self._broken_connects:
            self._broken_connects -= 1
            raise ConnectionBroken(f"{self.name}: connection attempt failed (injected by break_connects)")
        severed = self.severed = trio.Event()
        try:
            with self.up():
                if self._date is not None:
                    self.current_time()  # A time that was set outside trio begins to advance.
                task_status.started()
                await severed.wait()
        finally:
            self._disconnect("the connection was closed")
        raise ConnectionBroken(f"{self.name}: the connection was severed (injected by sever_connection)")

    def admin(self, queue: Source[Any] | Publisher) -> QueueAdmin:
        """For the runtime: return the hooks that `actors.admin` uses; see `links.abc.Broker.admin`."""
        return MemoryAdmin(self.queue(queue.name), self.store(queue.name))

    def job_queue(self, name: str, source: Source[Any] | None, **options: Any) -> JobQueue:
        """For the runtime: give a job the queue of its name; see `links.abc.Broker.job_queue`."""
        lease = options.pop("lease", None)
        if lease is not None and source is not None:
            raise ValueError(
                f"job {name!r} cannot have lease={lease:g}, because its source decides that; pass it to broker.queue(…)"
            )
        fair = options.pop("fair", False)
        ordered = options.pop("ordered", False)
        roles = SetRoles(options.pop("member", False), options.pop("closing", False))
        if roles.closing:
            self.closing_stores[name] = self.store(name)
        if roles.member:
            self.member_queues.add(name)
        tracked = options.pop("tracked", None)
        if fair or ordered or any(roles) or tracked is not None:  # `Job` refuses these together with a source.
            in_sets = InSets(self._sets, roles) if any(roles) else None
            source = MemoryQueue(
                self,
                name,
                delays=_NATIVE,
                lease=lease,
                limit=None,
                settles=SettlementMode.TOGETHER,
                fair=fair,
                ordered=ordered,
                in_sets=in_sets,
                history=None if tracked is None else MemoryHistory(self, name, tracked),
            )
        queue = super().job_queue(name, source or self.queue(name, lease=lease), **options)
        self._used_names.add(str(queue.dead_letter))
        return queue

    def queues_for_test(self) -> TestedStores:
        """For the runtime: return a new view of the queues for `App.testing`."""
        self.is_tested = True
        self._faulty_names.clear()
        return TestedStores(self, self._used_names, self._faulty_names)

    def set_store(self) -> SetStore:
        """For the runtime: return the job sets of all queues."""
        return self._sets

    def limit_store(self, name: str) -> LimitStore:
        """For the runtime: return the store of limits that has this name, which the broker's runtimes share."""
        return self._limit_stores.setdefault(name, LocalLimitStore(self, name))

    # --- internals

    def _faulty(self, name: str) -> MemoryStore:
        """Return the queue into which a fault is being injected."""
        self._faulty_names.add(name)
        return self.store(name)

    def _links(self, name: str) -> list[HoldingLink]:
        return [*self._faulty(name).links]

    def _disconnect(self, reason: str) -> None:
        if self.severed.is_set():
            return
        self.severed.set()
        if self.state is ConnectionState.UP:  # don't wait for `run` to wake, or a publish could slip through
            self._become(ConnectionState.DOWN)
        for store in [*self._stores.values()]:
            for link in [*store.links]:
                link.end(ConnectionBroken, reason)


def _latency(seconds: Duration) -> float:
    return math.inf if seconds == math.inf else _seconds("seconds", seconds)
