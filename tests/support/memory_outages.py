"""Outages of the memory transport under which leases survive, as they do when a database restarts."""

import trio

from links.errors import NotApplied, OperationFailed

UNREACHABLE = "the server cannot be reached"


class Route:
    """The way from a `MemoryLink` with leases to its queue. While it is cut, the link acts as `keeps_leases` asks."""

    def __init__(self, link):
        self.is_cut = False
        self._link = link
        self._receiving = set()
        self._was_reported = False
        self._unreleased = []
        self._receive, self._settle, self._extend = link.receive, link.settle, link.extend
        self._give_back, self._forget = link.give_back, link.forget
        link.receive, link.settle, link.extend = self.receive, self.settle, self.extend
        link.give_back, link.forget = self.give_back, self.forget

    def cut(self):
        self.is_cut = True
        for scope in self._receiving:
            scope.cancel()

    def restore(self):
        self.is_cut = False
        while self._unreleased:
            self._forget(self._unreleased.pop(0))

    async def receive(self, limit):
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self.is_cut:
            if self._was_reported:
                self._was_reported = False
                self._link.degraded("the link", None)
            with trio.CancelScope() as scope:
                self._receiving.add(scope)
                try:
                    return await self._receive(limit)
                finally:
                    self._receiving.remove(scope)
        self._was_reported = True
        raise OperationFailed(UNREACHABLE)

    async def settle(self, settlements):
        if not self.is_cut:
            return await self._settle(settlements)
        await trio.lowlevel.checkpoint()
        verdict = NotApplied(UNREACHABLE)
        verdict.outage = True
        return [verdict] * len(settlements)

    async def extend(self, held):
        if not self.is_cut:
            return await self._extend(held)
        await trio.lowlevel.checkpoint()
        raise OperationFailed(UNREACHABLE)

    async def give_back(self, unsettled):
        if not self.is_cut:
            return await self._give_back(unsettled)
        for received in unsettled:
            received.lapsed = not received.counts  # so that it is released uncounted when the route is restored
        self._unreleased += unsettled
        raise OperationFailed(UNREACHABLE)

    def forget(self, received):
        if self.is_cut:
            self._unreleased.append(received)
        else:
            self._forget(received)
