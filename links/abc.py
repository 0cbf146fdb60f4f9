"""The interface that a transport implements.

A `Broker` manages the connection. A `Source` describes a queue on it, and attaches a `Link` that receives and settles
messages. A `Publisher` sends messages. The runtime passes all durations to these classes as seconds.

The members come in three tiers, in this order within each class:

* Every transport implements the abstract methods, and should consider `Link.give_back`, `forget`, `until_broken` and
  `degraded`, and `Source.check`.
* Each capability has a few members of its own: leases, confirmation, returns that use no attempt, handler transactions,
  stored delays, and delivery at most once. Jobs need `JobQueue` and `Creation`, and the operator tools `QueueAdmin`.
* `Link.spreads`, `pipelines`, `settle_alone`, `overlap_from` and `prefetch`, and `Publisher.start_publish` and
  `pipelines_keys`, only tune the speed.

The runtime asks nothing of a transport that is not declared here. Limits, job sets, tracked jobs, pauses, the commands
for waiting jobs, and `App.testing(broker=…)` are for the built-in transports only. Their members have defaults too, but
the classes that they exchange are not exported, and may change in any release.

Each async method documents the effect of cancelling it. A link may shield only three operations from cancellation, each
with a deadline: closing, releasing the messages of an interrupted `receive`, and a SQL settlement with its COMMIT or
ROLLBACK.
"""

import math
import os
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator, Hashable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from datetime import datetime
from enum import Enum
from typing import Any, Final, NamedTuple, NoReturn, Protocol, cast, runtime_checkable

import attrs
import trio

from links.base.background import in_background
from links.base.forks import check_not_forked
from links.base.logs import log, log_fields
from links.base.publishing import Confirmation, publish_in_rounds, publish_one_by_one
from links.base.replacing import check_not_replaced
from links.base.sharing import ConnectionState, SharedConnection
from links.errors import NotConnected, RolledBack, SettlementError
from settlement.attempts import REPLAY_HEADER, RETRY_HEADER
from settlement.delivery import NO_HEADERS, Delivery, OutgoingMessage, publishable, ticket_id_of
from settlement.failures import FAILURE_HEADERS, PLACE_HEADER, WORKER_HEADER, FailureRecord
from settlement.key_limits import KeysUse
from settlement.ledger import FinalStatus
from settlement.limits import Limit
from settlement.many import Entry, Skipped
from settlement.outcomes import Duration, Outcome, Retry, as_seconds
from settlement.plans import Plan, Publish, Step
from settlement.policy import Policy
from settlement.sets import Deletion, SetProgress, SetRoles
from settlement.shares import LimitUse, Renewal, Request
from settlement.statuses import StoredStatus
from settlement.tickets import Tracked
from settlement.waiting import Endings, JobChange, JobQuery, WaitingJob

__all__ = [
    "Broker",
    "Browser",
    "ConnectionState",
    "Creation",
    "Depth",
    "JobQueue",
    "Link",
    "Lost",
    "Publisher",
    "QueueAdmin",
    "Received",
    "SchedulingPublisher",
    "Settlement",
    "SettlementMode",
    "Source",
    "Verdict",
    "in_background",
    "log",
    "log_fields",
    "require_trio",
]


LINK: Final = "the link"
"""The name of the operation under which a link's failure is reported.

A link calls `degraded(LINK, None)` when the server replies that it has no messages. The runtime would otherwise wait
for a delivery, or for a minute, before it counts the link as working.
"""

DEFAULT_LIMITS: Final = "job_limits"
"""The name after which the tables of limits are named, unless `SqlBroker.limits` is given another."""

READING_POLICY: Final = Policy()
"""The policy of a link that only reads dead letters, to which advice about retries does not apply."""


def require_trio(what: str) -> None:
    """Check that the caller is running in a trio task.

    Args:
        what: The operation to name in the error, such as `"open_runtime()"`.

    Raises:
        RuntimeError: If called outside trio, for example under asyncio.
    """
    if not trio.lowlevel.in_trio_task():
        raise RuntimeError(
            f"{what} requires trio, but was called outside a trio task; run it under trio.run(). "
            "From asyncio or synchronous code, use actors.portal, which runs trio in a separate thread"
        )


class SettlementMode(Enum):
    """How the runtime groups calls to `Link.settle`.

    Attributes:
        TOGETHER: All pending settlements are passed to one call. Used by AMQP, Pub/Sub and SQL leases.
        ALONE: Each worker settles its delivery separately, because each delivery has a dedicated connection. Used by
            SQL row locks and advisory locks.
    """

    TOGETHER = "together"
    ALONE = "alone"


@attrs.define(eq=False)
class Received[R]:
    """A delivery, together with the state that its link and the runtime share. Compared by identity.

    Attributes:
        delivery: The delivery for the handler.
        token: Private state of the link.
        expires: When the lease expires, on the `trio.current_time()` clock, or None without a lease. `Link.extend`
            updates it.
        started: Whether the handler was called.
        unreadable: The error, if the transport could not parse the message. `delivery.message` is then invalid.
        claim: An object shared by deliveries that one commit settles. A batch never mixes claims. After the first such
            delivery, `Link.receive` is called only with room for a whole batch. None if the delivery is settled
            independently.
        interrupted: Whether a drain's grace period ended, or another delivery of the batch lost its lease, during the
            attempt, which should therefore be given back.
        lapsed: Whether the runtime has stopped the work on this delivery, because its lease could not be renewed in
            time. It is set only on a link that `keeps_leases`.
        sent_with: Private state of the runtime, for a settlement that the broker has yet to confirm.
        commits: Internal. Whether the handler has a transaction that ends with the settlement.
        rolled_back: Private state of the runtime, for an `Ack` that the link has rolled back.
        unique_key: Internal. The unique key that the message had when it was received, if any.
        priority: Internal. The message's priority, if a browser of dead letters has read one.
        start_by: Internal. When the delivery misses the turn that its key's limit has given it, on trio's clock, or
            None. The link sets it. The runtime then releases the delivery instead of starting it.
        slow_down: Internal. For how many seconds no message of the delivery's key may start. The runtime sets it, and
            the link stores it before the settlement frees the slot.
    """

    delivery: Delivery[R]
    token: Any = None
    expires: float | None = None
    started: bool = False
    unreadable: Exception | None = None
    claim: object = None
    interrupted: bool = False
    lapsed: bool = attrs.field(default=False, init=False, repr=False)
    sent_with: Any = attrs.field(default=None, init=False, repr=False)
    commits: bool = attrs.field(default=False, init=False, repr=False)
    rolled_back: RolledBack | None = attrs.field(default=None, init=False, repr=False)
    unique_key: str | None = attrs.field(default=None, init=False, repr=False)
    priority: float | None = attrs.field(default=None, init=False, repr=False)
    start_by: float | None = attrs.field(default=None, init=False, repr=False)
    slow_down: float = attrs.field(default=0.0, init=False, repr=False)

    @property
    def counts(self) -> bool:
        """Whether releasing the delivery should count as an attempt: it was `started`, and was not cut short.

        A delivery is cut short if it is `interrupted` or has `lapsed`.
        """
        return self.started and not (self.interrupted or self.lapsed)


@attrs.define(eq=False)
class Settlement:
    """A request to settle one delivery.

    Attributes:
        received: The delivery to settle.
        plan: The plan. The link applies only `plan.verb`; the runtime runs the other steps.
    """

    received: Received[Any]
    plan: Plan[Any]


type Verdict = SettlementError | None
"""The result of one settlement, which is None on success and the error otherwise."""

type Lost = Callable[[Received[Any], FinalStatus], None]
"""A synchronous callback, `lost(received, status)`, by which a link reports that it no longer holds a delivery.

The status is `UNSETTLED` if the delivery's dedicated connection was lost or the link has released it, and `SUPERSEDED`
if the broker took it back. With `CANCELLED`, the link goes on holding the delivery, as after `Link.heartbeat`. The
runtime's callback defaults to `UNSETTLED`, and ignores deliveries that have a final status.
"""


def _ignore_degraded(what: str, why: str | None) -> None: ...


class SlotOwner(Protocol):
    """Internal. What a link knows of a runtime that varies its number of slots; see `Link.use_extra_slots`.

    Attributes:
        is_serial: Whether deliveries are handled one at a time, and so must arrive in order.
        max_attempts: The retry limit, if there is one.
    """

    is_serial: bool
    max_attempts: int | None

    @property
    def extra(self) -> int:
        """The number of slots beyond the limit with which the link was attached."""
        ...

    @property
    def free(self) -> int:
        """The number of free slots, which can be negative."""
        ...

    @property
    def has_slots(self) -> bool:
        """Whether there are extra slots, or more deliveries than there now are slots."""
        ...

    def give_up(self, *, for_good: bool = False) -> None:
        """Do without extra slots, and pass the deliveries that wait to `Link.return_unstarted`."""
        ...


