"""The import path under which the API reference lists `QueueInfo`."""

from links.amqp.vendors.rabbitmq import QueueInfo

__all__ = ["QueueInfo"]
