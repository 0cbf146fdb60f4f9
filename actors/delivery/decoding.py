"""Calls a subscription's decoder, unless the message may be what kills the process."""

import math
from collections.abc import Callable, Mapping
from contextvars import copy_context
from types import CoroutineType, MappingProxyType
from typing import Any, Final, NoReturn

from actors.calling.event_loops import name_remedy
from actors.errors import HandlerCrashed, HandlerFailed
from actors.subscription import AnySubscription, takes_headers
from links.abc import Received
from links.job_format.codec import is_job_decoder
from settlement.delivery import NO_HEADERS, Delivery, decoded
from settlement.fields_header import FIELDS_HEADER, HandlerHeaders

_MAKE_SYNCHRONOUS: Final = "make {} synchronous, and await in the handler instead"


class Decoder:
    """The decoder of one link session. `counts_crashes` returns `Link.counts_crashes`, which can change."""

    def __init__(self, subscription: AnySubscription, counts_crashes: Callable[[], bool]) -> None:
        self._name = subscription.name
        self._policy = subscription.policy
        self._counts_crashes = counts_crashes
        self._decode: Callable[..., Any] | None = subscription.decode
        self._with_headers = takes_headers(self._decode)
        self._is_of_job = is_job_decoder(self._decode)
        self._latest_headers: object = None
        """Headers that further deliveries probably share, and that the handler sees as `_as_shown`."""
        self._as_shown: Mapping[str, bytes] = NO_HEADERS
        self._last_attempt = self._policy.max_attempts or math.inf

    def is_suspect(self, delivery: Delivery[Any]) -> bool:
        """Return whether the message may have crashed a process, and so must not be decoded until it is alone."""
        return delivery.attempt > self._last_attempt and self._policy.overrun(delivery) == 1 and self._counts_crashes()

    def read(self, received: Received[Any]) -> Delivery[Any] | Exception:
        """Return the decoded delivery, the decoder's exception, or `HandlerCrashed`. Raises `HandlerFailed`."""
        delivery = received.delivery
        decode = self._decode
        if delivery.attempt > self._last_attempt and self._policy.overrun(delivery) > 1 and self._counts_crashes():
            return HandlerCrashed(
                f"attempt {delivery.attempt} exceeds max_attempts={self._last_attempt} and the one extra attempt in "
                "isolation, so the message probably kills its process or its connection, unless another job of the "
                "worker does that, or max_attempts has just been lowered; the handler was not called again"
            )
        if received.unreadable is not None:
            return received.unreadable
        if decode is None:
            return delivery
        headers = delivery.headers
        try:
            if self._with_headers:
                message = copy_context().run(decode, delivery.message, headers)
            else:
                message = copy_context().run(decode, delivery.message)
        except Exception as error:  # noqa: BLE001 -- the policy handles any exception
            name_remedy(error)
            return error
        if type(message) is CoroutineType:
            self.refuse_coroutine(message, "decode", "message", delivery)
        if headers is self._latest_headers:
            headers = self._as_shown
        elif self._is_of_job and FIELDS_HEADER in headers:
            # Other mappings belong to one delivery, and may keep its whole message in memory.
            self._latest_headers = headers if type(headers) is MappingProxyType else None
            self._as_shown = headers = HandlerHeaders(headers)  # pyright: ignore[reportUnknownArgumentType] -- `type` has not changed its items
        return decoded(delivery, message, headers)

    def refuse_coroutine(self, result: Any, function: str, wanted: str, delivery: Delivery[Any]) -> NoReturn:
        """Raise `HandlerFailed`, because `decode` or `serial_by` has returned a coroutine.

        The message is not at fault, so the policy gets no chance to drop it.
        """
        result.close()
        error = TypeError(f"{function} returned a coroutine instead of a {wanted}")
        raise HandlerFailed(self._name, delivery, advice=_MAKE_SYNCHRONOUS.format(function)) from error
