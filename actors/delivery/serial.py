"""`serial_by`: of the deliveries with equal keys, only the oldest is in the backlog's queue or with a worker.

A delivery is decoded and given its key on arrival, without a checkpoint, so nothing can overtake it. The others of its
key wait here. When it has finished, the next joins the end of the backlog, so keys alternate. A key is remembered only
while it has a delivery in flight.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from contextvars import copy_context
from types import CoroutineType
from typing import Any, cast

from actors.calling.event_loops import name_remedy
from actors.delivery.decoding import Decoder
from links.abc import Received
from settlement.delivery import Delivery


class SerialKeys:
    """The `serial_by` keys in use in one link session, and the deliveries that wait for them.

    Every method is synchronous.
    """

    def __init__(self, serial_by: Callable[[Delivery[Any]], Hashable], decoder: Decoder) -> None:
        self._serial_by = serial_by
        self._decoder = decoder
        self._keys: dict[Received[Any], Hashable] = {}
        """The key or None of each delivery that has not finished, in arrival order."""
        self._followers: dict[Hashable, deque[Received[Any]] | None] = {}
        """For each key that is in use, the deliveries that wait for it."""
        self._decoded: dict[Received[Any], Delivery[Any] | Exception] = {}
        """The result of decoding each delivery on arrival, until a worker reads it."""
        self.waiting = 0
        """How many deliveries wait for their keys."""

    def admit(self, batch: Iterable[Received[Any]]) -> list[Received[Any]]:
        """Take in deliveries, and return those that need not wait. Raises `HandlerFailed`."""
        ready: list[Received[Any]] = []
        for received in batch:
            if received in self._keys:
                # The delivery was postponed. If it stayed the first of its key, a breaker could never try the others.
                if followers := self._followers.get(self._keys[received]):
                    followers.append(received)
                    ready.append(followers.popleft())
                else:
                    ready.append(received)
                continue

            key = self._key_of(received)
            self._keys[received] = key
            if key in self._followers:
                followers = self._followers[key] = self._followers[key] or deque()
                followers.append(received)
                self.waiting += 1
            else:
                ready.append(received)
                if key is not None:
                    self._followers[key] = None
        return ready

    def _key_of(self, received: Received[Any]) -> Hashable:
        """Decode a delivery and return its key. Return None if that fails, or if it is the suspect of a crash."""
        if self._decoder.is_suspect(received.delivery):
            return None
        delivery = self._decoded[received] = self._decoder.read(received)
        if isinstance(delivery, Exception):
            return None
        try:
            key: object = copy_context().run(self._serial_by, delivery)
            hash(key)
        except Exception as error:  # noqa: BLE001 -- the policy handles any exception
            name_remedy(error)
            error.add_note("This happened while getting the key that serial_by returns, which must be hashable.")
            self._decoded[received] = error
            return None
        if isinstance(key, CoroutineType):
            self._decoder.refuse_coroutine(cast("Any", key), "serial_by", "key", delivery)
        return key

    def read(self, received: Received[Any]) -> Delivery[Any] | Exception:
        """Return the decoded delivery or the decoder's exception. The first call reuses what was decoded on arrival."""
        result = self._decoded.pop(received, None)
        return self._decoder.read(received) if result is None else result

    def free(self, batch: Iterable[Received[Any]]) -> list[Received[Any]]:
        """Free the keys of finished deliveries, and return the deliveries that may now start.

        A second call for a delivery has no effect.
        """
        ready: list[Received[Any]] = []
        for received in batch:
            self._decoded.pop(received, None)
            if (key := self._keys.pop(received, None)) is None:
                continue
            if followers := self._followers[key]:
                ready.append(followers.popleft())
            else:
                del self._followers[key]
        self.waiting -= len(ready)
        return ready

    def stop_waiting(self, received: Received[Any]) -> bool:
        """Return whether a delivery was waiting for its key, and end that wait. The caller must then `free` it."""
        followers = self._followers.get(self._keys.get(received))
        if not followers or received not in followers:
            return False
        followers.remove(received)
        self.waiting -= 1
        self._keys[received] = None  # so that `free` leaves the key to the delivery that has it
        return True

    def withdraw(self, ready: Sequence[Received[Any]]) -> list[Received[Any]]:
        """Forget these unstarted deliveries and all that wait for a key, and return both in arrival order."""
        waiting: set[Received[Any]] = set()
        for followers in self._followers.values():
            waiting.update(followers or ())
        unstarted = waiting.union(ready)
        in_order = [each for each in self._keys if each in unstarted]

        self._followers = dict.fromkeys(self._followers)
        self.waiting = 0
        # The waiting deliveries get a key of None, so that `free` leaves alone a key that a running handler has.
        self._keys.update(dict.fromkeys(waiting))
        self.free(in_order)
        return in_order
