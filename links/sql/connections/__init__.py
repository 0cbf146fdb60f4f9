"""Provides the connections on which a broker's statements run, without knowing what a queue is.

A broker has two executors, one for its queues and one for its publishers. They borrow their connections from a `Pool`,
as handler transactions and locks do. `scheduling` decides when each operation runs, and on which connection.

`transactions.Transaction` is the only code that commits the application's writes, under every claim strategy and in the
pool. If an `Ack` cannot commit together with those writes, the link keeps the delivery and tells the worker task, which
asks the policy or postpones the message.
"""