class Link[R](ABC):
    """An attachment to a source, which receives and settles messages until it is detached or lost.

    A link is never reused. After a failure, the runtime cancels its handlers, and calls `Source.attach` for a new one.

    A lease needs no connection, so a link with leases can do better. If it sets `keeps_leases`, it stays attached while
    its server is unreachable, is read-only or refuses the queue, and also while its broker reconnects:

    * An error from `receive` only stops new deliveries. The runtime reports it, and calls `receive` again about once a
      second. The report ends with the next delivery, or when the link calls `degraded("the link", None)`.
    * `extend` and `give_back` raise `OperationFailed`, and `settle` returns `NotApplied` with `outage` set. Only a link
      that can never settle its deliveries again raises another error from these, or from `until_broken`.
    * When a lease runs out, the runtime marks its delivery as `Received.lapsed` and cancels the handler. Until that has
      ended, the runtime still calls `extend`, and it settles the outcome of a thread that finishes anyway. The server
      must refuse both if another consumer has taken the message.
    * The runtime calls `forget` for a lapsed delivery once its handler has ended. If the server still has its lease,
      the link should release it without using an attempt, as soon as that is possible.

    Attributes:
        degraded: A synchronous callback that the runtime sets. Call `degraded(what, why)` to report a problem that
            fails neither the link nor a call, such as a row that cannot be claimed. Call `degraded(what, None)` when it
            is resolved.
        proves: True if the broker does not reply to settlements. `settle` then only sends them, and the runtime calls
            `proved` to confirm them.
        broker_dead_letters: True if the broker itself dead-letters a message that keeps being returned. If a dead
            letter is refused, the runtime then sends `Plan.instead` rather than repeating the publish.
        detaches_on_pause: Whether a paused subscription releases its prefetched deliveries and detaches. Set it to
            False if that would use up attempts or lose messages. The deliveries are kept, and their leases renewed.
        needs_consumer: True if the broker discards the queue or its messages while no link is attached. A paused
            subscription then replaces a failed link at once. Set `detaches_on_pause` to False too.
        counts_crashes: True if the link supports `Policy.isolate_crashes`: a crash raises `Delivery.redelivery_count`,
            releasing an unstarted delivery does not, detaching loses no message, a link attached with `limit=1` holds
            only one, and a stopped link releases whatever `receive` has not returned.
        releases_freely: True if `give_back` can return an unstarted delivery any number of times, without using an
            attempt or reaching a delivery limit, and the link obeys `allow_prefetch` and `release_prefetched`. A job
            then keeps no message while it waits for a `Limit`.
        keeps_leases: True if only its lease decides whether a delivery is still this link's, as described above.
        has_heartbeat: For the runtime: whether `heartbeat` is implemented. The source must have a lease.
        takes_extra_slots: Internal. Whether `use_extra_slots` and `return_unstarted` are implemented. Such a link's
            `settle` must also work in a task that has been cancelled already, for up to one close timeout.
        has_backlog: Internal. Whether more messages are probably ready. Only a link that takes extra slots says so.
        spreads: If True, the runtime wakes one worker per delivery at once, so that their settlements can be batched.
            If False, it wakes workers one at a time.
        pipelines: If True, the next handler call does not wait for the previous settlement, even at concurrency 1.
        settle_alone: The deliveries whose settlements can take long, so that others must not wait for them. The runtime
            settles each in a call of its own. The link may change this set, but not replace it.
        overlap_from: The size from which a batch's settlements get a call of their own, so that the broker can work on
            one batch while the next is handled. At most two such calls run at once. None means never. It may change.
        prefetch: The most deliveries that the broker sends at present, if that varies below the limit, or else None.
    """

    degraded: Callable[[str, str | None], None] = staticmethod(_ignore_degraded)
    # capabilities
    proves: bool = False
    broker_dead_letters: bool = False
    detaches_on_pause: bool = True
    needs_consumer: bool = False
    counts_crashes: bool = False
    releases_freely: bool = False
    keeps_leases: bool = False
    has_heartbeat: bool = False
    # tuning
    takes_extra_slots: bool = False
    has_backlog: bool = False
    spreads: bool = False
    pipelines: bool = False
    settle_alone: AbstractSet[Received[Any]] = frozenset()
    overlap_from: int | None = None
    prefetch: int | None = None

    # --- required

    @abstractmethod
    async def receive(self, limit: int) -> Sequence[Received[R]]:
        """Wait for messages.

        Args:
            limit: The maximum number of messages to return.

        Returns:
            Between 1 and `limit` deliveries.

        Raises:
            LinkBroken: If the link was lost.
            ConnectionBroken: If the connection was lost.
            OperationFailed: If only this call failed.

        Cancellation:
            No message is consumed. Any that were already claimed are released, in a shielded scope with a deadline.
        """

    @abstractmethod
    def stop(self) -> None:
        """Stop fetching messages, for a drain or a pause. The runtime will not call `receive` again."""

    @abstractmethod
    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
        """Apply settlement actions in order.

        Calls for different deliveries can run concurrently.

        Args:
            settlements: The deliveries and their plans.

        Returns:
            One result per settlement, in order: None on success, otherwise a `SettlementError`.

        Raises:
            LinkBroken: If the link was lost. All results are then unknown.
            ConnectionBroken: If the connection was lost. All results are then unknown.

        Cancellation:
            All results are unknown.
        """

    # --- optional for every transport

    async def give_back(self, unsettled: Sequence[Received[R]]) -> None:
        """Release deliveries for immediate redelivery, if the transport can. Does nothing by default.

        A release should count as an attempt only if `Received.counts` is true.

        Args:
            unsettled: The deliveries to release.

        Raises:
            LinkBroken: If the link was lost.
            ConnectionBroken: If the connection was lost.
            OperationFailed: If only this call failed. The deliveries are released when the link closes or their leases
                expire.

        Cancellation:
            The remaining deliveries are released when the link closes.
        """

    def forget(self, received: Received[R]) -> None:
        """Stop tracking a delivery that will never be settled. Does nothing by default.

        Its message must return to the queue when the link closes or, if it has a lease, when that expires.

        While the link is attached, the runtime calls this once for each delivery that ends through neither `settle` nor
        `give_back`.

        Args:
            received: A delivery that was superseded, abandoned or settled on arrival.
        """

    async def until_broken(self) -> NoReturn:
        """Wait until the link fails, so that the runtime notices even if no other call is in progress.

        The default waits forever, which suits a link that detects failures only in its other methods.

        Raises:
            LinkError: The error that ended the link.

        Cancellation:
            Has no effect on the link.
        """
        await trio.sleep_forever()

    # --- leases

    async def extend(self, held: Sequence[Received[R]]) -> Sequence[Received[R]]:
        """Renew leases, and update `expires` for each renewal that the broker confirms.

        Implement this method if `Source.lease` is set. It is never called for a delivery that is being settled. If
        `settle` is called during a renewal, the link must apply the settlement after the renewal.

        Args:
            held: The deliveries whose leases to renew.

        Returns:
            The deliveries whose leases are lost.

        Raises:
            LinkBroken: If the link was lost.
            ConnectionBroken: If the connection was lost.
            OperationFailed: If only this call failed. The previous expiry times still apply.

        Cancellation:
            The previous expiry times still apply.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement extend() if its source has a lease")

    def allow_prefetch(self, *, allowed: bool) -> None:
        """For the runtime: say whether to fetch more messages than `receive` asks for. At first, that is allowed."""

    async def release_prefetched(self) -> None:
        """For the runtime: release the messages that `receive` has not returned. Cancellation: some may remain."""

    def use_extra_slots(self, owner: SlotOwner) -> None:
        """Internal. Fill the slots that `owner` has. `receive` may then return nothing, if it has fewer than it had."""
        raise NotImplementedError(f"{type(self).__name__} takes no extra slots")

    def return_unstarted(self, waiting: Sequence[Received[R]]) -> None:
        """Internal. Start to release these deliveries and all later ones, and deliver none before they are back."""
        raise NotImplementedError(f"{type(self).__name__} takes no extra slots")

    async def peek(self) -> bool | None:
        """For the runtime: return whether a message seems to be ready, or None if the link cannot tell.

        Cancellation:
            Has no effect.
        """
        return None

    async def until_used(self) -> None:
        """For the runtime: wait while the link certainly works, and `receive` would neither return nor fail.

        The runtime starts the tasks of its first session afterwards. By default this returns at once.

        Cancellation:
            Has no effect.
        """

    async def heartbeat(self, held: Sequence[Received[R]]) -> Sequence[Received[R]]:
        """For the runtime: return those of these deliveries that have been cancelled, so that their work is to stop.

        This also stores the progress of tracked jobs, as every settlement and release does.

        The runtime renews such a lease until the handler has ended, and then calls `forget` or `give_back`, which
        remove the message. Raises as `extend` does. Cancellation: no effect.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement heartbeat() if it sets has_heartbeat=True")

    # --- confirmation

    async def flush(self) -> None:
        """Wait until earlier settlements have been written to the connection. Does nothing by default.

        With `concurrency=1`, the runtime waits for this before it calls the handler again.

        Raises:
            LinkBroken: If the link was lost.
            ConnectionBroken: If the connection was lost.

        Cancellation:
            The settlements may or may not have been written.
        """

    async def proved(self) -> None:
        """Wait for evidence that the broker has read every settlement sent before this call.

        Implement this method if `proves` is True.

        Raises:
            LinkBroken: If the link was lost.
            ConnectionBroken: If the connection was lost.

        Cancellation:
            The settlements remain unconfirmed.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement proved() if it sets proves=True")

    # --- handler transactions

    def settlement_deferred(self, received: Received[R]) -> None:
        """Note that a handler has finished, but its settlement must wait. Does nothing by default.

        The SQL links roll back the handler's transaction here, and the Pub/Sub link restarts `max_lease`.

        Args:
            received: A delivery whose plan has steps to run before the settlement, or one whose handler has a
                transaction when the session is cancelled.
        """

    def will_handle_again(self, received: Received[R]) -> None:
        """Note that a handler has failed, and will be called again for the same delivery. Does nothing by default.

        The SQL links roll back the handler's transaction here, and the Pub/Sub link stops counting `max_lease`.

        Args:
            received: A delivery of a failed batch, or one that a `Breaker` keeps.
        """


class Source[R](ABC):
    """A queue, topic, table or subscription to consume from. Constructing a source does no I/O.

    Attributes:
        name: The address, which is also the default name of a subscription.
        broker: The broker that the source belongs to.
        settles: How the runtime groups settlements. Defaults to `SettlementMode.TOGETHER`.
        at_most_once: Whether deliveries are settled on arrival. Each still occupies an in-flight slot until its handler
            finishes.
        lease: Seconds for which a delivery is reserved unless renewed, or None if it is reserved until the link closes.
        held: The maximum number of deliveries waiting in `Plan.before` steps, or None for no separate limit.
        copies: The maximum number of deliveries whose `Plan.after` steps are unfinished. The default, 0, allows 1,000.
        store: The source in which `Stored` keeps delayed copies, if any. The runtime consumes it with an internal
            subscription, one per `place`, and publishes due copies as `forwarded` specifies.
        is_optional_store: Internal. Whether this is a `store` that an app has added by itself, and can do without. Its
            relay then never stops the runtime, and the commands do not list it.
        refunds: True if `decide` observes `RetryAfter.counted`, and `postpone` is implemented. Otherwise every delay
            counts as an attempt, and the runtime warns once.
        has_due_times: Internal. Whether a message can arrive before it is due, so that `plan_early` is needed.
        has_headers: For the runtime: whether its messages can have headers, such as a trace or a failure record.
        has_bodies: For the runtime: whether a decoder is given each message's body, and not a row.
        is_ordered: For the runtime: whether it is known to deliver each key's messages one at a time, and in order.
        table_name: For the runtime: the name of the table that has the queue, and perhaps others, or None.
        set_roles: For the runtime: what its messages can be in job sets. If anything, `in_sets` is implemented.
        history: For the runtime: the means to follow and cancel its messages, if they are those of a tracked job.
    """

    name: str
    broker: Broker
    settles: SettlementMode = SettlementMode.TOGETHER
    at_most_once: bool = False
    lease: float | None = None
    held: int | None = None
    copies: int = 0
    store: Source[Any] | None = None
    is_optional_store: bool = False
    refunds: bool = False
    has_due_times: bool = False
    has_headers: bool = True
    has_bodies: bool = True
    is_ordered: bool = False
    table_name: str | None = None
    set_roles: SetRoles = SetRoles(member=False, closing=False)
    history: History | None = None

    # --- required

    @abstractmethod
    def limit(self, concurrency: int, size: int = 1) -> int:
        """For the runtime: compute the maximum number of unsettled deliveries.

        Args:
            concurrency: The number of concurrent handler calls.
            size: The number of deliveries per handler call.

        Returns:
            The configured limit, or a default that suits the arguments.

        Raises:
            ValueError: If the source cannot support that many deliveries.
        """

    @abstractmethod
    def decide(self, outcome: Outcome, delivery: Delivery[Any], policy: Policy) -> Plan[Any]:
        """For the runtime: turn an outcome into a plan for this source, without I/O or side effects.

        Args:
            outcome: The handler's outcome, or the policy's action after a failure.
            delivery: The delivery to settle.
            policy: The subscription's policy.

        Returns:
            A plan whose settlement action this source's links can apply.
        """

    @abstractmethod
    def attach(
        self,
        subscription: str,
        lost: Lost,
        close_timeout: float,
        policy: Policy = Policy(),
        *,
        limit: int = 1,
        size: int = 1,
    ) -> AbstractAsyncContextManager[Link[R]]:
        """For the runtime: attach a link for the duration of an `async with` block.

        On exit, the link detaches and releases its unsettled deliveries.

        Args:
            subscription: The subscription name to show in errors and logs.
            lost: The callback for a delivery that the link loses while it stays attached.
            close_timeout: The maximum number of seconds that detaching may take.
            policy: The subscription's policy. Verify here that what it needs exists, such as a dead-letter table.
            limit: The maximum number of unsettled deliveries, at least 1.
            size: The number of deliveries per handler call.

        Returns:
            An async context manager that yields the link.

        Raises:
            LinkRefused: If the server refuses. The message names the subscription, the address and the remedy.
            LinkBroken: If attaching failed transiently.
            ConnectionBroken: If the connection was lost.

        Cancellation:
            Everything acquired so far is released within `close_timeout`.
        """

    # --- optional for every transport

    def check(self, policy: Policy) -> None:
        """For the runtime: check, without I/O, that this source supports a policy. Accepts every policy by default.

        Args:
            policy: The subscription's policy.

        Raises:
            ValueError: If the policy is unsupported. The message names the option and its valid values.
        """

    def with_failure_record(self, plan: Plan[Any], failure: FailureRecord) -> Plan[Any]:
        """For the runtime: make a dead-letter plan store its cause, without I/O.

        Override this if the plan moves instead of publishing.

        Args:
            plan: A plan from `decide` that dead-letters a delivery.
            failure: The record to store.

        Returns:
            By default, the plan with `Publish.failure` set in its steps.
        """

        def recording(steps: tuple[Step, ...]) -> tuple[Step, ...]:
            return tuple(attrs.evolve(step, failure=failure) if isinstance(step, Publish) else step for step in steps)

        return attrs.evolve(plan, before=recording(plan.before), after=recording(plan.after))

    def with_retry_cause(self, plan: Plan[Any], failure: FailureRecord) -> Plan[Any]:  # noqa: ARG002 -- for overrides
        """For the runtime: make a retry's plan store `failure` with the waiting message, if the transport can."""
        return plan

    def unpublished(self, plan: Plan[Any], delivery: Delivery[Any], policy: Policy) -> Plan[Any]:
        """For the runtime: return the plan for a dead letter that could not be published, and is left to the broker.

        This applies under `Link.broker_dead_letters`. By default the delivery gets the final status that a retry would,
        so it is recorded as a dead letter only on the last attempt.
        """
        retry = self.decide(Retry(), delivery, policy)
        return Plan(retry.line, plan.instead, notice=retry.notice)

    def check_within(self, within: float) -> None:
        """For the runtime: raise `ValueError` if a handler cannot keep its delivery for `within` seconds."""

    @property
    def place(self) -> Hashable:
        """For the runtime: the queue's identity, which is equal for sources of one broker that compete for messages."""
        return self

    # --- leases

    def renewal(self) -> float:
        """For the runtime: return the seconds until leases are next renewed, a third of `lease` by default.

        This is called before each wait.
        """
        return (self.lease or 0.0) / 3

    # --- returns that use no attempt

    def postpone(self, delivery: Delivery[Any], delay: float) -> Plan[Any] | None:  # noqa: ARG002 -- for overrides
        """For the runtime: plan the return of a message that a `Breaker` does not hold responsible for its failure.

        This does no I/O. The plan must use no attempt, must not wait in this process, and must not risk the message.

        Args:
            delivery: The delivery to return.
            delay: The seconds for which other messages should go first, if the broker can arrange that.

        Returns:
            The plan, or None by default. The runtime then keeps the delivery, and calls the handler again later.
        """
        return None

    def plan_early(self, batch: Sequence[Received[Any]], policy: Policy) -> Mapping[Received[Any], Plan[Any]]:  # noqa: ARG002 -- for overrides
        """For the runtime: plan how the messages that are not due yet go on waiting, without I/O.

        With `has_due_times`, this is called for all deliveries as they are received. A plan is carried out before any
        decoder, limit or handler sees its delivery. It must use no attempt, and have no steps after the settlement.

        Args:
            batch: The new deliveries, which are not decoded yet.
            policy: The subscription's policy.

        Returns:
            The plan for each delivery that is early, in their order.
        """
        return {}

    def identify(self, delivery: Delivery[Any]) -> Hashable:
        """For the runtime: return a small value by which a `Breaker` recognizes a returning message.

        The default is `Delivery.id`.
        """
        return delivery.id

    # --- handler transactions

    def guarded[F: Callable[..., Any]](self, handler: F) -> F:
        """For the runtime: wrap a handler or middleware, so that its writes are undone unless it acknowledges."""
        return handler

    # --- stored delays

    def storage(self) -> tuple[Source[Any], Publisher]:
        """For the runtime: prepare this source to keep delayed copies for `Stored`.

        Returns:
            The source to use as a `store`, and a publisher to it that honors `deliver_after`.

        Raises:
            ValueError: If this source cannot store delayed messages, which is the default.
        """
        raise ValueError(
            f"{self.name!r} on {self.broker.name} cannot store delayed messages; pass a SQL queue table to Stored()"
        )

    def forwarded(self, delivery: Delivery[Any]) -> Publish:
        """For the runtime: convert a due copy into a publish step, without I/O. Implement this if `store` is set.

        Args:
            delivery: A delivery from `store`.

        Returns:
            The message to publish and its destination.

        Raises:
            ValueError: If the delivery is not a stored copy.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement forwarded() if it sets store")

    def brokers(self) -> Sequence[Broker]:
        """For the runtime: return the brokers that must be open: its own, and any that stores its delayed copies."""
        return (self.broker,)

    # --- limits and job sets

    def with_key_limit(self, job: str, limit: Limit, tables: str) -> Source[Any]:  # noqa: ARG002 -- for overrides
        """For the runtime: return a copy of this source that enforces a limit for each key, without I/O.

        Implement this together with `QueueAdmin.keys_use`.

        Args:
            job: The name of the source's job.
            limit: A limit with `per_key=True`.
            tables: The name that the app's tables of limits are named after.

        Raises:
            ValueError: If this source cannot enforce the limit, which is the default.
        """
        raise ValueError(
            f"job {job!r} cannot have limit {limit.name!r}, which has per_key=True, because {self.broker.name} would "
            "deliver one key's whole backlog before the next key's message; give the job a SQL broker with "
            "Job(…, fair=True, broker=…), or remove per_key=True"
        )

    def in_sets(self) -> InSets | None:
        """For the runtime: return the part that this queue takes in job sets, without I/O. By default it takes none."""
        return None


class Publisher(ABC):
    """A sender of messages to one address. It can also serve as `Policy.dead_letter`, even on another transport.

    Applications call `publish` and `publish_many`, or `send` if they have an `OutgoingMessage`. A transport has to
    implement only `send`.

    Attributes:
        broker: The broker to publish to.
        name: The address to show in errors and logs. It never contains credentials.
        has_headers: For the runtime: whether its messages can have headers, such as a trace or a failure record.
        checks_access: For the runtime: whether `check_access` is implemented.
        pipelines_keys: For the runtime: whether `publish_many` may have several unconfirmed messages with the same key.
            Set it if a failure also fails the later messages of its key, provided that their `start_publish` calls were
            consecutive.
    """

    broker: Broker
    name: str
    has_headers: bool = True
    checks_access: bool = False
    pipelines_keys: bool = False

    async def publish(
        self, body: bytes, headers: Mapping[str, bytes] = NO_HEADERS, *, key: str | None = None
    ) -> str | None:
        """Publish a message and wait for the broker to confirm it.

        If the connection is down, this method waits for a reconnect. It has no timeout, so use `trio.fail_after` if you
        need one. From another thread, call it through `trio.from_thread.run`.

        Args:
            body: The message body.
            headers: The message headers, with `str` names and `bytes` values.
            key: The ordering or partition key, if any.

        Returns:
            The id that the broker assigned to the message, or None if it reports none.

        Raises:
            NotConnected: If the broker is not open.
            PublishNotAccepted: If the message is invalid or the broker rejects it.
            LinkBroken: If the connection was lost before the confirmation. The message may or may not have arrived, and
                is not sent again automatically.
            RuntimeError: If called outside the `trio.run` in which the broker is open.

        Cancellation:
            The message may or may not have been published.
        """
        require_trio("publish()")
        return await self.send(OutgoingMessage(body, headers, key))

    @abstractmethod
    async def send(self, message: OutgoingMessage) -> str | None:
        """Publish an `OutgoingMessage`. This method waits and raises in the same way as `publish`.

        Args:
            message: The message to publish.

        Returns:
            The id that the broker assigned to the message, or None if it reports none.

        Cancellation:
            The message may or may not have been published.
        """

    async def publish_many(self, messages: Sequence[OutgoingMessage | bytes]) -> None:
        """Publish several messages, and wait until the broker has confirmed them all. Each waits as in `publish`.

        Queue tables and the memory transport store all or none. AMQP and Pub/Sub keep up to 4,000 messages or about
        10 MB unconfirmed, although AMQP only one for each key. By default, `send` is called for one after another.

        Messages with the same key are published in order, and none of them is confirmed after one that has failed. So
        after an error, publish again those whose indexes are not in its `confirmed`.

        Args:
            messages: Message bodies, or `OutgoingMessage` objects.

        Raises:
            PublishNotAccepted: If a message is invalid or rejected. Only the `confirmed` messages were published.
            NotConnected: If the broker is not open. Only the `confirmed` messages were published.
            LinkBroken: If a confirmation was lost. Messages besides the `confirmed` ones may have been published.
            RuntimeError: If called outside the `trio.run` in which the broker is open.

        Cancellation:
            Any of the messages may have been published, but none without the earlier ones of its key.
        """
        require_trio("publish_many()")
        await publish_in_rounds(self.start_publish, messages, pipelines_keys=self.pipelines_keys)

    async def publish_entries(self, entries: Sequence[Entry]) -> Skipped:
        """For the runtime: publish a job's messages as `publish_many` does, with the options of `Broker.job_options`.

        By default, this calls `publish_many` if no message has such an option. Otherwise it calls the methods of
        `PublisherWithOptions` for one message after another.

        Args:
            entries: The messages, each with its due time and its unique key.

        Returns:
            The messages that were skipped because of their unique keys.

        Cancellation:
            As for `publish_many`.
        """
        if all(each.when is None and each.message.priority is None and each.unique_key is None for each in entries):
            await self.publish_many([each.message for each in entries])
            return {}
        return await publish_one_by_one(cast("PublisherWithOptions", self), entries)

    async def check_access(self) -> None:
        """For the runtime: test the destination and the permission for `actors.admin.check`, without publishing.

        This does nothing by default. Set `checks_access` if you implement it.

        Raises:
            LinkRefused: If a publish is known to fail.

        Cancellation:
            Has no effect.
        """

    def rehearse(self, message: OutgoingMessage) -> None:
        """For the runtime: refuse a job's message as `publish` would, without I/O, for `App.testing`.

        The broker is not open. Where its settings decide, assume the defaults. This does nothing by default.

        Args:
            message: The message, whose `deliver_after` stands for `delay` or `due`.

        Raises:
            ValueError: If `publish` would refuse one of its options.
            PublishNotAccepted: If the message is invalid, or the broker would reject it.
        """

    async def publish_closing(self, after: str, message: OutgoingMessage) -> None:
        """For the runtime: publish the closing job of the set `after`, which is parked until the set has ended.

        Implement this method if `Broker.job_options` has `closing`.

        Cancellation:
            The message may or may not have been published.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement publish_closing() if its broker has job sets")

    async def start_publish(self, message: OutgoingMessage) -> Confirmation | None:
        """For the runtime: send one message of `publish_many`, if possible without waiting for its confirmation.

        Args:
            message: The message to publish.

        Returns:
            An async function that waits for the confirmation, or None if the message is confirmed already.

        Cancellation:
            The message may or may not have been published.
        """
        await self.send(message)
        return None


