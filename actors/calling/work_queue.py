"""A queue for several threads, which wakes as few of them as it can.

`queue.SimpleQueue` hands each item to a sleeping thread of its own. Only one of them can have the GIL, so for quick
items that is a thread switch for each, and several more while the threads compete. Here one thread is woken, and takes
one item after another. It wakes a second before it begins, which takes over as soon as the first one blocks.
"""

from collections import deque
from queue import SimpleQueue


class WorkQueue[T]:
    """A FIFO queue. While an item waits and a thread is in `get`, one such thread is on its way to take it."""

    def __init__(self) -> None:
        self._items = deque[T]()
        self._wake_ups = SimpleQueue[None]()
        self._is_waking = False
        """Whether a wake-up has been sent, and no thread has looked for an item because of it yet."""

    def put(self, item: T) -> None:
        """Add an item, and see to it that a thread takes it."""
        self._items.append(item)
        self._wake_one()

    def put_before_get(self, item: T) -> None:
        """Add an item without waking a thread, because the caller is about to call `get`."""
        self._items.append(item)

    def get(self, timeout: float) -> T:
        """Remove and return the first item. Raises `queue.Empty` after `timeout` seconds without a wake-up."""
        while True:
            try:
                item = self._items.popleft()
            except IndexError:
                pass
            else:
                if self._items:
                    self._wake_one()
                return item
            self._wake_ups.get(timeout=timeout)
            self._is_waking = False

    def _wake_one(self) -> None:
        # Two threads may both get past this test, which only costs a wake-up in vain.
        if not self._is_waking:
            self._is_waking = True
            self._wake_ups.put(None)
