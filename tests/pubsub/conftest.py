"""Fixtures for the Pub/Sub tests."""

from tests.support.pubsub_kit import address, embedded, emulator, service, service_given

__all__ = ["address", "embedded", "emulator", "service", "service_given"]
