"""The state of one in-memory queue. Everything here is synchronous.

A stored message is ready (`fresh` or `returned`), `delayed`, or unsettled on one link. After its lease expires it is
*lapsed*: that link can still settle it until another link claims it. There is no timer task: callers run `process_due`,
and sleep no later than `next_time`.

Once a fair link has attached, each claim first moves the ready messages to `turns`, which sorts them by key. Once an
ordered link has, `order` keeps the ready messages that must wait for an earlier one of their key.

A parked closing job is `delayed` for an infinite time, so it sets no timer and no test skips to it. Whichever queue
loses the last member of its set makes it ready.
"""

import itertools
import math
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import filterfalse
from random import Random
from types import MappingProxyType
from typing import Any

import attrs
import trio

from links.abc import Broker, Received
from links.base.replacing import clock_of_test
from links.either_loop import in_brokers_run
from links.errors import PublishNotAccepted
from links.memory.cancelling import Cancellations
from links.memory.key_order import KeyOrder
from links.memory.log import Entry, Published, Returned, Withdrawn
from links.memory.membership import DEAD, Membership
from links.memory.message import HoldingLink, MemoryMessage
from links.memory.tickets import Tickets
from links.memory.turns import Turns
from links.runtime import refuse_abandoned_caller
from settlement.attempts import attempt, header_count
from settlement.delivery import NO_HEADERS, Delivery, OutgoingMessage, check_message
from settlement.ledger import FinalStatus
from settlement.limits import Limit
from settlement.outcomes import PARKED, aware
from settlement.sets import PARKED_BEYOND, key_taken_outside_set, second_closing_job
from settlement.tracking import EndState

_STALE = 256
"""The number of stale entries that a lease heap may accumulate before it is rebuilt."""


@attrs.define(eq=False)
class QueueFaults:
    """The faults injected into one queue.

    Attributes:
        broken_calls: The number of link calls left to fail.
        broken_attaches: The number of attach attempts left to fail.
        refused_settlements: The number of settlements left to refuse.
        lost_confirmations: The number of messages left to store without confirming them.
        closed: Whether publishing is refused.
        refusing: Whether attaching is refused.
        slow_settlements: The latency of a settlement in seconds.
        slow_extensions: The latency of a lease renewal in seconds.
        slow_publishes: The latency of a publish in seconds.
    """

    broken_calls: int = 0
    broken_attaches: int = 0
    refused_settlements: int = 0
    lost_confirmations: int = 0
    closed: bool = False
    refusing: bool = False
    slow_settlements: float = 0.0
    slow_extensions: float = 0.0
    slow_publishes: float = 0.0


