"""The intake of a subscription with a retry limit. `actors.admission.isolation` explains how it treats crashes."""

import math
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import trio

from actors.admission.isolation import QUIET, WIND_DOWN, split
from actors.delivery.intake import Intake
from actors.state import Activity, SessionEnd
from links.abc import Received

_ATTEMPT: Final = attrgetter("delivery.attempt")


class SuspectIntake(Intake):
    """An intake that has a message handled alone if it may have crashed a process."""

    _suspects: Sequence[Received[Any]] = ()
    """The deliveries that may have crashed a process, and are kept out of the backlog until they can run alone."""

    @property
    def unfinished(self) -> int:
        """The number of deliveries that a worker has taken and that still have their slots.

        Kept suspects are not among them.
        """
        return super().unfinished - len(self._suspects)

    async def _screen(self, batch: Sequence[Received[Any]]) -> None:
        """Check new deliveries for the suspect of a crash, which ends a normal session.

        An isolated session ends at an ordinary message instead, unless the concurrency is 1. Cancellation: its suspect
        is released when the session winds down.
        """
        policy = self._subscription.policy
        isolation = self._services.isolation
        if self.end is not None or not self._session.link.counts_crashes:
            return
        if not self._session.isolated:
            any_past_limit = max(map(_ATTEMPT, batch)) > (policy.max_attempts or math.inf)
            if any_past_limit and any(policy.overrun(each.delivery) == 1 for each in batch):
                self.activity = Activity.SUSPECT
                self.stop(SessionEnd.SUSPECT)
                self._changed()
        elif overrun := policy.overrun(batch[0].delivery):
            self._scope.deadline = math.inf if overrun == 1 else self._capacity.now() + isolation.quiet
            if overrun == 1:
                self._unstarted = self._backlog.take_all()
                await isolation.before_call()
                self._backlog.put(self._unstarted)
                self._unstarted = ()
            isolation.found(batch[0])
        elif self._subscription.concurrency > 1:
            # This session has one slot, so a long handler call would keep the other workers idle.
            self.stop(SessionEnd.ISOLATED)
            self._changed()

    async def _wind_down(self) -> None:
        if self.end is not SessionEnd.SUSPECT:
            await super()._wind_down()
            return
        isolation = self._services.isolation
        keeping = isolation.hold()
        try:
            await self._release_or_isolate(keeping)
        finally:
            isolation.let_go()
        if keeping.cancelled_caught and self.end is SessionEnd.SUSPECT:
            # The next session handles the suspect. Until it can begin, health must go on saying why nothing starts.
            with trio.CancelScope() as self._scope:
                await self._until_handlers_have_ended()

    async def _release_or_isolate(self, keeping: trio.CancelScope) -> None:
        """Release the suspects, or keep them and handle the first, unless `keeping` is cancelled before it starts."""
        subscription = self._subscription
        backlog = self._backlog
        busy = self._session.pool.running > 0
        concurrency = subscription.concurrency
        may_reorder = concurrency > 1 or self._services.admission.has_deadlines
        must_keep = may_reorder and self._services.isolation.was_in_vain
        parts = split(backlog.take_all(), subscription.policy, concurrency=concurrency, busy=busy, must_keep=must_keep)
        self._suspects = parts.keep
        self._scope = trio.CancelScope()
        await self.release(parts.release)
        backlog.put(parts.handle)
        if self._suspects:
            with self._scope, keeping:
                await self._isolate_here()
            unstarted = [*backlog.take_all(), *self._suspects]
            self._suspects = ()
            await self.release(unstarted)
        if keeping.cancel_called:  # Another subscription's suspect starts as soon as this returns.
            await self._link.flush()

    async def _isolate_here(self) -> None:
        """Handle the first suspect once nothing else is in flight. Cancellation: the caller releases what is left."""
        backlog = self._backlog
        isolation = self._services.isolation
        if self._services.admission.has_deadlines and not isolation.was_in_vain:
            return  # the suspect would miss its key's turn, so the next session claims it afresh
        await trio.sleep(QUIET)  # the stopped link releases the messages that were on their way
        await self._until_handlers_have_ended()
        with trio.move_on_after(WIND_DOWN):
            while self.unfinished:
                await self._capacity.changed()
        if self._capacity.taken > len(self._suspects):
            return  # only detaching returns the others, so the next session handles the suspect

        await trio.sleep_until(self._services.throttle.next_start)
        async with isolation.exclusively():
            await trio.lowlevel.checkpoint_if_cancelled()
            suspect, *others = self._suspects
            self._suspects = [suspect]
            self.activity = Activity.ALONE
            self.end = SessionEnd.SUSPECT if others else SessionEnd.ISOLATED
            self._changed()
            await self.release(others)
            await self._link.flush()
            if self._release_failed:
                return  # a crash would count against those deliveries too, so the next session handles the suspect

            await isolation.before_call()
            isolation.let_go()
            isolation.found(suspect)
            self._suspects = ()
            suspect.start_by = None
            backlog.put([suspect])
            backlog.close()  # so that a batch does not wait for more
            while backlog or self._session.pool.running:
                await self._until_a_handler_may_have_ended()

    async def _until_handlers_have_ended(self) -> None:
        """Wait for the running handlers, with the subscription degraded if that takes long."""

        async def wait() -> None:
            while self._session.pool.running:
                await self._until_a_handler_may_have_ended()

        await self._services.isolation.wait_for(wait, "the running handlers have finished")

    async def _until_a_handler_may_have_ended(self) -> None:
        # The wait needs a limit, because a handler whose delivery is then held for a delay frees no slot.
        with trio.move_on_after(QUIET):
            await self._capacity.changed()