class PublisherWithOptions(Protocol):
    """How the runtime calls a job's publisher. It passes only the options that are in `Broker.job_options`.

    `Publisher` does not declare these signatures, because applications must not use an option that a transport lacks.
    """

    async def publish(
        self, body: bytes, headers: Mapping[str, bytes], *, key: str | None, **options: Any
    ) -> str | None:
        """Like `Publisher.publish`, with any of the options `delay`, `due`, `priority` and `member_of`.

        Cancellation: the message may or may not have been published.
        """
        ...

    async def publish_unique(self, unique_key: str, body: bytes, headers: Mapping[str, bytes], **options: Any) -> bool:
        """Like `publish`, unless a message in the queue has this unique key. Return whether this call published it.

        Cancellation: the message may or may not have been published.
        """
        ...


class SchedulingPublisher(Publisher):
    """A publisher that `actors.Schedule` can use.

    Applications use it like any other `Publisher`. The members that it adds are for the runtime, and they wait and
    raise in the same way as `publish`.

    Attributes:
        place: A value that is equal for the publishers to one queue, whose schedules then share reads. Optional.
    """

    place: Hashable = None

    @abstractmethod
    async def current_time(self) -> datetime:
        """For the runtime: read the clock that decides when messages are due.

        Returns:
            A timezone-aware time.

        Cancellation:
            Has no effect.
        """

    @abstractmethod
    async def publish_ahead(self, unique_key: str, message: OutgoingMessage, due: datetime) -> bool:
        """For the runtime: publish a message that is due later, unless one with its key is in the queue.

        If `due` is not in the future once the key has been taken, nothing is published. An earlier message with the
        same key and due time cannot have been consumed before then, so there is never a second.

        Args:
            unique_key: Text of 1 to 255 characters.
            message: The message. It is validated even if it is not published.
            due: When to deliver it, as a timezone-aware time.

        Returns:
            Whether this call published it.

        Cancellation:
            The message may or may not have been published.
        """

    async def list_ticks(self, names: Sequence[str]) -> Sequence[str] | None:  # noqa: ARG002 -- for overrides
        """For the runtime: list the ticks that are waiting or running. Edited schedules and `overlap=False` need this.

        Args:
            names: The names of the schedules, or none for all.

        Returns:
            Their unique keys, as in `actors.Schedule.unique_key`, and possibly other keys. By default None, which means
            that the transport cannot list them.

        Cancellation:
            Has no effect.
        """
        return None

    async def cancel_tick(self, unique_key: str) -> bool:
        """For the runtime: remove a tick that is not due yet. Implement this together with `list_ticks`.

        Args:
            unique_key: A result of `list_ticks`.

        Returns:
            Whether this call removed it.

        Cancellation:
            The tick may or may not have been removed.
        """
        raise NotImplementedError


