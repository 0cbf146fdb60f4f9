"""The JSON form of a ledger, which the command and the status page share. The keys are the attributes of `Ledger`."""

from __future__ import annotations

from settlement.ledger import FinalStatus, Ledger

_DELIVERIES = ("received", *(each.name.lower() for each in FinalStatus), "in_flight")


def delivery_counts(ledger: Ledger) -> dict[str, int]:
    """Return the counts of deliveries."""
    return {name: getattr(ledger, name) for name in _DELIVERIES}


def copy_counts(ledger: Ledger) -> dict[str, int]:
    """Return the counts of retry copies."""
    return {"owed": ledger.owed, **dict(ledger.copies.right)}
