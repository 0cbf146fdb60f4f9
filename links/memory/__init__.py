"""An in-process transport for tests, with fault injection and support for trio's virtual clock.

Start with `MemoryBroker`. This package is also the reference implementation of `links.abc`.
"""

from links.memory.broker import MemoryBroker
from links.memory.publisher import MemoryPublisher
from links.memory.source import MemoryQueue

__all__ = ["MemoryBroker", "MemoryPublisher", "MemoryQueue"]
