"""Reads a memory channel in batches."""

from __future__ import annotations

from contextlib import suppress
from typing import TypeVar

import trio

__all__ = ["receive_all"]

T = TypeVar("T")


async def receive_all(channel: trio.MemoryReceiveChannel[T]) -> list[T]:
    """Wait for a message and return it with all that follow it, or return an empty list at the end of the channel.

    `async for` yields to the scheduler after every message, so it would fall behind a sender of batches.

    Cancellation: no message is taken.
    """
    messages: list[T] = []
    with suppress(trio.WouldBlock, trio.EndOfChannel):
        messages.append(await channel.receive())
        while True:
            messages.append(channel.receive_nowait())
    return messages
