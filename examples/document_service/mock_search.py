"""A mock of the search API that the document service calls."""

from collections import Counter

import trio
from fastapi import FastAPI, Request, Response

UNREADABLE = "\N{REPLACEMENT CHARACTER}"
"""A chunk that contains this is rejected."""
CALLS_AT_ONCE = 2
"""How many calls the API takes from one customer before it answers with 429."""


class MockSearch:
    """Stores chunks, each after `latency` seconds.

    Attributes:
        api: The ASGI application.
        chunks: The text of each chunk, by the document's id and the chunk's number.
        calls: The port on which each call has arrived.
        refusals: How many calls were answered with 429.
    """

    def __init__(self, latency: float = 0) -> None:
        self.api = FastAPI()
        self.api.put("/chunks/{customer}/{document_id}/{number}")(self._put)
        self.chunks: dict[tuple[int, int], str] = {}
        self.calls: list[int | None] = []
        self.refusals = 0
        self._latency = latency
        self._running = Counter[str]()
        self._called = trio.Event()

    async def _put(self, request: Request, customer: str, document_id: int, number: int) -> Response:
        text = (await request.body()).decode()
        self.calls.append(request.url.port)
        self._called.set()
        if UNREADABLE in text:
            return Response(status_code=422)
        if self._running[customer] >= CALLS_AT_ONCE:
            self.refusals += 1
            return Response(status_code=429, headers={"Retry-After": "1"})
        self._running[customer] += 1
        try:
            await trio.sleep(self._latency)
        finally:
            self._running[customer] -= 1
        self.chunks[document_id, number] = text
        return Response()

    async def wait_for_call(self, count: int) -> int | None:
        """Wait until this many calls have arrived, and return the port of the latest."""
        while len(self.calls) < count:
            self._called = trio.Event()
            await self._called.wait()
        return self.calls[-1]