@attrs.frozen
class Depth:
    """How many messages a queue holds. A figure is None if the broker does not report it.

    Attributes:
        ready: The messages that can be delivered now. Includes rows under a row lock or advisory lock.
        delayed: The messages that are not due yet, including closing jobs that wait for their sets.
        in_flight: The messages that consumers hold.
        oldest_age: The seconds since the oldest ready message became due. Also None if no message is ready.
    """

    ready: int | None = None
    delayed: int | None = None
    in_flight: int | None = None
    oldest_age: float | None = None


class Browser(ABC):
    """One pass over the messages of a queue. Those that are not removed stay in it.

    Cancelling a method leaves each of its messages either unchanged, or completely removed or moved.

    Attributes:
        total: The number of messages when the pass began, if known. The pass must then end even if more arrive.
        incomplete: Why the pass may have missed messages, or None.
    """

    total: int | None = None
    incomplete: str | None = None

    @abstractmethod
    async def read(self, wanted: int) -> Sequence[Received[Any]]:
        """Return the next messages, or none at the end. `wanted` is a hint."""

    @abstractmethod
    async def remove(self, batch: Sequence[Received[Any]]) -> None:
        """Delete messages and wait for confirmation. `NotApplied` means that none was deleted."""

    def moves_to(self, target: QueueAdmin) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether `move` supports this target. False by default."""
        return False

    async def move(self, batch: Sequence[Received[Any]], target: QueueAdmin) -> None:
        """Move messages atomically, resetting their attempts. `NotApplied` means that none was moved."""
        raise NotImplementedError(f"{type(self).__name__} must implement move() if moves_to() returns True")

    async def rehearse(self, batch: Sequence[Received[Any]], target: QueueAdmin) -> None:
        """Raise `NotApplied` if `move` would fail after the batches rehearsed so far. Change nothing."""


class JobBrowser(ABC):
    """One pass over the unfinished jobs of a queue, in the order of their ids. It ends even if more keep arriving.

    A pass over the ended jobs of a tracked job has the newest first, and is only read.

    The methods exchange ids in the transport's own type. Cancelling one that only reads has no effect on the queue.

    Attributes:
        total: How many jobs the pass had to examine when it began, or None if counting them would take long.
        passed_over: How many of them `find` has left out so far, because they do not meet the query.
        is_exact: Whether `find` and `change` apply the whole query. If not, the caller must load and check each job.
        blocks_writers: Whether nobody else can write during `change`, so that the caller should pause between calls.
        incomplete: Why the pass may miss jobs, or None.
    """

    total: int | None = 0
    passed_over = 0
    is_exact = False
    blocks_writers = False
    incomplete: str | None = None

    @abstractmethod
    async def find(self, most: int) -> Sequence[Any] | None:
        """Return the ids of the next jobs that may meet the query, or None at the end. An empty list is not the end."""

    @abstractmethod
    async def load(self, ids: Sequence[Any]) -> Mapping[Any, WaitingJob]:
        """Read the jobs with these ids, and leave out any that are gone."""

    async def change(
        self, change: JobChange, ids: Sequence[Any], seen: Mapping[Any, WaitingJob], *, dry_run: bool
    ) -> Mapping[Any, str]:
        """Change jobs in one transaction, and return the reason for each that was left out.

        `seen` has what `load` returned, if it was called. A job that differs from that by now is left out. `NotApplied`
        means that none was changed. Cancellation: the transaction may or may not commit.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement change() if its jobs are unfinished")

    async def sample(self, most: int, visit: Callable[[Received[Any]], object]) -> None:
        """Call `visit` with some jobs as a link would deliver them, each once, but leave them as they are.

        The sample has the oldest and the newest jobs, and the delayed ones that are due first and last. It has up to
        `most` of each kind, and ignores the query.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement sample() if its jobs are unfinished")

    def name(self, job_id: Any) -> str:
        """Convert one of the transport's ids to a `WaitingJob.id`."""
        return str(job_id)


