"""Connects the runtime to brokers.

The transports are `links.amqp`, `links.sql`, `links.pubsub` and `links.memory`. `links.abc` and `links.errors` define
the interface that they share, and `links.testing` is its conformance suite. The other modules hold what is independent
of any one transport, such as the declaration of a job.
"""
