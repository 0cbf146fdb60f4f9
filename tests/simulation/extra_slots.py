"""Gives a simulated link a round trip, and lets it fill a job's extra slots as the link of a database does."""

from typing import Any

import trio

from links.memory.link import MemoryLink

ROUND_TRIP = 0.002


class _NoRoom(Exception):
    """The slots for which `receive` was called have been given up."""


def take_extra_slots(link: MemoryLink) -> None:
    settle, claim = link.settle, link._claim

    async def settle_remotely(settlements: Any) -> Any:
        await trio.sleep(ROUND_TRIP)
        return await settle(settlements)

    def use_extra_slots(owner: Any) -> None:
        receive = link.receive  # By now it includes the route that an outage cuts.

        def claim_for_free_slots(limit: int) -> Any:
            if owner.free <= 0:
                raise _NoRoom
            claimed = claim(min(limit, owner.free))
            link.has_backlog = link._has_ready()
            return claimed

        async def receive_while_there_is_room(limit: int) -> Any:
            try:
                return await receive(limit)
            except _NoRoom:
                return ()

        link._claim, link.receive = claim_for_free_slots, receive_while_there_is_room

    def return_unstarted(waiting: Any) -> None:
        for received in waiting:
            if received in link.unsettled:
                link.store.return_unsettled(link.release(received), "given back", counted=False)
        link.store.wake()

    link.takes_extra_slots = True
    link.settle, link.use_extra_slots, link.return_unstarted = settle_remotely, use_extra_slots, return_unstarted
