"""Bugs that are patched into `actors` to show that the fault tests detect them on any transport."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

import actors.in_flight
from actors.dead_letter_publisher import DeadLetterPublisher
from actors.in_flight import InFlight
from actors.settlement_retrier import SettlementRetrier
from settlement.ledger import FinalStatus
from tests.faults.runner import weather
from tests.faults.scenario import draw
from tests.faults.schedule import seeded_rng
from tests.faults.world import World

__all__ = ["MISTAKES", "named", "noticed"]

Mistake = Callable[[pytest.MonkeyPatch], None]


def noticed(world: type[World], first: int) -> bool:
    """Return whether a seed below 200 fails. To save time, `first` is the one that is known to."""
    for seed in range(first, 200):
        try:
            weather(world, seed, draw(seeded_rng(seed), world))
        except (AssertionError, ExceptionGroup):
            return True
    return False


def named(*mistakes: Mistake) -> dict[str, Mistake]:
    """Index the bugs by function name."""
    return {each.__name__: each for each in mistakes}


def copy_dropped_when_unknown(patch: pytest.MonkeyPatch) -> None:
    """Omit the retry copy if the settlement of the original is unknown."""
    republish, ended = InFlight.republish, InFlight.ended
    orders: dict[Any, Any] = {}

    def owing(hand: InFlight, order: Any) -> None:
        orders[order.received] = order

    def ending(hand: InFlight, line: FinalStatus, batch: Any) -> None:
        for received in batch:
            order = orders.pop(received, None)
            if order is not None and line is not FinalStatus.UNKNOWN:
                republish(hand, order)
        ended(hand, line, batch)

    patch.setattr(InFlight, "republish", owing)
    patch.setattr(InFlight, "ended", ending)


def unknown_called_unsettled(patch: pytest.MonkeyPatch) -> None:
    """Record an interrupted settlement as unsettled instead of unknown."""
    patch.setattr(
        actors.in_flight,
        "FinalStatus",
        SimpleNamespace(UNKNOWN=FinalStatus.UNSETTLED, SUPERSEDED=FinalStatus.SUPERSEDED),
    )


def dead_letter_skipped(patch: pytest.MonkeyPatch) -> None:
    """Treat a dead letter as published after trying for one second."""
    published = DeadLetterPublisher._publish

    async def publishing(steps: DeadLetterPublisher, step: Any) -> bool:
        with trio.move_on_after(1.0):
            return await published(steps, step)
        return True

    patch.setattr(DeadLetterPublisher, "_publish", publishing)


def taken_back_and_acked(patch: pytest.MonkeyPatch) -> None:
    """Record a superseded delivery as acked."""
    lose = InFlight.lose

    def losing(hand: InFlight, line: FinalStatus, received: Any) -> bool:
        return lose(hand, FinalStatus.ACKED if line is FinalStatus.SUPERSEDED else line, received)

    patch.setattr(InFlight, "lose", losing)


def verb_not_repeated(patch: pytest.MonkeyPatch) -> None:
    """Forget to retry every third settlement that was not applied."""
    add = SettlementRetrier.add
    added: list[object] = []

    def adding(repeater: SettlementRetrier, order: Any, why: object) -> float:
        wait = add(repeater, order, why)
        added.append(order)
        if len(added) % 3 == 0:
            del repeater._retries[order.received]
        return wait

    patch.setattr(SettlementRetrier, "add", adding)


MISTAKES = named(
    copy_dropped_when_unknown,
    unknown_called_unsettled,
    dead_letter_skipped,
    taken_back_and_acked,
    verb_not_repeated,
)
