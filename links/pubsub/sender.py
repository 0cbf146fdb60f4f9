"""Batch the messages that all publishers send on one connection.

Messages are queued by topic and ordering key. The first is sent immediately, and those that arrive while requests are
in progress share the next request. Each ordering key has one request in progress at a time. If it fails, the messages
queued after it also fail, because sending them would change the order.

When the connection closes, waiting publishers get `LinkBroken` if their request had started, or else `NotConnected`.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Any, Final

import attrs
import trio

from links.errors import ConnectionBroken, LinkBroken, LinkError, NotConnected, PublishNotAccepted
from links.pubsub.ack_results import Failure
from links.pubsub.codec import MAX_BYTES
from links.pubsub.connection import CallFailed, ConnectionLife
from links.pubsub.wire import PUBLISH

__all__ = ["Sender"]

_MOST: Final = 1_000
"""Pub/Sub's limit on messages per request."""
_ROOM: Final = MAX_BYTES - 2_000
"""Maximum size of the messages in a request. The remainder is reserved for the topic name."""
_EACH: Final = 16
"""Upper bound on the encoding overhead per message, in bytes."""
_REQUESTS: Final = 4
"""Maximum concurrent requests per topic for messages without an ordering key."""
_ANSWER: Final = 60.0
"""Seconds to wait for a response."""

_WHY_NOT: Final = {
    "NOT_FOUND": "create the topic, or check the topic name and project ID",
    "PERMISSION_DENIED": "grant roles/pubsub.publisher on the topic",
    "UNAUTHENTICATED": "check that the credentials are valid and have not expired",
}


@attrs.define(eq=False)
class _Batch:
    """The messages of one publish request."""

    messages: list[Any] = attrs.Factory(list[Any])
    size: int = 0
    answered: trio.Event = attrs.Factory(trio.Event)
    ids: list[str | LinkError] = attrs.Factory(list[str | LinkError])
    """The message ID or error for each message, once `done` is set."""

    def fits(self, size: int) -> bool:
        return len(self.messages) < _MOST and self.size + size <= _ROOM

    def fail(self, error: LinkError) -> None:
        self.answer([error] * len(self.messages))

    def answer(self, ids: list[str | LinkError]) -> None:
        self.ids = ids
        self.answered.set()


@attrs.define(eq=False)
class _Lane:
    """The pending batches of one topic and ordering key. `key` is empty for unordered messages."""

    topic: str
    key: str
    waiting: deque[_Batch] = attrs.Factory(deque[_Batch])
    busy: int = 0


class Sender:
    """Sends the publish requests of one connection."""

    def __init__(self, life: ConnectionLife) -> None:
        self._life = life
        self._lanes: dict[tuple[str, str], _Lane] = {}
        self._nursery: trio.Nursery
        self._opened = trio.Event()

    async def run(self) -> None:
        """Host the sending tasks. Cancellation: shielded until the connection closes, within its close timeout."""
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as self._nursery:
                self._opened.set()
                await self._life.over.wait()
                self._nursery.cancel_scope.cancel()
        for lane in self._lanes.values():
            while lane.waiting:
                lane.waiting.popleft().fail(self._closed())

    async def publish(self, topic: str, message: Any) -> str:
        """Publish a protobuf message and return its ID.

        See `PubSubPublisher.publish` for errors. Cancellation: the message may or may not be published.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self._opened.is_set():  # an unnecessary checkpoint would double the cost of this method
            await self._opened.wait()
        if self._life.over.is_set():
            raise self._closed()
        key, size = message.ordering_key, message.ByteSize() + _EACH
        if (lane := self._lanes.get((topic, key))) is None:
            lane = self._lanes[topic, key] = _Lane(topic, key)
        if not lane.waiting or not lane.waiting[-1].fits(size):
            lane.waiting.append(_Batch())
        batch = lane.waiting[-1]
        index = len(batch.messages)
        batch.messages.append(message)
        batch.size += size
        if lane.busy < (1 if key else _REQUESTS):
            lane.busy += 1
            self._nursery.start_soon(self._send_all, lane)
        await batch.answered.wait()
        answer = batch.ids[index]
        if isinstance(answer, LinkError):
            raise type(answer)(*answer.args) from answer.__cause__  # each caller needs a separate exception
        return answer

    async def _send_all(self, lane: _Lane) -> None:
        """Send batches until the queue is empty."""
        try:
            while lane.waiting:
                batch = lane.waiting.popleft()
                try:
                    await self._send(lane, batch)
                finally:
                    if not batch.answered.is_set():
                        batch.fail(self._unknown(lane, "the connection was closed"))
                if lane.key and isinstance(batch.ids[-1], LinkError):
                    self._fail_behind(lane)
        finally:
            lane.busy -= 1
            if not lane.busy and not lane.waiting:
                self._lanes.pop((lane.topic, lane.key), None)

    async def _send(self, lane: _Lane, batch: _Batch) -> None:
        try:
            batch.answer(list(await self._request(lane, batch.messages)))
        except ConnectionBroken as error:
            batch.fail(NotConnected(f"{error}; the message was not published"))
        except CallFailed as failed:
            if failed.failure.code != "INVALID_ARGUMENT" or len(batch.messages) == 1:
                batch.fail(self._error(lane, failed.failure))
            else:
                batch.answer(await self._one_by_one(lane, batch.messages))

    async def _one_by_one(self, lane: _Lane, messages: list[Any]) -> list[str | LinkError]:
        """Resend a refused batch one message at a time, so that only invalid messages fail (on a schema, for
        example).
        """
        ids: list[str | LinkError] = []
        for message in messages:
            if lane.key and ids and isinstance(ids[-1], LinkError):
                ids.append(self._behind(lane))
                continue
            try:
                ids += await self._request(lane, [message])
            except ConnectionBroken as error:
                ids.append(NotConnected(f"{error}; the message was not published"))
            except CallFailed as failed:
                ids.append(self._error(lane, failed.failure))
        return ids

    async def _request(self, lane: _Lane, messages: list[Any]) -> list[str]:
        request = PUBLISH.request(topic=lane.topic, messages=messages)
        answer = await self._life.call(PUBLISH, request, within=_ANSWER, patience=math.inf)
        if len(answer.message_ids) != len(messages):
            raise CallFailed(
                Failure("UNKNOWN", f"Pub/Sub returned {len(answer.message_ids)} IDs for {len(messages)} messages")
            )
        return list(answer.message_ids)

    def _error(self, lane: _Lane, failure: Failure) -> LinkError:
        if failure.unheard:
            return self._unknown(lane, str(failure))
        why = _WHY_NOT.get(failure.code)
        return PublishNotAccepted(
            f"message not published to {lane.topic!r} on {self._life.name}: {failure}{f'; {why}' if why else ''}"
        )

    def _closed(self) -> LinkError:
        return NotConnected(f"the connection to {self._life.name} was closed; the message was not published")

    def _unknown(self, lane: _Lane, why: str) -> LinkError:
        return LinkBroken(
            f"publish to {lane.topic!r} on {self._life.name} was not confirmed: {why}; the message may or may not "
            "have been published, so publishing it again can create a duplicate"
        )

    def _fail_behind(self, lane: _Lane) -> None:
        for batch in lane.waiting:
            batch.fail(self._behind(lane))
        lane.waiting.clear()

    def _behind(self, lane: _Lane) -> LinkError:
        return PublishNotAccepted(
            f"message not published to {lane.topic!r} on {self._life.name}: an earlier message with ordering key "
            f"{lane.key!r} failed; publish the failed messages again in order"
        )