class StoringBroker(Broker):
    """The part of `MemoryBroker` that its sources and publishers use."""

    def __init__(self, name: str, *, retry_header: str, rng: Random, log: bool) -> None:
        super().__init__(name)
        self.retry_header = retry_header
        self.fault_rng = rng
        self.log: list[Entry] | None = [] if log else None
        self.is_tested = False
        """For the runtime: whether `App.testing` uses the broker."""
        self.published = 0
        """The total number of messages stored so far."""
        self.ids = defaultdict[str, Iterator[int]](partial(itertools.count, 1))
        """Each queue numbers its own messages, as a table does. Otherwise a test could rely on ids that differ."""
        self.severed = trio.Event()
        """Set while there is no connection."""
        self.severed.set()
        self.members = Membership()
        """The members of job sets that have not ended."""
        self.dead_members = Membership()
        self.closing_stores: dict[str, MemoryStore] = {}
        """For the runtime: the queues of closing jobs, by name. Their unique keys are the names of sets."""
        self.member_queues: set[str] = set()
        """For the runtime: the names of the queues whose messages can be members of sets."""
        self.cancellations = Cancellations(self)
        """For the runtime: the cancelled sets whose handlers are still running."""
        self.turns_by_limit: dict[str, list[Turns]] = {}
        """For the runtime: the queues that share each limit with `per_key=True`, by its name."""
        self._stores: dict[str, MemoryStore] = {}
        self._date: datetime | None = None
        self._date_set_at: float | None = None
        """What trio's clock showed at `_date`, or None until that clock can be read."""

    @in_brokers_run
    def set_time(self, now: datetime) -> None:
        """Set the date and time for `due` and for schedules. They advance with trio's clock, from now by default.

        Messages that are already delayed keep their remaining delay. If the broker is closed and the caller is outside
        trio, the time stands still until the broker is opened.

        Args:
            now: A timezone-aware time.

        Raises:
            ValueError: If `now` has no time zone.
        """
        self._date = aware("now", now).astimezone(UTC)
        self._date_set_at = trio.current_time() if trio.lowlevel.in_trio_run() else None
        if (clock := clock_of_test(self)) is not None:
            clock.now = self._date

    @in_brokers_run
    def current_time(self) -> datetime:
        """Return the date and time for `due` and for schedules, in UTC. `AppTest.advance` moves them."""
        if (clock := clock_of_test(self)) is not None and clock.now is not None:
            return clock.now
        date = self._date or datetime.now(UTC)
        if not trio.lowlevel.in_trio_run():
            return date
        if self._date_set_at is None:
            self._date = date
            self._date_set_at = trio.current_time()
        return date + timedelta(seconds=trio.current_time() - self._date_set_at)

    def store(self, name: str) -> MemoryStore:
        """For the runtime: return the internal state of queue `name`, creating the queue if necessary."""
        if name not in self._stores:
            self._stores[name] = MemoryStore(name, self)
        return self._stores[name]

    def closing_stores_of(self, name: str) -> list[MemoryStore]:
        """For the runtime: return the queues that have a closing job of the set `name`."""
        return [store for store in self.closing_stores.values() if name in store.unique]


