"""The supervised connection of one broker.

The connection runs shielded, so that cancelled links can still use it to release their deliveries. Its owner bounds the
shield by calling `Connection.finish` in a `finally` block.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

import attrs
import trio

from actors.events import EventDispatcher
from actors.supervision.drain import DRAIN_RETRY_DELAY, Drain
from actors.supervision.startup import StartUp
from actors.supervision.supervisor import Supervisor
from links.abc import OPENED_ON_DEMAND, Broker
from links.errors import LinkError, LinkRefused
from settlement.aliases import keyword_aliases
from settlement.groups import alone, raise_bare
from settlement.outcomes import Duration

__all__ = ["Connection", "connected"]


class Connection:
    """Keeps one broker connected.

    `dependents` names the subscriptions that consume from the broker. `on_failure` is called with each connection
    failure after start-up.
    """

    def __init__(
        self,
        broker: Broker,
        close_timeout: float,
        drain: Drain,
        dispatch: EventDispatcher,
        dependents: tuple[str, ...] = (),
        *,
        on_failure: Callable[[LinkError], None] | None = None,
    ) -> None:
        self.broker = broker
        self._close_timeout = close_timeout
        self._drain = drain
        self._dependents = dependents
        self._on_failure = on_failure
        self._supervisor = Supervisor(broker.name, dispatch)
        self._shield = trio.CancelScope(shield=True)
        self._scope = trio.CancelScope()

    async def run(self, startup: StartUp, needed: Callable[[], bool]) -> None:
        """Run until `finish`. During a drain, reconnect only while `needed()` is true. Raises `LinkGaveUp`.

        Cancellation: deferred until `finish`.
        """
        broker = self.broker

        async def session(attached: Callable[[], None], progressed: Callable[[], None]) -> None:
            def started() -> None:
                attached()
                progressed()  # connecting is all the progress that a connection has to make
                startup.attached(broker)

            await broker.run(self._close_timeout, task_status=_Started(started))

        async def failed(error: LinkError) -> None:
            if not startup.gate.is_set():
                for dependent in self._dependents:
                    startup.failed(dependent)
                if isinstance(error, LinkRefused):
                    startup.refused(broker, self._with_dependents(error))
                    await trio.sleep_forever()  # `StartUp.complete` raises it with the other refusals
                startup.failed(broker)
            elif self._on_failure is not None:
                self._on_failure(error)

        async def pause(delay: float) -> bool:
            if await self._drain.unless_requested(delay):
                return True
            await trio.sleep(min(delay, DRAIN_RETRY_DELAY))  # there is little time left
            while not needed():  # noqa: ASYNC110 -- polls whether any subscription still has to publish
                await trio.sleep(DRAIN_RETRY_DELAY)
            return True

        with self._shield, self._scope:
            await self._supervisor.run(session, failed=failed, pause=pause)

    def _with_dependents(self, error: LinkRefused) -> LinkRefused:
        """Add the names of the dependent subscriptions to a refusal."""
        if not self._dependents:
            return error
        named = LinkRefused(f"{error} (needed by {', '.join(self._dependents)})")
        named.__cause__ = error
        return named

    def finish(self, deadline: float) -> None:
        """Close the connection by `deadline`. Call this after all its users have ended."""
        self._scope.cancel()
        self._shield.deadline = min(self._shield.deadline, deadline)


@attrs.frozen
class _Started:
    """A task status that calls back."""

    call: Callable[[], None]

    def started(self, value: None = None) -> None:  # noqa: ARG002 -- trio.TaskStatus has it
        self.call()


@keyword_aliases(close_timeout="goodbye")
@asynccontextmanager
async def connected(broker: Broker, *, close_timeout: Duration = 5.0) -> AsyncGenerator[None, None]:
    """Keep a broker connected during the block, reconnecting after transient failures.

    Use this to publish on a broker that no subscription uses. The block is entered once the broker is connected. A
    runtime opened inside it shares the connection and leaves it open. An exception from the block is not wrapped in a
    group.

    Args:
        broker: A broker of any transport.
        close_timeout: The time allowed for closing the connection; greater than 0.

    Raises:
        LinkRefused: The broker refused the first connection, for example because of a wrong password.
        LinkGaveUp: The connection failed too often or for too long. The block is cancelled.
        RuntimeError: The broker is already open, or the caller is not running under trio.

    Cancellation:
        The connection stays open while the block cleans up, and is then closed within `close_timeout`.
    """
    if id(broker) in OPENED_ON_DEMAND:
        await broker.until_up()
        yield
        return
    drain = Drain(0.0, close_timeout)
    connection = Connection(broker, drain.close_timeout, drain, EventDispatcher(()))
    startup = StartUp([broker])
    with broker.opened():
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(connection.run, startup, lambda: True)
                try:
                    await startup.complete()
                    yield
                finally:
                    connection.finish(trio.current_time() + drain.close_timeout)
        except BaseExceptionGroup as group:
            raise_bare(alone(group))
