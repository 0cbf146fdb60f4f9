"""The supervisor restarts after transient failures, propagates other errors, and gives up at its limits."""

import logging
from collections.abc import Awaitable, Callable

import pytest
import trio

from actors import LinkGaveUp
from actors.events import Attached, Disconnected, Event, EventDispatcher
from actors.supervision.supervisor import Supervisor
from links.errors import ConnectionBroken, LinkBroken, LinkError, LinkRefused, NotConnected
from tests.actors.doubles import Clock


class ScriptedChild:
    """A supervised task whose sessions end with the given exceptions."""

    def __init__(self, *endings: BaseException | None, attaches: bool = True, link: bool = True) -> None:
        self.endings = list(endings)
        self.attaches = attaches
        self.link = link
        self.sessions: list[float] = []
        self.events: list[Event] = []
        self.waits: list[float] = []
        """The durations of successive `reconnected` calls. Further calls return immediately."""
        self.supervisor = Supervisor("it", EventDispatcher((self.events.append,)))

    async def session(self, attached: Callable[[], None], progressed: Callable[[], None]) -> None:
        self.sessions.append(trio.current_time())
        await trio.lowlevel.checkpoint()
        if self.attaches:
            attached()
            progressed()
            assert self.supervisor.attached
        ending = self.endings.pop(0) if self.endings else None
        if ending is not None:
            raise ending

    async def reconnected(self) -> None:
        await trio.sleep(self.waits.pop(0) if self.waits else 0.0)

    async def run(self, pause: Callable[[float], Awaitable[bool]] | None = None) -> None:
        async def failed(_: LinkError) -> None:
            await trio.lowlevel.checkpoint()

        async def paused(delay: float) -> bool:
            await trio.sleep(delay)
            return True

        try:
            await self.supervisor.run(
                self.session,
                failed=failed,
                pause=pause or paused,
                reconnected=self.reconnected if self.link else None,
            )
        finally:
            assert not self.supervisor.attached


@pytest.mark.parametrize("failure", [LinkBroken("x"), ConnectionBroken("x"), LinkRefused("x")])
@pytest.mark.parametrize("wrapped", [False, True])
async def test_a_transient_failure_starts_a_new_session(
    failure: LinkError, wrapped: bool, autojump_clock: Clock
) -> None:
    ending = ExceptionGroup("", [ExceptionGroup("", [failure])]) if wrapped else failure
    scripted = ScriptedChild(ending)
    await scripted.run()
    assert len(scripted.sessions) == 2
    assert scripted.supervisor.restarts == 1
    disconnects = [event for event in scripted.events if isinstance(event, Disconnected)]
    assert [event.error for event in disconnects] == [failure]
    assert len([event for event in scripted.events if isinstance(event, Attached)]) == 2


async def test_an_unexpected_error_propagates(autojump_clock: Clock) -> None:
    for bug in (ZeroDivisionError(), NotConnected("x"), AssertionError()):
        scripted = ScriptedChild(bug)
        with pytest.raises(type(bug)) as caught:
            await scripted.run()
        assert caught.value is bug
        assert len(scripted.sessions) == 1


async def test_only_the_unexpected_errors_of_a_group_propagate(autojump_clock: Clock) -> None:
    scripted = ScriptedChild(
        ExceptionGroup("", [LinkBroken("x"), ExceptionGroup("", [ZeroDivisionError(), LinkBroken("y")])])
    )
    with pytest.raises(ExceptionGroup) as caught:
        await scripted.run()
    assert caught.value.split(ZeroDivisionError)[1] is None
    assert len(scripted.sessions) == 1


async def test_cancellation_during_a_transient_failure_is_not_swallowed(autojump_clock: Clock) -> None:
    scripted = ScriptedChild()
    scope = trio.CancelScope()

    async def session(attached: Callable[[], None], progressed: Callable[[], None]) -> None:
        scripted.sessions.append(0.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            await trio.lowlevel.checkpoint()
            scope.cancel()
            raise LinkBroken

    scripted.session = session  # type: ignore[method-assign]
    with scope:
        await scripted.run()
        pytest.fail("the cancellation was swallowed")
    assert scope.cancelled_caught
    assert len(scripted.sessions) == 1


async def test_flapping_gives_up_with_the_last_failure_as_cause(autojump_clock: Clock) -> None:
    endings = [LinkBroken(str(number)) for number in range(99)]
    scripted = ScriptedChild(*endings)
    with pytest.raises(LinkGaveUp, match="flapping") as caught:
        await scripted.run()
    assert len(scripted.sessions) == 6
    assert caught.value.__cause__ is endings[5]
    assert caught.value.name == "it"


async def test_an_outage_gives_up_with_the_last_failure_as_cause(autojump_clock: Clock) -> None:
    scripted = ScriptedChild(*[LinkRefused("no")] * 10**4, attaches=False)
    with pytest.raises(LinkGaveUp, match="outage") as caught:
        await scripted.run()
    assert isinstance(caught.value.__cause__, LinkRefused)
    assert 600.0 < trio.current_time() < 631.0


async def test_a_link_supervisor_does_not_count_connection_failures(autojump_clock: Clock) -> None:
    scripted = ScriptedChild(*[ConnectionBroken("x")] * 100)
    await scripted.run()
    assert len(scripted.sessions) == 101
    assert all(event.delay is None for event in scripted.events if isinstance(event, Disconnected))


async def test_a_connection_supervisor_counts_connection_failures(autojump_clock: Clock) -> None:
    scripted = ScriptedChild(*[ConnectionBroken("x")] * 100, link=False)
    with pytest.raises(LinkGaveUp, match="flapping"):
        await scripted.run()
    assert len(scripted.sessions) == 6


async def test_waiting_for_the_connection_does_not_count_as_an_outage(autojump_clock: Clock) -> None:
    scripted = ScriptedChild(ConnectionBroken("x"), LinkBroken("once"), LinkBroken("twice"), attaches=False)
    scripted.waits = [599.0, 599.0, 599.0, 0.0]
    await scripted.run()
    assert len(scripted.sessions) == 4


async def test_a_long_session_ended_by_connection_loss_does_not_count_as_an_outage(autojump_clock: Clock) -> None:
    scripted = ScriptedChild()
    attempt = 0

    async def session(attached: Callable[[], None], progressed: Callable[[], None]) -> None:
        nonlocal attempt
        attempt += 1
        if attempt == 1:
            attached()
            await trio.sleep(86_400.0)
            raise ConnectionBroken
        if attempt == 2:
            raise LinkBroken

    scripted.session = session  # type: ignore[method-assign]
    await scripted.run()
    assert attempt == 3


async def test_the_supervisor_returns_if_pause_returns_false(autojump_clock: Clock) -> None:
    """This is how a drain prevents restarts."""
    scripted = ScriptedChild(LinkBroken("x"))

    async def pause(_: float) -> bool:
        await trio.lowlevel.checkpoint()
        return False

    await scripted.run(pause)
    assert len(scripted.sessions) == 1


async def test_failures_are_logged_as_warnings_and_refusals_as_errors(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    await ScriptedChild(LinkBroken("a"), LinkRefused("b"), ConnectionBroken("c")).run()
    assert [record.levelno for record in caplog.records] == [logging.WARNING, logging.ERROR, logging.WARNING]
    assert all(record.getMessage().startswith("it: ") for record in caplog.records)
