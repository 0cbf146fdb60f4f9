"""The only part of a test's application that depends on the transport."""

# ruff: noqa: PLC0415 -- a worker imports only its own transport

PUBSUB_PROJECT = "shop"


def broker_at(url):
    """Return a broker for `memory://`, `pubsub://HOST:PORT`, an AMQP URL or a database's URL."""
    scheme, _, rest = url.partition("://")
    if scheme == "memory":
        from links.memory import MemoryBroker

        return MemoryBroker()
    if scheme == "amqp":
        from links.amqp import AmqpBroker

        return AmqpBroker(url)
    if scheme == "pubsub":
        from links.pubsub import PubSubBroker

        return PubSubBroker(PUBSUB_PROJECT, emulator=rest)
    from links.sql import SqlBroker

    return SqlBroker(url)
