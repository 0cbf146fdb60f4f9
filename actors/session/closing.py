"""Keeps the handler of a closing job from being called while its set has a member. `settlement.sets` explains that."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeAlias, cast

from actors.reporting.recorder import LedgerRecorder
from actors.supervision.set_waker import FOLLOWING_SETS
from links.abc import Source
from links.errors import LinkError
from links.set_store import in_sets
from settlement.delivery import Delivery
from settlement.outcomes import PARKED, WAITED

__all__ = ["when_set_has_ended"]

Handler: TypeAlias = Callable[[Any], Awaitable[object]]


def when_set_has_ended(handler: Handler, source: Source[Any], recorder: LedgerRecorder) -> Handler:
    """Wrap the handler of a source of closing jobs, and return that of any other source unchanged.

    The wrapper parks a delivery whose set has a member, without using an attempt. If any delivery of a batch has to
    wait, all are parked, and those whose sets have ended are woken again at once.

    Cancellation: during the check, the handler has not been called.
    """
    part = in_sets(source)
    if part is None or not part.roles.closing:
        return handler
    store = part.store

    async def checked(argument: Any) -> object:
        given = cast("Sequence[Delivery[Any]]", [argument] if isinstance(argument, Delivery) else argument)
        closing = [each for each in given if each.after is not None]
        if not closing:
            return await handler(argument)
        try:
            may_close = await store.may_close(source, closing)
        except LinkError as error:
            recorder.degrade(FOLLOWING_SETS, f"{error}; closing jobs wait meanwhile, and use no attempt", recorder)
            return WAITED
        recorder.recover(FOLLOWING_SETS)
        if may_close:
            return await handler(argument)
        if isinstance(argument, Delivery):
            return PARKED
        # Nothing would wake a message that closes no set.
        return [WAITED if each.after is None else PARKED for each in given]

    return checked