class QueueAdmin:
    """What `actors.admin` needs from a transport. The defaults suit a queue that is read through an ordinary link.

    The async methods need an open broker. They change nothing, so cancelling them has no effect.

    Attributes:
        queue: The source, or a publisher to it if `browser` or `resolved` is implemented.
        name: The name to show.
        idle: Seconds without a message after which a queue of unknown depth counts as empty.
        releases_to_back: Whether a released message goes behind those that were released earlier. A pass then reads on
            while `was_released` is true, to release them all in order. This is read after `read_warning`.
        browses_jobs: Whether the queue can be read without side effects, and `browse_jobs` is implemented.
        is_in_memory: Whether the queue exists only in this process, so that no command can reach it.
    """

    idle = 3.0
    releases_to_back = False
    browses_jobs = False
    is_in_memory = False

    def __init__(self, queue: Source[Any] | Publisher) -> None:
        self.queue = queue
        self.name = queue.name

    async def resolved(self) -> QueueAdmin:
        """Return the admin to use once connected, if finding or naming the queue needs I/O. Raises `ValueError`."""
        return self

    async def depth(self) -> Depth:
        """Count the messages. By default nothing is known."""
        return Depth()

    async def inspect(self, subscription: str, policy: Policy) -> bool:  # noqa: ARG002 -- for overrides
        """Log unsafe settings that attaching does not report.

        Return True, the default, if a link that never receives has no side effects. Otherwise do its checks here.
        """
        return True

    async def check_uncounted(self, subscription: str) -> None:
        """Warn if a permission is missing that a retry needs in order to use no attempt. Does nothing by default."""

    async def dead_letters(self, policy: Policy) -> QueueAdmin:
        """Find where this queue's dead letters are kept. Raises `ValueError` if that is unknown."""
        to = policy.dead_letter
        publisher = self.queue.broker.publisher(to) if isinstance(to, str) else to
        if not isinstance(publisher, Publisher):
            raise ValueError(f"the policy for {self.name!r} has no dead_letter")
        return await publisher.broker.admin(publisher).resolved()

    async def browser(self) -> Browser | None:
        """Return a `Browser` that reads the queue without a link.

        With None, the default, messages are received through a link and later released.
        """
        return None

    async def publisher(self) -> Publisher:
        """Return a publisher that reaches this queue."""
        return self.queue.broker.publisher(self.queue.name)

    async def read_warning(self) -> str | None:
        """Describe the harm that reading can do, if any. Raises `LinkRefused` if it would destroy the queue."""
        return f"reading {self.name!r} may use up a delivery attempt of each message, which the broker may then discard"

    async def replay_warning(self) -> str | None:
        """Describe who else receives what `publisher` sends, if anyone."""
        return None

    async def origin_warning(self, target: QueueAdmin) -> str | None:  # noqa: ARG002 -- for overrides
        """Describe any sign that dead letters here that have no `origin` belong to a queue other than `target`."""
        return None

    async def missed(self) -> str | None:
        """Say why a pass through a link, which is still attached and has come to the end, may have missed messages."""
        return None

    async def begin_replay(self, dead: QueueAdmin, prefetch: int) -> str | None:  # noqa: ARG002 -- for overrides
        """Prepare this queue for a replay, once `dead` is being read. Return why nothing can be sent safely, or None.

        This is called before `room`. `prefetch` is the number of messages that one consumer of this queue may hold, and
        later return to it.
        """
        return None

    async def room(self, batch: Sequence[Received[Any]]) -> int:
        """Return how many of these dead letters, from the first, this queue can take now without discarding any."""
        return len(batch)

    async def discarded(self, sent: int) -> int:  # noqa: ARG002 -- for overrides
        """Return how many messages this queue is seen to have discarded since the last call of `room`.

        `sent` is the number of replayed messages that the broker has confirmed meanwhile.
        """
        return 0

    def identify(self, delivery: Delivery[Any]) -> str:
        """Return an id for a message that stays the same each time that the queue is read."""
        return delivery.id

    def origin(self, delivery: Delivery[Any]) -> str | None:
        """Return the name of the source that dead-lettered a message, if it was recorded."""
        failure = FailureRecord.from_headers(delivery.headers)
        return None if failure is None else failure.source

    def failed_at(self, received: Received[Any]) -> datetime | None:
        """Return when a message became a dead letter, if that was recorded. By default, its failure record's time."""
        failure = FailureRecord.from_headers(received.delivery.headers)
        return None if failure is None else failure.time

    def is_named(self, origin: str) -> bool:
        """Return whether a result of `origin`, or a `FailureRecord.place`, refers to this queue."""
        return origin == self.name

    def hides_later(self, delivery: Delivery[Any]) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether the broker withholds later messages with this key while this one is unsettled."""
        return False

    def was_released(self, delivery: Delivery[Any]) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether this queue may have delivered a message before. See `releases_to_back`."""
        return True

    def clears(self, header: str) -> bool:
        """Return whether a replay to this queue removes a header, because it describes earlier attempts."""
        return header in FAILURE_HEADERS or header in (PLACE_HEADER, WORKER_HEADER, RETRY_HEADER, REPLAY_HEADER)

    def replayed(self, received: Received[Any], added: Mapping[str, bytes]) -> OutgoingMessage:
        """Convert a dead letter of any transport to a new message for this queue. Raises `ValueError`."""
        if received.unreadable is not None:
            raise ValueError(f"it cannot be parsed ({received.unreadable})")
        delivery = received.delivery
        headers = {name: value for name, value in publishable(delivery.headers).items() if not self.clears(name)}
        return OutgoingMessage(delivery.body, {**headers, **added}, delivery.key, durable=True)

    # --- waiting jobs, tracked jobs, limits and job sets

    async def browse_jobs(self, query: JobQuery, change: JobChange | None) -> JobBrowser:
        """Start a pass over the waiting jobs. Raises `ValueError` if the query or the change cannot apply to them."""
        raise NotImplementedError(f"{type(self).__name__} must implement browse_jobs() if it sets browses_jobs=True")

    async def endings(self) -> Endings | None:
        """Count the recent endings of a tracked job. By default nothing is known."""
        return None

    async def check_history(self) -> None:
        """For an app that only publishes a tracked job: raise `LinkRefused` if its history is missing or unsuitable.

        Log a warning if this user could not follow or cancel its messages. Does nothing by default.
        """

    def ticket(self, received: Received[Any]) -> str | None:
        """Return the id of a dead letter's ticket, if it has one."""
        return ticket_id_of(received.delivery)

    async def keys_use(self, limit: Limit) -> KeysUse:
        """Return what the keys are using of `limit`, which `Source.with_key_limit` has given to this queue."""
        raise NotImplementedError(f"{type(self).__name__} must implement keys_use() if its source has a key limit")

    async def browser_for(self, query: JobQuery) -> Browser | None:  # noqa: ARG002 -- for overrides
        """Like `browser`, but the result may leave out the messages that lack the query's ids, ticket or job set."""
        return await self.browser()


