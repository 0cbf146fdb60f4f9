"""Fixtures for the AMQP tests, if the extra is installed."""

from importlib.util import find_spec

if find_spec("proton") is not None:
    from tests.support.amqp_fixtures import clock, place, shape

    __all__ = ["clock", "place", "shape"]