class MemoryStore:
    """The messages, leases and injected faults of one queue."""

    def __init__(self, name: str, broker: StoringBroker) -> None:
        self.name = name
        self.broker = broker
        self.faults = QueueFaults()
        self.links: list[HoldingLink] = []
        self.fresh: deque[MemoryMessage] = deque()
        """Ready messages that were never delivered, in order. This common case avoids a heap."""
        self.returned: list[tuple[tuple[int, int], MemoryMessage]] = []
        """A heap, by rank, of ready messages that were requeued or delayed, or have a priority."""
        self.turns: Turns | None = None
        """The other ready messages and the state of their keys, or None if no fair link has ever attached."""
        self.order: KeyOrder | None = None
        """The order of each key's messages, or None if no ordered link has ever attached."""
        self.tickets: Tickets | None = None
        """The tickets of the tracked job whose queue or dead letters these are, or None."""
        self.unique: dict[str, MemoryMessage] = {}
        """The messages that have unique keys."""
        self.delayed: list[tuple[float, int, MemoryMessage]] = []
        """A heap of the messages that are not due yet, as `(due time + skipped, message number, message)`."""
        self.skipped = 0.0
        """The seconds by which a test has shortened all delays. Changing this spares a rewrite of the heap."""
        self.leases: list[tuple[float, int, Received[bytes], HoldingLink]] = []
        """A heap of leases, as `(expiry, serial, delivery, link)`. Renewals and settlements leave stale entries."""
        self.lapsed: list[tuple[int, int, Received[bytes], HoldingLink]] = []
        """A heap of the expired deliveries that no other link has claimed.

        Each entry is `(message number, serial, delivery, link)`, and can be stale.
        """
        self.has_had_members = False
        """Whether any message was a member of a job set. Until then, settling takes a faster path."""
        self._membership = broker.dead_members if name.endswith(DEAD) else broker.members
        self.most_unsettled = 0
        self.changed = trio.lowlevel.ParkingLot()
        """Link calls wait here for the queue to change."""
        self.emptied = trio.lowlevel.ParkingLot()
        self._serial = 0
        """A counter that breaks ties in the heaps of leases, because deliveries cannot be compared."""

    @property
    def log(self) -> list[Entry] | None:
        """The broker's event log, or None if recording is off."""
        return self.broker.log

    # --- publishing

    def add(self, outgoing: OutgoingMessage, after: str | None = None) -> MemoryMessage:
        """Append a message, which closes the set `after` if given. Raise `PublishNotAccepted` if it is invalid."""
        headers = _validated_headers(outgoing)
        if outgoing.member_of is not None or after is not None:
            refuse_abandoned_caller()
        broker = self.broker
        broker.published += 1
        number = broker.published
        copies = header_count(headers, broker.retry_header)
        # A log tells the messages of all queues apart by their ids.
        message_id = str(next(broker.ids[self.name.removesuffix(DEAD)]) if self.log is None else number)
        message = MemoryMessage(number, message_id, outgoing.body, headers, outgoing.key, copies, attempt(copies, 0))
        message.priority = outgoing.priority
        message.after = after
        if outgoing.original is not None and self.log is None:
            self._keep_id(message, outgoing)
        may_be_cancelled = broker.cancellations.requested and not self.name.endswith(DEAD)
        is_cancelled = may_be_cancelled and broker.cancellations.cancel_on_arrival(message, outgoing.member_of)
        if self.tickets is not None:
            self.tickets.note_arrival(self, message, outgoing)
        if is_cancelled:
            return message
        if outgoing.member_of is not None:
            message.member_of = outgoing.member_of
            self.has_had_members = True
            self._membership.add(message, self.name)
        if self.log is not None:
            self.log.append(Published(self.name, message.id))
        if self.order is not None:
            self.order.add(message)
        if outgoing.deliver_after:
            self._delay(message, outgoing.deliver_after)
        elif outgoing.priority:
            self._make_ready(message)
        elif self.order is None or not self.order.hold_up(message):
            self.fresh.append(message)
        return message

    def _keep_id(self, message: MemoryMessage, outgoing: OutgoingMessage) -> None:
        """Give a dead letter or a replay the id of its job, as real brokers do, unless a member of its set has that."""
        original: Delivery[Any] = outgoing.original
        is_move = isinstance(outgoing.original, Delivery) and (
            self.name == original.source + DEAD or original.source == self.name + DEAD
        )
        if is_move and not self._membership.has(outgoing.member_of, self.name, original.id):
            message.id = original.id

    def holder_of(self, unique_key: str, member_of: str | None) -> MemoryMessage | None:
        """Return the message that has a key. Raises `PublishNotAccepted` if it is outside a set that is given."""
        holder = self.unique.get(unique_key)
        if holder is not None and member_of is not None and holder.member_of != member_of:
            raise PublishNotAccepted(key_taken_outside_set(member_of, self.name))
        return holder

    def add_unique(self, outgoing: OutgoingMessage, unique_key: str) -> MemoryMessage | None:
        """Append and return a message, or return None if its unique key is in use. See `holder_of` for members."""
        if self.holder_of(unique_key, outgoing.member_of) is not None:
            return None
        after = unique_key if self.name in self.broker.closing_stores else None
        message = self.add(outgoing, after)
        if not message.is_withdrawn:
            self.unique[unique_key] = message
            message.unique_key = unique_key
        return message

    def add_closing(self, outgoing: OutgoingMessage, after: str) -> None:
        """Append the closing job of a set, or raise `PublishNotAccepted` if that has one in any queue."""
        self.broker.closing_stores[self.name] = self
        if others := self.broker.closing_stores_of(after):
            raise PublishNotAccepted(second_closing_job(after, others[0].name))
        self.add_unique(attrs.evolve(outgoing, deliver_after=PARKED.delay), after)

    def add_sent(self, outgoing: OutgoingMessage) -> None:
        """Append a message. If it is a dead letter or a replay, it keeps the job sets of its `original`."""
        if self.tickets is not None and self.tickets.defers(self, outgoing):
            return
        original: Delivery[Any] = outgoing.original
        is_dead_letter = isinstance(original, Delivery) and self.name == original.source + DEAD
        if is_dead_letter and original.id in self.broker.store(original.source).replaced_ids():
            return
        if not isinstance(original, Delivery) or (original.member_of is None and original.after is None):
            self.add(outgoing)
        elif is_dead_letter:
            self.add(attrs.evolve(outgoing, member_of=original.member_of), original.after)
            self.broker.members.note_move(original)
        elif original.source == self.name + DEAD:
            replayed = attrs.evolve(outgoing, member_of=original.member_of)
            if original.after is None:
                self.add(replayed)
            else:
                self.add_closing(replayed, original.after)
            self.broker.dead_members.note_move(original)
        else:
            self.add(outgoing)

    def replace(self, outgoing: OutgoingMessage, unique_key: str, *, keep_due: bool) -> None:
        """Append a message in place of any with its key, and in that one's job set.

        An unsettled message goes on, but gives up its key and is never requeued. The queue of a closing job raises
        `PublishNotAccepted`.
        """
        if self.name in self.broker.closing_stores:
            raise PublishNotAccepted(
                f"the messages of {self.name!r} close job sets, so none can be replaced, and nothing was stored; "
                "cancel the set, or give the new one another name"
            )
        replaced = self._waiting_with(unique_key)
        if replaced is not None and self.tickets is not None:
            outgoing = attrs.evolve(outgoing, ticket=self.tickets.state_of(replaced).ticket)
        if replaced is not None and keep_due:
            delay = min(self._remaining_delay(replaced), outgoing.deliver_after or 0.0)
            outgoing = attrs.evolve(outgoing, deliver_after=delay)
        holder = self.unique.get(unique_key)
        if self.name in self.broker.member_queues and (holder is None or holder.member_of is None):
            self.broker.cancellations.check_replacement_outside_sets()
        if holder is not None:
            outgoing = attrs.evolve(outgoing, member_of=holder.member_of)
            holder.is_withdrawn = holder is not replaced
            self._free_key(holder)
        added = self.add_unique(outgoing, unique_key)
        if keep_due and self.order is not None and added is not None and replaced is not None:
            self.order.move_behind(added, replaced)
        # It is removed last, so that its set is never without a member.
        if replaced is not None:
            self.remove([replaced])

    def withdraw(self, unique_key: str, *, unless_unsettled: bool = False) -> bool:
        """Remove the waiting message that has a key, and return whether there was one.

        An unsettled message goes on. It gives up its key and is never requeued, except with `unless_unsettled`.
        """
        message = self._waiting_with(unique_key)
        if message is not None:
            self.remove([message])
        elif not unless_unsettled and (holder := self.unique.get(unique_key)) is not None:
            holder.is_withdrawn = True
            self._free_key(holder)
        return message is not None

    def _waiting_with(self, unique_key: str) -> MemoryMessage | None:
        message = self.unique.get(unique_key)
        return None if any(message in link.unsettled.values() for link in self.links) else message

    def _remaining_delay(self, message: MemoryMessage) -> float:
        due = next((due for due, _, each in self.delayed if each is message), -math.inf)
        return max(due - self.skipped - trio.current_time(), 0.0)

    def remove(self, messages: Sequence[MemoryMessage]) -> None:
        """Remove stored messages. One that a link holds is only withdrawn, and stays until its handler has ended."""
        removed = set(messages)
        held: list[tuple[HoldingLink, Received[bytes]]] = []
        for link in self.links:
            for received, message in [*link.unsettled.items()]:
                if message in removed and received in link.forgotten:
                    message.is_withdrawn = False  # It is discarded with the waiting ones.
                    self.return_unsettled(link.release(received), "deleted")
                elif message in removed:
                    removed.remove(message)
                    message.is_withdrawn = True
                    held.append((link, received))
        self.fresh = deque(filterfalse(removed.__contains__, self.fresh))
        # A sorted list is a heap.
        self.returned = sorted((rank, each) for rank, each in self.returned if each not in removed)
        self.delayed = sorted((due, number, each) for due, number, each in self.delayed if each not in removed)
        if self.turns is not None:
            self.turns.remove(removed)
        if self.order is not None:
            self.order.held_up -= removed
        for message in messages:
            self._free_key(message)  # First for all, so that no removed closing job is woken.
        for message in filter(removed.__contains__, messages):
            self._discard(message)
        for link, received in held:
            link.lost(received, FinalStatus.CANCELLED)

    def _discard(self, message: MemoryMessage) -> None:
        self.note_end(message, "cancelled")
        if self.log is not None:
            self.log.append(Withdrawn(self.name, message.id))

    def is_replaced(self, message: MemoryMessage) -> bool:
        """Return whether a message is withdrawn on its own, and not with its set. Its failure makes no dead letter."""
        return message.is_withdrawn and not self.broker.cancellations.waits_for(message)

    def replaced_ids(self) -> set[str]:
        """Return the ids of the unsettled messages for which `is_replaced` holds."""
        return {each.id for link in self.links for each in link.unsettled.values() if self.is_replaced(each)}

    def end_delays(self, messages: Sequence[MemoryMessage]) -> None:
        """Make these messages ready now, if they are delayed. The caller must then call `wake`."""
        chosen = set(messages)
        for *_, message in self.delayed:
            if message in chosen:
                message.is_parked = False
                self.requeue(message, counted=False)
        self.delayed = sorted((due, number, each) for due, number, each in self.delayed if each not in chosen)

    def note_end(self, message: MemoryMessage, ending: EndState) -> None:
        """Note that a message has left the queue for good. This frees its keys, and may end its job set."""
        if self.tickets is not None:
            self.tickets.note_end(self, message, ending)
        self._free_key(message)
        if self.order is not None and (following := self.order.remove(message)) is not None:
            self.fresh.append(following)  # It goes last, so that the keys take turns.
            self.wake()
        self.broker.cancellations.note_end(message)
        name = message.member_of
        if name is None:
            return
        self._membership.remove(message, self.name)
        if name not in self.broker.members:
            for store in self.broker.closing_stores_of(name):
                store.unpark(store.unique[name])

    def unpark(self, message: MemoryMessage) -> None:
        """Make a closing job ready, if it is parked."""
        if message.is_parked:
            message.is_parked = False
            _remove_from_heap(self.delayed, self.delayed.index((math.inf, message.number, message)))
            self.requeue(message, counted=False)
            self.wake()

    def _free_key(self, message: MemoryMessage) -> None:
        """Let another message have this one's unique key, if it has one."""
        if message.unique_key is not None:
            del self.unique[message.unique_key]
            if message.tracked is not None:
                message.tracked.freed_key = message.unique_key
            message.unique_key = None
            message.after = None

    # --- delivering

    def take(self, limit: int, link: HoldingLink) -> list[MemoryMessage]:
        """Remove up to `limit` ready messages in order. A link never reclaims its own expired deliveries."""
        fresh = self.fresh
        returned = self.returned
        if self.lapsed:
            self._requeue_lapsed(limit, link)
        if self.turns is not None:
            self.wake()  # Requeueing an expired delivery may have freed a slot for which a fair link waits.
            return self.by_key().take_oldest(limit)
        if not returned:
            return [fresh.popleft() for _ in range(min(limit, len(fresh)))]
        # Both `returned` and `fresh` yield their lowest rank first, so they are merged.
        taken: list[MemoryMessage] = []
        while len(taken) < limit and (returned or fresh):
            if not fresh or (returned and returned[0][0] < fresh[0].rank):
                _, message = heappop(returned)
                taken.append(message)
            else:
                taken.append(fresh.popleft())
        return taken

    def keep_order(self) -> None:
        """From now on, deliver each message only after the earlier ones of its key have left the queue."""
        if self.order is not None:
            return
        order = KeyOrder()
        ready = [*self.fresh, *(message for _, message in self.returned)]
        unsettled = [message for link in self.links for message in link.unsettled.values()]
        others = [*(message for *_, message in self.delayed), *(() if self.turns is None else self.turns.lines)]
        for message in sorted([*unsettled, *ready, *others], key=lambda message: message.number):
            order.add(message)
        self.fresh = deque(filterfalse(order.hold_up, self.fresh))
        self.returned = sorted((rank, each) for rank, each in self.returned if not order.hold_up(each))
        self.order = order

    def by_key(self) -> Turns:
        """Return `turns`, after creating it if necessary, and moving all the ready messages there."""
        if self.turns is None:
            unsettled = (each for link in self.links for each in link.unsettled.values())
            self.turns = Turns(self, self.broker.turns_by_limit, unsettled, self._take_over)
            for *_, received, holder in sorted(self.lapsed, key=lambda entry: entry[:2]):
                if holder.is_lapsed(received):
                    self.turns.lapse(received, holder)
        while self.returned:
            _, message = heappop(self.returned)
            self.turns.add(message)
        while self.fresh:
            self.turns.add(self.fresh.popleft())
        return self.turns

    def _take_over(self, received: Received[bytes], holder: HoldingLink) -> MemoryMessage:
        """Take an expired delivery from its link, and return its message for the next delivery."""
        message = holder.release(received)
        message.count_delivery()
        if self.log is not None:
            self.log.append(Returned(self.name, message.id, "lease expired", counted=True))
        return message

    def _requeue_lapsed(self, limit: int, link: HoldingLink) -> None:
        """Requeue up to `limit` expired deliveries that other links hold."""
        held: list[tuple[int, int, Received[bytes], HoldingLink]] = []
        while limit and self.lapsed:
            entry = heappop(self.lapsed)
            _, _, received, holder = entry
            if not holder.is_lapsed(received):
                continue
            if holder is link:
                held.append(entry)
            else:
                self.requeue(self._take_over(received, holder), counted=False)
                limit -= 1
        for each in held:
            heappush(self.lapsed, each)

    def claimable(self, link: HoldingLink) -> bool:
        """Return whether another link holds an expired delivery that `link` could claim."""
        return any(holder is not link and holder.is_lapsed(received) for *_, received, holder in self.lapsed)

    def track_leases(self, deliveries: Sequence[Received[bytes]], expires: float, link: HoldingLink) -> None:
        """Record when the leases of these deliveries expire."""
        if len(self.leases) > 2 * self.unsettled + _STALE:
            self.leases = [
                (expiry, serial, each, holder)
                for expiry, serial, each, holder in self.leases
                if each in holder.unsettled
            ]
            heapify(self.leases)
        for received in deliveries:
            self._serial += 1
            heappush(self.leases, (expires, self._serial, received, link))

    # --- requeueing

    def requeue(self, message: MemoryMessage, *, delay: float = 0.0, counted: bool = True) -> None:
        """Return a message to its original position, now or after `delay`, or discard it if it is withdrawn.

        The caller must then call `wake`.
        """
        if message.is_withdrawn:
            self._discard(message)
            return
        message.has_moved = False
        if message.tracked is not None:
            message.tracked.end_claim()
        if counted:
            message.count_delivery()
        if delay:
            self._delay(message, delay)
        else:
            self._make_ready(message)

    def _make_ready(self, message: MemoryMessage) -> None:
        if self.order is None or not self.order.hold_up(message):
            heappush(self.returned, (message.rank, message))

    def return_unsettled(self, message: MemoryMessage, reason: str, *, counted: bool = True) -> None:
        """Requeue a message that was not settled, and log the reason."""
        if self.log is not None:
            self.log.append(Returned(self.name, message.id, reason, counted))
        self.requeue(message, counted=counted)

    def wake(self) -> None:
        """Wake the waiting tasks so that they check the queue again."""
        if self.changed:
            self.changed.unpark_all()
        if self.emptied and self.is_empty:
            self.emptied.unpark_all()

    # --- time

    def _delay(self, message: MemoryMessage, delay: float) -> None:
        if message.after is not None and delay > PARKED_BEYOND:
            self._park(message, message.after)
            return
        if self.next_due == math.inf:
            self.skipped = 0.0  # After a huge delay, the sum would be too coarse for short ones.
        heappush(self.delayed, (trio.current_time() + delay + self.skipped, message.number, message))

    def _park(self, message: MemoryMessage, after: str) -> None:
        """Let a closing job wait for the set `after`, or make it ready if that has no member."""
        if after in self.broker.members:
            message.is_parked = True
            heappush(self.delayed, (math.inf, message.number, message))
        else:
            self._make_ready(message)

    @property
    def next_due(self) -> float:
        """When the first delay ends, on trio's clock. It is infinite if only parked jobs are delayed, or none."""
        return self.delayed[0][0] - self.skipped if self.delayed else math.inf

    def skip_to(self, time: float, now: float) -> None:
        """End the delays that last until `time` at most, and shorten the others as much. The caller must `wake`."""
        self._end_delays_until(max(time, now))
        self.skipped += max(time - now, 0.0)

    def _end_delays_until(self, time: float) -> None:
        while self.delayed and self.next_due <= time:
            *_, message = heappop(self.delayed)
            self._make_ready(message)

    def process_due(self) -> None:
        """Process due messages and expired leases. Outside `trio.run` there is no clock, so do nothing.

        Waiting tasks need no notification, because they time out at `next_time`.
        """
        if not (self.delayed or self.leases) or not trio.lowlevel.in_trio_run():
            return
        now = trio.current_time()
        self._end_delays_until(now)
        while self.leases and self.leases[0][0] <= now:
            _, serial, received, link = heappop(self.leases)
            if received not in link.unsettled or received.expires is None:
                continue
            if received.expires > now:  # extended meanwhile
                heappush(self.leases, (received.expires, serial, received, link))
            else:
                self.lapse(received, link)

    def lapse(self, received: Received[bytes], link: HoldingLink) -> None:
        """Let other links claim an expired delivery. If its link has abandoned it, requeue it for any link."""
        if received in link.forgotten or link.unsettled[received].is_withdrawn:
            self.return_unsettled(link.release(received), "lease expired")
            return
        if len(self.lapsed) > _STALE:
            self.lapsed = [
                (number, serial, each, holder) for number, serial, each, holder in self.lapsed if holder.is_lapsed(each)
            ]
            heapify(self.lapsed)
        self._serial += 1
        heappush(self.lapsed, (link.unsettled[received].number, self._serial, received, link))
        if self.turns is not None:
            self.turns.lapse(received, link)

    def next_time(self) -> float:
        """Return the earliest time at which a delay may end or a lease may expire."""
        due = self.next_due
        while self.leases:
            expiry, _, received, link = self.leases[0]
            if received in link.unsettled:
                return min(due, expiry)
            heappop(self.leases)
        return due

    # --- inspection

    @property
    def unsettled(self) -> int:
        """The number of unsettled deliveries on all links."""
        return sum(len(link.unsettled) for link in self.links)

    @property
    def is_empty(self) -> bool:
        """Whether the queue has no ready, delayed or unsettled messages."""
        return not (self.ready_count or self.delayed or self.unsettled)

    @property
    def ready_count(self) -> int:
        """The number of ready messages, including those that a key's limit or order holds back."""
        by_key = 0 if self.turns is None else len(self.turns.lines)
        return len(self.fresh) + len(self.returned) + by_key + len(self._held_up)

    @property
    def _held_up(self) -> Collection[MemoryMessage]:
        return () if self.order is None else self.order.held_up

    def can_start(self, limit: Limit | None) -> bool:
        """Return whether a ready message can start under a limit for each key, or with None under no limit."""
        if limit is None:
            return self.ready_count > len(self._held_up)
        return self.by_key().can_start(limit, trio.current_time())

    def ready(self) -> list[MemoryMessage]:
        """Return the ready messages in the order in which a link that ignores keys receives them."""
        self.process_due()
        by_key = () if self.turns is None else self.turns.lines
        returned = (message for _, message in self.returned)
        return sorted((*returned, *self.fresh, *by_key, *self._held_up), key=lambda message: message.rank)


def _remove_from_heap(heap: list[Any], index: int) -> None:
    """Remove an entry in logarithmic time, by moving its ancestors down one level and popping the vacant root."""
    while index:
        parent = (index - 1) // 2
        heap[index] = heap[parent]
        index = parent
    heappop(heap)


def _validated_headers(outgoing: OutgoingMessage) -> Mapping[str, bytes]:
    """Validate a message and return an immutable copy of its headers."""
    try:
        check_message(outgoing, priorities=True, sets=True)
    except ValueError as error:
        raise PublishNotAccepted(str(error)) from None
    return NO_HEADERS if outgoing.headers is NO_HEADERS else MappingProxyType(dict(outgoing.headers))