@attrs.frozen
class JobQueue:
    """How a transport carries one kind of job, with settings that lose no message.

    Attributes:
        source: The source. Its delays survive a crash.
        publisher: A publisher that reaches the source.
        dead_letter: The default for `Policy.dead_letter`.
    """

    source: Source[Any]
    publisher: Publisher
    dead_letter: str | Publisher


@runtime_checkable
class JobTable(Protocol):
    """What the runtime reads of a job's `table=`, such as a `links.sql.Table`, before the job has a broker."""

    @property
    def name(self) -> str:
        """The table's name."""
        ...

    @property
    def group(self) -> str | None:
        """The column that says which queue a row is in, if several queues share the table."""
        ...

    @property
    def payload(self) -> str | None:
        """The column for the body, unless the whole row is the message."""
        ...

    @property
    def headers(self) -> str | None:
        """The column for the headers, if messages can have any."""
        ...

    @property
    def member_of(self) -> str | None:
        """The column for a message's job set, if messages can be members."""
        ...

    @property
    def closing(self) -> bool:
        """Whether each message closes a job set."""
        ...


@attrs.frozen
class Creation:
    """A table, queue, topic or subscription that `trio-settlement create` can make.

    Attributes:
        broker: The broker to create it on.
        kind: What it is, such as `"table"`.
        name: Its name.
        run: An async function that creates it unless it exists. If it adds to what exists, it returns a sentence for
            each addition. It opens the broker if it needs to. It raises `LinkError` if the server fails or refuses, and
            `ValueError` if the thing is missing but cannot be created from here.
        sql: The statements that create it, if it is a table.
        missing_sql: For a table, an async function that returns the statements that `run` would need now. It only
            reads, and raises `LinkError`.
        advice: What the operator still has to do, which the command prints afterwards.
        optional: Whether the application works without it, so that `App.open` only warns if it cannot be created.
    """

    broker: Broker
    kind: str
    name: str
    run: Callable[[], Awaitable[Sequence[str] | None]]
    sql: str | None = None
    missing_sql: Callable[[], Awaitable[Sequence[str]]] | None = attrs.field(default=None, kw_only=True)
    advice: str | None = attrs.field(default=None, kw_only=True)
    optional: bool = attrs.field(default=False, kw_only=True)


