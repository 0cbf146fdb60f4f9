"""Speaks AMQP 1.0 on one connection, by means of proton's protocol engine.

`engine` turns input and method calls into output and events. `driver` does the I/O. `client_connection` provides the
sessions, receivers and senders that the rest of `links.amqp` uses.
"""
