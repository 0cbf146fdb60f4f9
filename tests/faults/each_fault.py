"""Does each fault of a weather really befall somebody? They stand between the library and its driver, and both change.

A fault that is ordered and fits no call is fair weather, and all seeds pass in that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import trio

from tests.faults.table_world import TableWorld

__all__ = ["each_of"]


def each_of(names: Sequence[str]) -> Callable[[Mapping[int, TableWorld], str, float], Awaitable[None]]:
    """To be run in the place of `play`: one life that meets these, one behind the other, and is judged."""

    async def played(worlds: Mapping[int, TableWorld], again: str, within: float) -> None:
        async with trio.open_nursery() as nursery:
            for world in worlds.values():
                nursery.start_soon(_meet, world, names, within)

    return played


async def _meet(world: Any, names: Sequence[str], within: float) -> None:
    async def order() -> None:
        await world.begun.wait()  # an attachment that fails is tried again, later each time
        for name in names:
            world.faults.order(name)

    with trio.fail_after(within):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(order)
            await world.life(patient=True)
    missed = {*names}.difference(world.faults.happened)
    assert not missed, f"{missed} never happened"
    world.judge(done=True)
