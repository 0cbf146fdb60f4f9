"""A sans-I/O wrapper for proton's protocol engine, and a trio connection that drives it.

`engine` turns input and method calls into output and events. `driver` does the I/O. `client_connection` provides the
sessions, receivers and senders that the rest of `links.amqp` uses.
"""
