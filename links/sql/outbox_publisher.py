"""A publisher that writes an outbox record before it sends each message."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from links.abc import Publisher
from links.sql.receipts import RECEIPTS, fingerprint_header
from settlement.aliases import keyword_aliases
from settlement.delivery import OutgoingMessage

__all__ = ["OutboxPublisher"]


class OutboxPublisher(Publisher):
    """A publisher that records each message in an outbox and then sends it. Get one from `Outbox.register`."""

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
        """The registered publisher that sends the messages."""
        self._record, self._fingerprint, self._header = record, fingerprint, header

    def __repr__(self) -> str:
        return f"<OutboxPublisher for {self.name!r} to {self.to.name!r} on {self.broker.name}>"

    async def send(self, message: OutgoingMessage) -> None:
        """Record a message in a separate transaction, then send it.

        If recording fails, nothing is sent. If sending fails, even because the destination rejected the message, the
        record is kept for `Outbox.republish` and the exception has a note that gives its id.

        Args:
            message: The message to publish. Delays are not supported.

        Raises:
            PublishNotAccepted: The outbox table cannot store the message, or the destination rejected it.
            LinkBroken: A connection was lost. If that happened while recording, the record may or may not exist.
            NotConnected: A broker is not open.

        Cancellation:
            The record may or may not have been written. If it was, `Outbox.republish` sends it.
        """
        key = await self._record(self.name, message)
        try:
            await self.send_record(key, message)
        except Exception as error:
            error.add_note(
                f"outbox record {key} was saved; Outbox.republish will send it, so do not publish the message again"
            )
            raise

    @keyword_aliases(message="letter")
    async def send_record(self, key: int, message: OutgoingMessage, fingerprint: bytes | None = None) -> None:
        """Send a durable message for an existing record. Most programs call `Outbox.send` instead.

        Args:
            key: The record's id.
            message: The record's message.
            fingerprint: The digest with which consumers match the message to its record. By default the record is read
                to compute it.

        Raises:
            PublishNotAccepted: The record could not be read, or the destination rejected the message.
            LinkBroken: The connection was lost. The message may or may not have been sent.
            NotConnected: A broker is not open.

        Cancellation:
            The message may or may not have been sent. The record is kept.
        """
        headers = {name: value for name, value in message.headers.items() if name != RECEIPTS}
        headers[self._header] = str(key).encode()
        if self._fingerprint is not None:
            headers[fingerprint_header(self._header)] = fingerprint or await self._fingerprint(key)
        await self.to.send(OutgoingMessage(message.body, headers, message.key, None, message.original, durable=True))
