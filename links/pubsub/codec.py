"""What a message of the service can carry: headers as attributes, the key as its ordering key. Pure.

https://cloud.google.com/pubsub/quotas#resource_limits
"""
# P-6.1, P-6.4, P-6.5

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import attrs

from links.errors import PublishNotAccepted
from settlement.delivery import OutgoingMessage, check_message

__all__ = ["ATTEMPT_HEADER", "KEY_HEADER", "MAX_BYTES", "Fields", "fields", "headers_of", "wrong"]

MAX_BYTES: Final = 10_000_000
"""Bytes of one message, and of one request."""
_MAX_ATTRIBUTES: Final = 100
_MAX_NAME: Final = 256
_MAX_VALUE: Final = 1024
_MAX_KEY: Final = 1024
"""Bytes, in UTF-8."""

KEY_HEADER: Final = "partition-key"
"""A header that gives the ordering key, where the letter has no key of its own; never an attribute."""
ATTEMPT_HEADER: Final = "pubsub-delivery-attempt"
"""The header of a delivery that the service counts: its attempt, in digits."""
_SAID_ANEW: Final = (
    ATTEMPT_HEADER,
    "googclient_schemaencoding",
    "googclient_schemaname",
    "googclient_schemarevisionid",
)
"""What the service says with each delivery, of its counting and of the topic's schema."""
_OF_CLIENTS: Final = "googclient_"
"""Names of attributes that Google's clients give to messages, for tracing: no others may begin with goog."""


@attrs.frozen
class Fields:
    """A message, before it is one of the service's.

    Attributes:
        data: Bytes; may be empty where there are attributes.
        attributes: Texts to texts.
        ordering_key: Empty where there is none.
    """

    data: bytes
    attributes: Mapping[str, str]
    ordering_key: str


def fields(letter: OutgoingMessage, topic: str) -> Fields:
    """The fields of a letter to this topic.

    Raises `PublishNotAccepted` for what the service takes in no message: neither data nor attributes, more than 100
    attributes, names of more than 256 bytes or that begin with `goog`, values of more than 1,024 bytes or that are no
    UTF-8, a key of more than 1,024 bytes, data of more than 10,000,000. `ValueError` for what is no letter.
    """
    check_message(letter)
    headers = dict(letter.headers)
    for name in _SAID_ANEW:  # of a delivery that is passed on
        headers.pop(name, None)
    key = letter.key
    if (named := headers.pop(KEY_HEADER, None)) is not None and key is None:
        key = _text(named, f"header {KEY_HEADER!r}", topic)
    attributes = {name: _text(value, f"header {name!r}", topic) for name, value in headers.items()}
    try:
        why = wrong(letter.body, attributes, key or "")
    except UnicodeEncodeError as error:
        why = f"a lone surrogate in {error.object[:40]!r}, which is no text that can be sent"
    if why:
        raise PublishNotAccepted(f"topic {topic!r}: {why}")
    return Fields(letter.body, attributes, key or "")


def headers_of(attributes: Mapping[str, str], attempt: int) -> Mapping[str, bytes]:
    """The headers of a delivery; `attempt`: as the service counts, 0 where it does not."""
    headers = {name: value.encode() for name, value in attributes.items()}
    if attempt:
        headers[ATTEMPT_HEADER] = b"%d" % attempt
    return headers


def _text(value: bytes, what: str, topic: str) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise PublishNotAccepted(
            f"topic {topic!r}: {what} is no UTF-8, and an attribute is a text: encode it, as base64 say"
        ) from None


def wrong(data: bytes, attributes: Mapping[str, str], key: str) -> str | None:
    """Why no message may be so; None: it may. Raises `UnicodeEncodeError` for what is no text."""
    if not data and not attributes:
        return "a message has data, or an attribute"
    if len(attributes) > _MAX_ATTRIBUTES:
        return f"{len(attributes)} attributes, of {_MAX_ATTRIBUTES} at most"
    for name, value in attributes.items():
        if not name or (name.startswith("goog") and not name.startswith(_OF_CLIENTS)):
            return f"an attribute's name is not empty, and does not begin with goog: {name!r}"
        if (size := len(name.encode())) > _MAX_NAME:
            return f"an attribute's name of {size} bytes, of {_MAX_NAME} at most: {name[:40]!r}..."
        if (size := len(value.encode())) > _MAX_VALUE:
            return f"attribute {name!r} of {size} bytes, of {_MAX_VALUE} at most"
    if (size := len(key.encode())) > _MAX_KEY:
        return f"a key of {size} bytes, of {_MAX_KEY} at most"
    whole = len(data) + len(key.encode()) + sum(len(n.encode()) + len(v.encode()) for n, v in attributes.items())
    if whole > MAX_BYTES:
        return f"a message of {whole} bytes, of {MAX_BYTES} at most"
    return None
