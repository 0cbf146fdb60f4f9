"""What lives for one link session, from attach to detach: the link actor, its workers and their helpers.

Tasks are named after their subscription and role, as in `orders: lease keeper`. `actors.delivery.messages` explains
what bounds the channels between them. Two kinds of work do not go through a channel:

* The ledger and the table of deliveries in flight are updated synchronously, because a cancellation must not come
  between an event and its record.
* Workers take deliveries from a shared backlog, and read the expiry of their leases directly. That saves a message and
  a task switch for each delivery.

If a lease is lost, the link actor cancels its handler, and the delivery is recorded as superseded. If the handler has
finished, or is a job's thread that finishes anyway, the broker's reply to its settlement decides instead.

A cancellation ends the links first, then the delay timers, and then the connections. The last two are shielded until a
deadline, so that links can still release deliveries and timers can still publish.
"""
