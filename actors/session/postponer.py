"""Returns a message without using an attempt, for a breaker or for an inbox that is waiting for its database."""

from __future__ import annotations

from typing import Any

import attrs

from actors.session.backlog import Backlog
from actors.session.in_flight import InFlight
from actors.session.pre_settlement import PreSettlement
from actors.session.settler import Settler
from links.abc import Received, Settlement, Source

__all__ = ["Postponer"]


@attrs.frozen
class Postponer:
    """Puts off the deliveries of one link session without using their attempts.

    Attributes:
        source: The source, or None if the link keeps its deliveries while the breaker is open.
        in_flight: The session's deliveries.
        backlog: Takes the deliveries that are kept.
        pre_settlement: Publishes copies.
        settler: Sends settlements.
    """

    source: Source[Any] | None
    in_flight: InFlight
    backlog: Backlog
    pre_settlement: PreSettlement
    settler: Settler

    def postpone(self, received: Received[Any], delay: float) -> None:
        """Return a message to the broker or, if that would cost an attempt, to the end of the backlog."""
        plan = None if self.source is None else self.source.postpone(received.delivery, delay)
        if plan is None:
            self.in_flight.restart([received])
            self.backlog.put([received])
        elif plan.before:
            self.pre_settlement.start(Settlement(received, plan))
        else:
            self.settler.submit(Settlement(received, plan))
