"""The transports: `links.amqp`, `links.sql`, `links.pubsub` and `links.memory`.

`links.abc` and `links.errors` define the interface that they share. `links.testing` is its conformance suite.
"""
