"""Publishing by an outbox: the record first, then the message."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from links.abc import Publisher
from links.sql.receipts import RECEIPTS, fingerprint_header
from settlement.delivery import OutgoingMessage

__all__ = ["OutboxPublisher"]


class OutboxPublisher(Publisher):
    """Records each message, then sends it by the publisher that was registered; made by `Outbox.register`."""

    def __init__(
        self,
        name: str,
        to: Publisher,
        record: Callable[[str, OutgoingMessage], Awaitable[int]],
        header: str,
        fingerprint: Callable[[int], Awaitable[bytes]] | None = None,
    ) -> None:
        self.broker, self.name = to.broker, name
        self.to = to
        """Who sends it."""
        self._record, self._fingerprint, self._header = record, fingerprint, header

    def __repr__(self) -> str:
        return f"<OutboxPublisher for {self.name!r} to {self.to.name!r} on {self.broker.name}>"

    async def send(self, letter: OutgoingMessage) -> None:
        """Record the letter in a transaction of its own, and send it.

        Where the record is not written nothing is sent: `PublishNotAccepted` where the table cannot hold it, such as a
        delay; `LinkBroken` where the connection broke amid it, and the record is there or not. Else as
        `Publisher.publish` of the registered one, with a note: the record stays, and `Outbox.republish` sends it
        again, also where its broker refused it.

        Cancellation: recorded or not; what was recorded is sent in the end.
        """
        key = await self._record(self.name, letter)
        try:
            await self.send_record(key, letter)
        except Exception as error:
            error.add_note(
                f"outbox record {key} was saved; Outbox.republish will send it, so do not publish the message again"
            )
            raise

    async def send_record(self, key: int, letter: OutgoingMessage, fingerprint: bytes | None = None) -> None:
        """Send a record's message durably. The record is read for its fingerprint unless that is given.

        Raises as `Publisher.publish`. Cancellation: sent or not.
        """
        headers = {name: value for name, value in letter.headers.items() if name != RECEIPTS}
        headers[self._header] = str(key).encode()
        if self._fingerprint is not None:
            headers[fingerprint_header(self._header)] = fingerprint or await self._fingerprint(key)
        await self.to.send(OutgoingMessage(letter.body, headers, letter.key, None, letter.original, durable=True))