class Broker(ABC):
    """A client for one server, which creates sources and publishers and manages their connection.

    Applications pass a broker to `actors.App`, or call `publisher` and the transport's methods that create sources,
    such as `queue`. They can watch the connection with `state`, `is_open`, `connection_count` and `until_up`.

    Constructing a broker does no I/O. An app, `actors.open_runtime` or `actors.connected` opens it, and reconnects
    after a failure. `connect` opens it too, but does not reconnect. The other methods of this base class are for the
    runtime and for transports.

    Attributes:
        name: The URL without credentials, to show in errors and logs.
        job_options: For the runtime: the options that `actors.App` may use on this transport; it refuses the others by
            name. `table`, `unique_key`, `priority`, `ordered`, `fair` and `lease` are passed to `job_queue`. `delay`,
            `due` and `priority` go to the publisher's `publish`, and `unique_key` to its `publish_unique`.
    """

    name: str
    job_options: AbstractSet[str] = frozenset()

    def __init__(self, name: str) -> None:
        self.name = name
        self._shared_connection = SharedConnection(self)
        self._opened_in_run: trio.lowlevel.TrioToken | None = None
        self._opened_in_process: int | None = None

    @abstractmethod
    async def run(
        self, close_timeout: float = 5.0, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """For the runtime: connect once, and keep the connection until it fails or the task is cancelled.

        After connecting, an implementation enters `with self.up():` and calls `task_status.started()` inside it.

        Args:
            close_timeout: The maximum number of seconds that closing may take.
            task_status: Supplied by `trio.Nursery.start`.

        Raises:
            LinkRefused: If the server refuses the connection.
            ConnectionBroken: If the connection cannot be established or is lost.

        Cancellation:
            The connection is closed within `close_timeout`.
        """

    @abstractmethod
    def publisher(self, to: str) -> Publisher:
        """Create a publisher, without I/O.

        Args:
            to: The address to publish to.

        Returns:
            A publisher that works while this broker is open.

        Raises:
            ValueError: If `to` is empty.
        """

    def admin(self, queue: Source[Any] | Publisher) -> QueueAdmin:
        """For the runtime: return the hooks that `actors.admin` uses, without I/O. Overriding this is optional.

        Args:
            queue: A source or publisher of this broker.

        Raises:
            ValueError: If it is unknown which queue a publisher reaches, which is the default.
        """
        if isinstance(queue, Publisher):
            raise ValueError(f"cannot tell which queue receives what is published to {queue.name!r}")
        return QueueAdmin(queue)

    def job_queue(self, name: str, source: Source[Any] | None, **options: Any) -> JobQueue:  # noqa: ARG002
        """For the runtime: choose the queue of an `actors.Job`, without I/O.

        Override this to let jobs do without `source=`.

        Args:
            name: The job's name.
            source: The job's own source on this broker, or None.
            **options: The job's options that are set, all of which are in `job_options`. `lease` is the positive
                number of seconds that the returned source must have as its `Source.lease`.

        Returns:
            By default, the source, a publisher to its name, and the dead-letter destination `<name>.dead`.

        Raises:
            ValueError: The job cannot be carried on this broker.
        """
        if source is None:
            raise ValueError(f"{self.name} cannot choose a queue for job {name!r}; pass Job(…, source=…)")
        return JobQueue(source, self.publisher(source.name), f"{source.name}.dead")

    def creations(self, queue: object, policy: Policy | None) -> Sequence[Creation]:  # noqa: ARG002 -- for overrides
        """For the runtime: list what must exist for a source, publisher or inbox of this broker, without I/O.

        The list is empty by default.

        Args:
            queue: The source, publisher or inbox.
            policy: The subscription's policy if `queue` is its source, and otherwise None.

        Returns:
            The things to create, in order. For a source, they include a dead-letter destination on this broker.
        """
        return ()

    async def already_created(self, wanted: Sequence[Creation]) -> Sequence[Creation]:  # noqa: ARG002 -- for overrides
        """For the runtime: find out which creations can be skipped, if that is quicker than to run each of them.

        Args:
            wanted: Results of `creations`.

        Returns:
            Those that are known to exist. By default, none.

        Cancellation:
            Has no effect.
        """
        return ()

    @asynccontextmanager
    async def connect(self, close_timeout: Duration = 5.0) -> AsyncGenerator[None]:
        """Connect for the duration of an `async with` block, without reconnecting.

        To reconnect after transient failures, use `actors.connected(broker)` instead, or let a runtime open the broker.
        If the broker is open already, the block shares that connection, which stays open until its last user has
        ended. An exception from the block propagates without being wrapped in an `ExceptionGroup`.

        Args:
            close_timeout: The maximum time that closing may take, in seconds or as a `timedelta`.

        Raises:
            LinkRefused: If the server refuses the connection.
            ConnectionBroken: If the connection cannot be established or is lost. The block is cancelled first.
            RuntimeError: If the broker is open in another `trio.run`, or if called outside trio.

        Cancellation:
            The connection is closed within `close_timeout`.
        """
        async with self._shared_connection.visit(as_seconds(close_timeout), nullcontext()):
            yield

    @contextmanager
    def opened(self) -> Generator[None]:
        """For the runtime: mark the broker as open for the duration of a `with` block.

        The caller is responsible for calling `run`.

        Raises:
            RuntimeError: If the broker is already open, or if called outside trio.
        """
        require_trio("opening a broker")
        check_not_replaced(self)
        if self.is_open:
            raise RuntimeError(f"{self.name} is already open; use the existing connection, or create a second broker")
        self._opened_in_run = trio.lowlevel.current_trio_token()
        self._opened_in_process = os.getpid()
        self._become(ConnectionState.DOWN)
        try:
            yield
        finally:
            self._become(ConnectionState.CLOSED)

    @contextmanager
    def up(self) -> Generator[None]:
        """For transports: mark the broker as connected for the duration of a `with` block inside `run`.

        Raises:
            RuntimeError: If the broker is not open, because the program has called `run` itself.
        """
        if not self.is_open:
            raise RuntimeError(f"{self.name} is not open; use `async with actors.connected(broker)` instead of run()")
        self._shared_connection.count += 1
        self._become(ConnectionState.UP)
        try:
            yield
        finally:
            self._become(ConnectionState.DOWN)

    @property
    def state(self) -> ConnectionState:
        """The current state of the connection."""
        return self._shared_connection.state

    @property
    def connection_count(self) -> int:
        """The number of times that the broker has connected."""
        return self._shared_connection.count

    @property
    def is_open(self) -> bool:
        """Whether the broker is open. An open broker may be temporarily disconnected."""
        return self._shared_connection.is_open

    @property
    def shared_connection(self) -> SharedConnection:
        """For the runtime: the record of who uses the connection, through which they open, reconnect and close it."""
        return self._shared_connection

    @property
    def opened_in_run(self) -> trio.lowlevel.TrioToken | None:
        """For the runtime: the token of the `trio.run` that has the broker open, or None if it is not open.

        Raises:
            RuntimeError: If this process is a fork of the one that has it open. That run would never answer here.
        """
        if not self.is_open:
            return None
        check_not_forked(self.name, self._opened_in_process)
        return self._opened_in_run

    async def until_up(self, after: int = 0) -> None:
        """Wait until the broker is connected. If it already is, return without a checkpoint.

        Args:
            after: Also wait until `connection_count` exceeds this number.

        Raises:
            NotConnected: If the broker is not open, or closes during the wait.
            RuntimeError: If called outside the `trio.run` in which the broker is open.

        Cancellation:
            Has no effect on the connection.
        """
        require_trio("using a broker")
        if self.is_open:
            self.check_same_run()
        shared = self._shared_connection
        while shared.state is not ConnectionState.UP or shared.count <= after:
            if not self.is_open:
                check_not_replaced(self)
                raise NotConnected(
                    f"{self.name} is {shared.state.value}: use it inside `async with open_runtime(...)` or `async "
                    "with actors.connected(broker)`, or while its App is open"
                )
            await shared.changed()

    def check_same_run(self) -> None:
        """For transports: check that the caller is in the `trio.run` that opened this broker.

        Raises:
            RuntimeError: If the caller is in another `trio.run`, or outside trio.
        """
        require_trio("using a broker")
        check_not_replaced(self)
        if self._opened_in_run is not trio.lowlevel.current_trio_token():
            if self.is_open:
                check_not_forked(self.name, self._opened_in_process)
            raise RuntimeError(
                f"{self.name} is open in another trio.run; call it through the portal that has it open, from that "
                "run's own threads with trio.from_thread.run, or else create a second broker. To use actors.admin "
                "from several threads, call it with asyncio.run instead of trio.run"
            )

    # --- tests of an app

    def has_same_queues(self, other: Broker) -> bool:
        """For the runtime: return whether another broker certainly reaches these queues, so a test replaces both."""
        return other is self

    def adopt(self, queue: object) -> Source[Any] | Publisher | PauseTable | None:  # noqa: ARG002 -- for overrides
        """For the runtime: move a source, publisher or table of pauses here from a broker that a test has replaced.

        Returns:
            This broker's equivalent, or None if that is unclear, which is the default.
        """
        return None

    def queues_for_test(self) -> TestedQueues | None:
        """For the runtime: return a new view of the queues for `App.testing`, or None if delays cannot be skipped."""
        return None

    # --- limits and job sets

    def limit_store(self, name: str) -> LimitStore | None:  # noqa: ARG002 -- for overrides
        """For the runtime: return the store of limits that has this name, or None if limits cannot be stored here."""
        return None

    def set_store(self) -> SetStore | None:
        """For the runtime: return the job sets of the queues that `job_queue` chooses, or None if there are no sets."""
        return None

    def _become(self, state: ConnectionState) -> None:
        self._shared_connection.become(state)


class LimitStore(ABC):
    """Keeps the state of the limits without keys. `settlement.shares` decides how it changes.

    The async methods raise `LinkRefused` if the store is unusable, and another `LinkError` if it is unavailable.

    Attributes:
        broker: The broker through which it is reached.
        name: The name that its tables are named after.
        spacing: The least seconds between two renewals of a limit by one process.
    """

    broker: Broker
    name: str
    spacing: float

    @abstractmethod
    async def check(self) -> None:
        """Raise `LinkRefused` if limits cannot be stored. The broker must be open. Cancellation: no effect."""

    @abstractmethod
    async def tidy(self) -> None:
        """Forget the limits whose state no longer matters. The broker must be open. Cancellation: some may remain."""

    @abstractmethod
    async def renew(self, request: Request) -> Renewal:
        """Apply one process's request to all its limits, atomically. The broker must be open, and is waited for.

        Cancellation:
            The request may be applied nevertheless, even after a later one.
        """

    @abstractmethod
    async def use(self) -> dict[str, LimitUse]:
        """Return how full each limit is, by name. One that is not listed is unused. No worker needs to be running.

        Cancellation:
            Has no effect.
        """


class LimitTables(ABC):
    """The tables in which workers keep their limits, which `actors.App` takes as `limits=`."""

    @property
    @abstractmethod
    def store(self) -> LimitStore:
        """For the runtime: the store that keeps the limits in these tables."""


class SetStore(ABC):
    """The job sets of one database, in all its queues, including those that this process knows nothing of.

    The methods run under trio, while the broker is open. They raise `LinkRefused` if a table is unusable, and another
    `LinkError` if the database fails.

    Attributes:
        broker: The broker through which the queues are reached.
        wakes_itself: Whether closing jobs become due, and cancellations end, without any call.
        wakes_at_once: If `wake` finds at least this many, it may have left some for the next call.
        found_cancelled: An event that is set, and replaced, when this process meets a job of a cancelled set.
    """

    wakes_itself = False
    wakes_at_once: float = math.inf

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.found_cancelled = trio.Event()

    def note_cancelled(self) -> None:
        """Set `found_cancelled`, so that the runtime completes the cancellations."""
        self.found_cancelled.set()
        self.found_cancelled = trio.Event()

    @abstractmethod
    async def may_close(self, source: Source[Any], deliveries: Sequence[Delivery[Any]]) -> bool:
        """Return whether all these closing jobs are still in their queue, and their sets are empty but not cancelled.

        The answer is true of one moment, for all queues together. Cancellation: no effect.
        """

    @abstractmethod
    async def wake(self, names: Collection[str] | None) -> int:
        """Make the parked closing jobs of those sets due that have ended. None stands for all sets.

        Return how many it has found, including any that another process is waking.

        Cancellation: they may have been woken.
        """

    @abstractmethod
    async def progress(self, name: str) -> SetProgress:
        """Count the members of a set, at one moment. Cancellation: no effect."""

    @abstractmethod
    async def request_cancellation(self, name: str) -> int:
        """Store that a set is cancelled, and return the number of its jobs, or fewer if counting would take long.

        From then on, workers start none of its jobs or of those in nested sets, and stop those that are running.

        Cancellation: the request may or may not be stored.
        """

    @abstractmethod
    async def delete_cancelled(self, name: str, each_step: Callable[[], AbstractContextManager[object]]) -> Deletion:
        """Make one pass over the jobs of a cancelled set, and delete those that no worker has.

        The pass that leaves nothing also ends the cancellation. Each call to the database runs inside `each_step()`.

        Cancellation: some jobs may have been deleted. The request stays stored.
        """

    @abstractmethod
    async def cancellations(self) -> Collection[str]:
        """Return the sets whose cancellations are stored and have not ended. Cancellation: no effect."""

    @abstractmethod
    async def cancelled_among(self, names: Collection[str]) -> Collection[str]:
        """Return those of these sets that are cancelled, or are nested in one that is. Cancellation: no effect."""


class History(ABC):
    """The tickets of one tracked job, wherever their messages are: in its queue, among its dead letters, or ended.

    The deliveries of its source have a `settlement.tracking.Tracking`. The methods run under trio, while the broker is
    open. They wait while it reconnects, and raise a `LinkError` if the database fails otherwise.

    Attributes:
        job: The job.
        broker: The broker through which it is reached.
    """

    job: Tracked
    broker: Broker

    @abstractmethod
    async def publish(self, message: OutgoingMessage, due: datetime | None, unique_key: str | None) -> bool:
        """Store a message that has a ticket, unless its unique key is in use. Return whether it was stored.

        Cancellation: it may or may not have been stored.
        """

    @abstractmethod
    async def ticket_of(self, unique_key: str) -> str | None:
        """Return the ticket of the message in the queue that has a key, if there is one. Cancellation: no effect."""

    @abstractmethod
    async def read(self, tickets: Collection[str], *, briefly: bool = False) -> Mapping[str, StoredStatus]:
        """Return the jobs with these tickets, all as they were at one moment. Unknown tickets are left out.

        With `briefly`, only the state need be right for a job that has not ended. Cancellation: no effect.
        """

    @abstractmethod
    async def request_cancellation(self, ticket: str) -> None:
        """End a job that is in the queue, or if a worker has it, store that it is cancelled and free its unique key.

        Repeating this ends a job whose worker has died. Cancellation: the request may or may not be stored.
        """

    @abstractmethod
    async def purge(self) -> bool:
        """Forget some jobs that ended more than `keep` ago, and return whether there may be more.

        Cancellation: some may have been forgotten.
        """


class InSets(NamedTuple):
    """The part that a queue takes in job sets.

    Attributes:
        store: The sets.
        roles: What its messages can be in them.
    """

    store: SetStore
    roles: SetRoles


class PauseTable(ABC):
    """A table of the jobs that are paused in every worker, which `actors.App` takes as `pauses=`.

    Attributes:
        broker: The broker through which it is reached.
        name: The table's name.
    """

    broker: Broker
    name: str

    @abstractmethod
    async def paused(self) -> Mapping[str, datetime | None]:
        """Return when each paused job was paused. Cancellation: no effect."""

    @abstractmethod
    async def pause(self, job: str) -> bool:
        """Pause a job, and return whether that is a change. Cancellation: it may have been paused."""

    @abstractmethod
    async def resume(self, job: str) -> bool:
        """Resume a job, and return whether that is a change. Cancellation: it may have been resumed."""


class EndedJobs(NamedTuple):
    """The extent of a tracked job's history.

    Attributes:
        name: The history's name.
        jobs: The number of jobs in it.
        last: The position of the latest, or None if there is none.
    """

    name: str
    jobs: int
    last: int | None


class TestedQueues(ABC):
    """What one run of `App.testing` needs from its broker, beyond the operator's tools.

    The async methods need the broker to be open, except for `read`. Cancelling one that only reads has no effect.
    """

    @abstractmethod
    def polled_often(self, source: Source[Any]) -> Source[Any]:
        """Return a source like this one that soon notices messages which nothing announces. This does no I/O."""

    @abstractmethod
    def received(self, source: Source[Any], deliveries: Sequence[Delivery[Any]]) -> None:
        """Note that these messages have been delivered, so that they may get new delays."""

    @abstractmethod
    async def next_delay(self, sources: Sequence[Source[Any]]) -> float | None:
        """Return the seconds of virtual time until the first delay in these queues ends, or None if there is none."""

    @abstractmethod
    async def skip_delay(self, sources: Sequence[Source[Any]]) -> None:
        """Advance virtual time to the end of the delay that `next_delay` has found. Cancellation: it may have ended."""

    @abstractmethod
    def skip(self, sources: Sequence[Source[Any]], seconds: float) -> None:
        """Advance virtual time by less than the delay that `next_delay` has just found, if it has found one."""

    @abstractmethod
    def current_time(self) -> datetime:
        """Return the broker's date and time, which apply until the test starts its own clock."""

    @abstractmethod
    async def has_work(self, source: Source[Any], held: int) -> bool:
        """Return whether more than `held` messages of a queue are claimed, or could be claimed now."""

    @abstractmethod
    async def read(self, source: Source[Any], dead_letters: Policy | None) -> list[OutgoingMessage]:
        """Return a queue's ready and then its delayed messages, or with a policy its dead letters."""

    @abstractmethod
    def read_blocking(self, source: Source[Any], dead_letters: Policy | None) -> list[OutgoingMessage]:
        """Do what `read` does, from any thread, even while that blocks the broker's event loop."""

    @abstractmethod
    async def ended(self, source: Source[Any]) -> EndedJobs:
        """Measure the history of a source that has one."""

    @abstractmethod
    async def forget_ended(self, source: Source[Any], last: int) -> None:
        """Delete a history up to and including the position `last`. Cancellation: it may have been deleted."""

    def misplaced_faults(self) -> str | None:
        """Return an error text if the test has injected a fault into a queue that nothing uses. By default, None."""
        return None
