"""The root of the actor tree: it opens the brokers, runs the subscriptions and times the drain.

Cancellation ends the links first, then the delay timers, then the connections, within twice `close_timeout`.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable
from functools import partial

import trio

from actors.connection import Connection
from actors.drain import Drain
from actors.events import DrainStarted, EventDispatcher, Observer
from actors.running_subscription import RunningSubscription, Statistics
from actors.startup import StartUp
from actors.stored_delay_relay import StoredDelayRelay, relay_subscriptions
from actors.subscription import AnySubscription, BatchSubscription, Subscription
from links.abc import OPEN_BROKER, Broker, Publisher, log, require_trio
from links.errors import LinkError
from settlement.aliases import keyword_aliases
from settlement.groups import alone, leaves, raise_bare
from settlement.ledger import Ledger
from settlement.outcomes import Duration

__all__ = ["Runtime", "open_runtime"]


class Runtime:
    """Runs subscriptions until it is drained, is cancelled or fails.

    Most programs use `open_runtime`. Create a `Runtime` to start it in a nursery of your own, with `await
    nursery.start(runtime.run)`. Creating one does no I/O, and it can run only once.

    For each table that holds `Stored` delays, the runtime adds a subscription that publishes the due rows. It is named
    after the table, as in `delays (stored)`, and has its own ledger and statistics.

    Args:
        *subscriptions: One or more subscriptions with distinct names.
        grace: The time that a drain allows running handlers before cancelling them.
        close_timeout: The time allowed after the grace period for remaining settlements and publishes, and again for
            closing links and connections; greater than 0.
        observers: Synchronous functions that are called with each event from `actors.events`. If one raises, the
            runtime stops with `ObserverFailed`.

    Attributes:
        block: The scope to cancel if the runtime fails; set by `open_runtime`.

    Raises:
        ValueError: There is no subscription, two have the same name, or a duration is out of range.
        TypeError: An argument is not a subscription, or an observer is not a synchronous function of one argument.
    """

    @keyword_aliases(close_timeout="goodbye")
    def __init__(
        self,
        *subscriptions: AnySubscription,
        grace: Duration = 15.0,
        close_timeout: Duration = 5.0,
        observers: Iterable[Observer] = (),
    ) -> None:
        if not subscriptions:
            raise ValueError("a runtime needs at least one subscription")
        self._drain = Drain(grace, close_timeout)
        self._dispatch = EventDispatcher(tuple(observers))
        self._subscriptions: dict[str, RunningSubscription] = {}
        for subscription in subscriptions:
            if not isinstance(subscription, Subscription | BatchSubscription):
                raise TypeError(f"pass each Subscription as a separate argument (*subscriptions), not {subscription!r}")
            if subscription.name in self._subscriptions:
                raise ValueError(f"two subscriptions are named {subscription.name!r}: give one a different name=")
            self._add(subscription)
        for relay in relay_subscriptions(subscriptions):
            self._add(relay)
        self._ran = False
        self._trio_token: trio.lowlevel.TrioToken | None = None
        self._finished = trio.Event()
        self.block: trio.CancelScope | None = None

    def _add(self, subscription: AnySubscription) -> None:
        running = RunningSubscription(subscription, self._drain, self._dispatch)
        if isinstance(subscription.handler, StoredDelayRelay):
            subscription.handler.recorder = running.recorder
        self._subscriptions[subscription.name] = running

    def drain(self) -> None:
        """Start a graceful shutdown: stop receiving, and allow running handlers the grace period to finish.

        Returns at once; `finished` waits for the end. It is safe to call this repeatedly and from any thread.
        """
        if self._trio_token is None or _runs_in(self._trio_token):
            self._begin_drain()
        else:
            with contextlib.suppress(trio.RunFinishedError):  # nothing is left to drain
                self._trio_token.run_sync_soon(self._begin_drain, idempotent=True)

    def _begin_drain(self) -> None:
        if not self._drain.requested.is_set():
            self._drain.requested.set()
            self._dispatch(DrainStarted())

    @property
    def draining(self) -> bool:
        """Whether a drain has started."""
        return self._drain.requested.is_set()

    async def finished(self) -> None:
        """Wait until the runtime has stopped, for whatever reason.

        Cancellation:
            Only the wait is cancelled.
        """
        await self._finished.wait()

    def ledger(self, name: str) -> Ledger:
        """Take a snapshot of a subscription's ledger. This also works after the runtime has stopped.

        Args:
            name: The subscription's name, which defaults to the name of its source.

        Returns:
            The counts since the runtime started.

        Raises:
            KeyError: No subscription has this name.
        """
        if name not in self._subscriptions:
            raise KeyError(f"no subscription is named {name!r}; available: {', '.join(self._subscriptions)}")
        return self._subscriptions[name].ledger

    def statistics(self) -> dict[str, Statistics]:
        """Take a snapshot of the state of every subscription.

        Returns:
            The statistics by subscription name.
        """
        return {name: running.statistics for name, running in self._subscriptions.items()}

    async def run(  # noqa: ASYNC128 -- `_run` calls started
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the subscriptions until the runtime is drained.

        Args:
            task_status: Notified when every link is attached, or when a drain starts before that.

        Raises:
            LinkRefused: A broker refused a connection or link at start-up. Several refusals form an `ExceptionGroup`.
            LinkGaveUp: A broker stayed unreachable at start-up.
            ExceptionGroup: The runtime failed after start-up. The group is flat and normally holds `HandlerFailed`,
                `LinkGaveUp` or `ObserverFailed`.
            RuntimeError: The runtime has already run, or the caller is not running under trio.

        Cancellation:
            Deliveries in flight are left unsettled. Waiting retry copies are published early, within `close_timeout`,
            and then the connections are closed.
        """
        require_trio("Runtime.run()")
        if self._ran:
            raise RuntimeError("a Runtime can run only once; create a new one")
        self._ran = True
        self._trio_token = trio.lowlevel.current_trio_token()
        startup: StartUp | None = None
        failed = True
        try:
            with contextlib.ExitStack() as opened:
                connections = self._connections()
                for connection in connections:
                    opened.enter_context(connection.broker.opened())
                startup = StartUp([*self._subscriptions, *(connection.broker for connection in connections)])
                await self._run(connections, startup, task_status.started, opened)
            if self._dispatch.failure is not None:  # an observer failed during the shutdown
                raise ExceptionGroup("an observer failed", [self._dispatch.failure])
            failed = False
        except BaseExceptionGroup as group:
            started = startup is not None and startup.gate.is_set()
            raise_bare(_flatten(group, bare=not started))
        finally:
            if failed and self.block is not None:
                self.block.cancel()
            self._finished.set()

    async def _run(
        self, connections: list[Connection], startup: StartUp, started: Callable[[], None], opened: contextlib.ExitStack
    ) -> None:
        def open_broker(broker: Broker) -> None:
            opened.enter_context(broker.opened())
            connections.append(Connection(broker, self._drain.step_timeout, self._drain, self._dispatch))
            outer.start_soon(connections[-1].run, startup, lambda: True)

        opened.callback(OPEN_BROKER.reset, OPEN_BROKER.set(open_broker))
        async with trio.open_nursery() as outer:
            for connection in connections:
                outer.start_soon(connection.run, startup, self._publishing)
            try:
                async with trio.open_nursery() as watchers:
                    watchers.start_soon(self._dispatch.until_failed)
                    async with trio.open_nursery() as nursery:
                        starting = trio.CancelScope()
                        watchers.start_soon(self._watch_drain, startup, starting)
                        for running in self._subscriptions.values():
                            nursery.start_soon(running.run, startup)
                        with starting:
                            await startup.complete()
                        started()
                        if starting.cancel_called:  # drained before any delivery was received
                            nursery.cancel_scope.cancel()
                        else:
                            log.info("consuming from: %s", ", ".join(self._subscriptions))
                    watchers.cancel_scope.cancel()
            finally:
                deadline = trio.current_time() + self._drain.step_timeout
                for connection in connections:
                    connection.finish(deadline)

    async def _watch_drain(self, startup: StartUp, starting: trio.CancelScope) -> None:
        drain = self._drain
        await drain.requested.wait()
        log.info("draining %s: running handlers have %g s to finish", ", ".join(self._subscriptions), drain.grace)
        if not startup.gate.is_set():
            starting.cancel()
            return
        await trio.sleep(drain.grace)
        drain.grace_over.set()
        await trio.sleep(drain.close_timeout)
        for running in self._subscriptions.values():
            running.stop()

    def _degrade(self, names: tuple[str, ...], error: LinkError) -> None:
        """Mark these subscriptions as degraded by their connection's latest error."""
        for name in names:
            running = self._subscriptions[name]
            running.recorder.degrade("the link", error, running)

    def _publishing(self) -> bool:
        return any(running.publishing for running in self._subscriptions.values())

    def _connections(self) -> list[Connection]:
        """Create a connection for each broker that the subscriptions need and that is not open yet."""
        dependents: dict[Broker, list[str]] = {}
        for name, running in self._subscriptions.items():
            dependents.setdefault(running.source.broker, []).append(name)
        for running in self._subscriptions.values():
            for broker in running.source.brokers():
                dependents.setdefault(broker, [])
            if isinstance(destination := running.subscription.policy.dead_letter, Publisher):
                dependents.setdefault(destination.broker, [])
        return [
            Connection(
                broker,
                self._drain.step_timeout,
                self._drain,
                self._dispatch,
                tuple(names),
                on_failure=partial(self._degrade, tuple(names)),
            )
            for broker, names in dependents.items()
            if not broker.is_open
        ]


