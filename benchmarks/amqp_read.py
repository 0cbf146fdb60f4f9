"""`amqp-read-CREDIT`: like `amqp-consume-CREDIT`, but every handler reads the message."""

from __future__ import annotations

from benchmarks.amqp_consume import measure
from benchmarks.result import Result


def run(*, quick: bool) -> list[Result]:
    """Both credits, each peer."""
    return measure("amqp-read", quick=quick, reads=True)
