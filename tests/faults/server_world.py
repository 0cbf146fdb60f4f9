"""What the worlds of databases on a server have in common: a connection that was cut off may still be at work there."""

from __future__ import annotations

import trio

from tests.faults.table_world import TableWorld

__all__ = ["ServerWorld"]

_LONGEST = 12
"""Seconds; longer than a statement waits for a table."""


class ServerWorld(TableWorld):
    """A database on a server."""

    alive = 0
    """Runtimes that run now."""

    def connected(self, what: str) -> str:
        """A query for connections of ours."""
        raise NotImplementedError

    async def life(self, *, patient: bool = False) -> None:
        """As of a world; behind the last one the server has nobody of ours: who was cut off may still write there."""
        self.alive += 1
        try:
            await super().life(patient=patient)
        finally:
            self.alive -= 1
        if not self.alive:
            with trio.move_on_after(_LONGEST) as bound:
                while await trio.to_thread.run_sync(self.run, self.connected("*")):
                    await trio.sleep(0.02)
            assert not bound.cancelled_caught, f"there are connections: {self.run(self.connected('*'))}"
