"""The import path under which the API reference lists `Management`."""

from links.amqp.vendors.management import Management

__all__ = ["Management"]
