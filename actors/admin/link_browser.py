"""Reads a queue through an ordinary link. What is not removed stays unsettled, or it would be delivered again."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import trio

from actors.admin.queues import CLOSE_TIMEOUT
from actors.attach import attach
from links.abc import Browser, Link, QueueAdmin, Received, Settlement, SettlementMode, Source, in_background
from links.errors import LinkBroken, LinkError, OperationFailed
from settlement.outcomes import Ack
from settlement.policy import Policy

BATCH: Final = 100
"""The most messages that are changed together, and so the most that a crash can duplicate."""
_BYTES_PER_MESSAGE: Final = 8192
"""Turns `max_held` into a size limit. The default then stays below Pub/Sub's flow control."""
_OVERDUE: Final = 15.0
"""Seconds to wait for a message that the broker has counted."""
_POLICY: Final = Policy()


@asynccontextmanager
async def browsing(admin: QueueAdmin, max_held: int, idle: float) -> AsyncGenerator[Browser, None]:
    """Yield the transport's own browser, or one over a link. Cancellation: releases within `CLOSE_TIMEOUT`."""
    if (own := await admin.browser()) is not None:
        yield own
        return
    source = admin.queue
    if not isinstance(source, Source) or source.at_most_once:
        raise ValueError(f"reading {admin.name!r} needs an at-least-once source, or it would remove the messages")
    with suppress(ValueError):
        source.limit(1, BATCH)  # lets the source size its prefetch
    browser = _LinkBrowser(admin, source, max_held, idle)
    browser.total = (await admin.depth()).ready
    async with attach(source, admin.name, browser.lost, CLOSE_TIMEOUT, _POLICY, limit=max_held) as browser.link:
        try:
            async with in_background(browser.renew):
                yield browser
        finally:
            browser.link.stop()
            with trio.move_on_after(CLOSE_TIMEOUT, shield=True), suppress(LinkError):  # detaching releases them too
                await browser.link.give_back(list(browser.held))


class _LinkBrowser(Browser):
    link: Link[Any]

    def __init__(self, admin: QueueAdmin, source: Source[Any], max_held: int, idle: float) -> None:
        self._admin, self._source, self._max_held, self._idle = admin, source, max_held, idle
        self.held: dict[Received[Any], None] = {}
        self._bytes = self._count = 0
        self._latest: Sequence[Received[Any]] = ()

    def lost(self, received: Received[Any], _status: object = None) -> None:
        self.incomplete = "the broker took back messages that were held too long; run it again"
        self._untrack(received)

    def _untrack(self, received: Received[Any]) -> None:
        if received in self.held:
            del self.held[received]
            self._bytes -= len(received.delivery.body)

    async def renew(self, *, task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        while self._source.lease is not None:
            await trio.sleep(self._source.renewal())
            with suppress(OperationFailed):
                for received in await self.link.extend(list(self.held)) if self.held else ():
                    if received in self.held:
                        self.lost(received)

    async def read(self, wanted: int) -> Sequence[Received[Any]]:
        for kept in self.held.keys() & self._latest:
            self.link.undo(kept)  # as for a held delay, so that it leaves the prefetch window
        left = wanted if self.total is None else self.total - self._count
        if self.incomplete or not left:
            return ()
        if len(self.held) >= self._max_held or self._bytes >= self._max_held * _BYTES_PER_MESSAGE:
            self.incomplete = f"stopped after holding {len(self.held)} messages; raise max_held (--max-held)"
            return ()
        with trio.move_on_after(self._idle if self.total is None else max(self._idle, _OVERDUE)):
            batch = self._latest = await self.link.receive(min(wanted, left, self._max_held - len(self.held)))
            self.held.update(dict.fromkeys(batch))
            self._count += len(batch)
            self._bytes += sum(len(each.delivery.body) for each in batch)
            return batch
        if self.total is not None:
            self.incomplete = f"{left} messages did not arrive; another consumer may have them"
        elif any(self._admin.hides_later(each.delivery) for each in self.held):
            self.incomplete = "a dead letter hides later ones with its ordering key until it is replayed or deleted"
        return ()

    async def remove(self, batch: Sequence[Received[Any]]) -> None:
        acks = [Settlement(each, self._source.decide(Ack(), each.delivery, _POLICY)) for each in batch]
        for each in batch:
            self._untrack(each)
        for group in [acks] if self._source.settles is SettlementMode.TOGETHER else [[ack] for ack in acks]:
            for verdict in filter(None, await self.link.settle(group)):
                raise LinkBroken(f"some dead letters may not have been removed ({verdict}); run it again") from verdict
        if self.link.proves:
            await self.link.proved()
