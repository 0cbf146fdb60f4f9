"""Fixtures for the AMQP tests, if the extra is installed."""

from importlib.util import find_spec

if find_spec("proton") is not None:
    from tests.support.amqp_fixtures import backend, clock, shape

    __all__ = ["backend", "clock", "shape"]
