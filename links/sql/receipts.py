"""Decide whether a message belongs to an outbox record, and which consumers have completed that record. No I/O.

An id alone identifies nothing, because every outbox counts from 1. So a message also carries a fingerprint of its
record. Likewise `processed_at` only stops republishing: it does not tell who set it, or why. So a consumer that
acknowledges a message leaves a receipt in the record's headers column, and only its own receipt lets it skip a message.

Fingerprints and receipts are shared between processes and versions: do not change how they are computed.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Final

from links.sql.headers import load
from links.sql.records import Record
from links.sql.rows import body_of

__all__ = ["RECEIPTS", "RecordContent", "fingerprint_header", "receipt_for"]

RECEIPTS: Final = "x-outbox-completed-by"
"""The entry in a record's headers column that lists its receipts, separated by spaces. It is never sent."""


def fingerprint_header(id_header: str) -> str:
    """Return the name of the fingerprint header that accompanies `id_header`."""
    return f"{id_header}-fingerprint"


def _digest(*parts: bytes | str) -> bytes:
    digest = hashlib.sha256()
    for part in parts:
        data = body_of(part)
        digest.update(b"%d:" % len(data))
        digest.update(data)
    return digest.hexdigest()[:16].encode()


def receipt_for(*consumer: str) -> bytes:
    """Return the receipt of the consumer that these names identify."""
    return _digest(*consumer)


class RecordContent:
    """The parsed content of a record. Raises `ValueError` if its payload or headers cannot be read."""

    def __init__(self, record: Record, id_header: str) -> None:
        self.record = record
        self.body = body_of(record.payload)
        self._fingerprint_header = fingerprint_header(id_header)
        self._stored = load(record.headers)
        reserved = (id_header, self._fingerprint_header, RECEIPTS)
        self.headers = {name: value for name, value in self._stored.items() if name not in reserved}
        self.receipts = frozenset(self._stored.get(RECEIPTS, b"").split())
        """As stored. They count only while the record is marked, so that clearing `processed_at` replays it."""
        self.fingerprint = _digest(record.origin, str(record.id), self.body)
        """Covers the table's identity, the id and the payload; a second part covers the headers, if there are any."""
        if self.headers:
            self.fingerprint += b"." + _digest(*(part for pair in sorted(self.headers.items()) for part in pair))

    def matches(self, body: bytes, headers: Mapping[str, bytes], *, reads_headers: bool) -> bool:
        """Tell whether a message with this record's id was sent for this record.

        A message without a fingerprint is compared by content. `reads_headers` is False if the consumer's `OutboxTable`
        omits the headers column, which the producer's may still name.
        """
        given = headers.get(self._fingerprint_header)
        if given is None:
            return self.has_body(body) and all(headers.get(name) == value for name, value in self.headers.items())
        return self.fingerprint == (given if reads_headers else given.partition(b".")[0])

    def has_body(self, body: bytes) -> bool:
        """Tell whether `body` is the payload, allowing for the reformatting done by a JSON column."""
        if body == self.body:
            return True
        try:
            return _normalized(body) == _normalized(self.body)
        except (ValueError, RecursionError):
            return False

    def receipts_after(self, receipt: bytes | None) -> frozenset[bytes]:
        """Return the receipts that the record should hold once it is marked, with or without a new one."""
        valid = self.receipts if self.record.processed else frozenset[bytes]()
        return valid if receipt is None else valid | {receipt}

    def headers_with(self, receipts: frozenset[bytes]) -> str:
        """Return the text of the headers column with these receipts. Other entries keep their JSON types."""
        entries: dict[str, object] = json.loads(self.record.headers) if self._stored else {}
        return json.dumps({**entries, RECEIPTS: b" ".join(sorted(receipts)).decode(errors="replace")})


def _normalized(text: bytes) -> str:
    return json.dumps(json.loads(text), sort_keys=True)