def _runs_in(token: trio.lowlevel.TrioToken) -> bool:
    return trio.lowlevel.in_trio_run() and trio.lowlevel.current_trio_token() is token


def _flatten(group: BaseException, *, bare: bool = False) -> BaseException:
    """Flatten a group, keeping at most one `Cancelled`. Unwrap a lone `Cancelled`, and with `bare` any lone error."""
    found = leaves(group)
    errors = [leaf for leaf in found if not isinstance(leaf, trio.Cancelled)]
    cancelled = [leaf for leaf in found if isinstance(leaf, trio.Cancelled)]
    if not errors:
        return cancelled[0]
    if bare and len(errors) == 1 and not cancelled:
        return errors[0]
    return BaseExceptionGroup("the runtime failed", [*errors, *cancelled[:1]])


@keyword_aliases(close_timeout="goodbye")
@contextlib.asynccontextmanager
async def open_runtime(
    *subscriptions: AnySubscription,
    grace: Duration = 15.0,
    close_timeout: Duration = 5.0,
    observers: Iterable[Observer] = (),
) -> AsyncGenerator[Runtime, None]:
    """Run subscriptions in the background of an `async with` block.

    The block is entered when every link is attached. Leaving it normally drains the runtime. If the runtime fails, the
    block is cancelled; a drain does not cancel it. An exception from the block cancels the runtime and, unless the
    runtime failed too, is not wrapped in a group.

    Args:
        *subscriptions: One or more subscriptions with distinct names.
        grace: The time that a drain allows running handlers before cancelling them.
        close_timeout: The time allowed after the grace period for remaining settlements and publishes, and again for
            closing links and connections; greater than 0.
        observers: Synchronous functions that are called with each event from `actors.events`.

    Yields:
        The running `Runtime`.

    Raises:
        LinkRefused: A broker refused a connection or link at start-up. Several refusals form an `ExceptionGroup`.
        ExceptionGroup: The runtime failed after start-up. See `Runtime` and `Runtime.run` for all errors.

    Cancellation:
        Deliveries in flight are left unsettled. Waiting retry copies are published early, within `close_timeout`, and
        then the connections are closed.
    """
    require_trio("open_runtime()")
    runtime = Runtime(*subscriptions, grace=grace, close_timeout=close_timeout, observers=observers)
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(runtime.run)
            runtime.block = nursery.cancel_scope
            yield runtime
            runtime.drain()
    except BaseExceptionGroup as group:
        only = alone(group)
        raise_bare(_flatten(group) if only is group else only)
