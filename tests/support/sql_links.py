"""Open a link with several slots, and receive from it."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import trio

from links.abc import Link, Lost, Received
from links.sql import SqlQueue
from tests.support.sqlite_fixtures import nothing_lost


@asynccontextmanager
async def open_limited_link(
    queue: SqlQueue[Any], lost: Lost = nothing_lost, *, limit: int = 4, size: int = 1
) -> AsyncGenerator[Link[Any], None]:
    async with queue.broker.connect(), queue.attach("test", lost, 30.0, limit=limit, size=size) as link:
        yield link


async def receive_exactly(link: Link[Any], count: int) -> list[Received[Any]]:
    found: list[Received[Any]] = []
    with trio.fail_after(30):
        while len(found) < count:
            found += await link.receive(count - len(found))
    return found


async def receives_nothing(link: Link[Any], seconds: float = 0.3) -> bool:
    """Return whether the link delivers nothing for `seconds`."""
    with trio.move_on_after(seconds):
        return not await link.receive(1)
    return True
