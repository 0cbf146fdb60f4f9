"""Receives and settles the messages of an `AmqpSource`, in the ways that are safe on its queue."""
