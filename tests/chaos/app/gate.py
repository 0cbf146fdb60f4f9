"""Holds one delivery of each configuration or job at a point in its handler, so that a fault meets them all there."""

import os
import signal
from collections import defaultdict

import trio

from actors.events import GivenUp, Recorded
from settlement.ledger import Ended, Took


class Gate:
    def __init__(self, journal):
        self._journal = journal
        self._point = self._kind = self._fatal = None
        self._held = {}
        self._opened = defaultdict(trio.Event)

    def close(self, point, kind):
        """Hold the next message of this kind at the point: `received`, `running`, `done` or `committed`."""
        self._point, self._kind, self._held, self._opened = point, kind, {}, defaultdict(trio.Event)

    def open(self, only=None):
        """Release the deliveries of all configurations, or `only` of those named."""
        if only is None:
            self._point = None
        for name in self._opened if only is None else only:
            self._opened[name].set()

    def die_when(self, event):
        """Die when any message is `received`, or when a held one has `returned`, is `given up` or is `settled`."""
        self._fatal = event

    async def reach(self, point, configuration, delivery):
        place = (configuration.name, configuration.last_job_of(delivery.message["message"]))
        if (point, delivery.message["kind"]) == (self._point, self._kind) and place not in self._held:
            self._held[place] = delivery.body
            self._journal.write("held", configuration=configuration.name)
            await self._opened[configuration.name].wait()

    def returned(self, delivery):
        if self._fatal == "returned" and delivery.body in self._held.values():
            trio.lowlevel.current_trio_token().run_sync_soon(_die)

    def observe(self, event):
        match self._fatal, event:
            case "received", Recorded(entry=Took()):
                _die()
            case "given up", GivenUp(delivery=delivery) if delivery.body in self._held.values():
                _die()
            case "settled", Recorded(entry=Ended(), deliveries=deliveries):
                if any(each.body in self._held.values() for each in deliveries):
                    _die()


def _die():
    os.kill(os.getpid(), signal.SIGKILL)
