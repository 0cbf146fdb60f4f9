"""Whatever a client of `StatusApp.serve` does, the consumer in the same nursery goes on."""

import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
import trio
from prometheus_client import CollectorRegistry, Gauge

from actors import Subscription, open_runtime
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp
from links.memory import MemoryBroker
from tests.actors.doubles import answers

pytestmark = pytest.mark.servers


def get(path, *headers):
    return b"\r\n".join([b"GET %b HTTP/1.1" % path, b"Host: a", *headers, b"", b""])


class Service:
    def __init__(self):
        self.broker, self.registry, self.port = MemoryBroker(), CollectorRegistry(), 0
        self.clients = AsyncExitStack()

    async def send(self, request):
        stream = await self.clients.enter_async_context(await trio.open_tcp_stream("127.0.0.1", self.port))
        with suppress(trio.BrokenResourceError):
            await stream.send_all(request)
        return stream

    async def ask(self, request):
        """Return the status code, or None if the connection ends without one."""
        with suppress(trio.BrokenResourceError):
            return int((await (await self.send(request)).receive_some())[9:12] or 0) or None

    async def assert_works(self):
        await self.broker.publisher("q").publish(b"")
        await self.broker.until_empty("q")
        assert await self.ask(get(b"/ready")) == 200


@asynccontextmanager
async def serving():
    """The clients stay connected until the server has stopped."""
    service = Service()
    status = StatusApp(metrics=(metrics := Metrics(service.registry)))
    async with service.clients, trio.open_nursery() as nursery:
        service.port = int((await nursery.start(status.serve, 0))[0].rpartition(":")[2])
        async with open_runtime(Subscription(service.broker.queue("q"), answers()), instruments=[metrics, status]):
            yield service
            await service.assert_works()
        nursery.cancel_scope.cancel()


REQUESTS = {
    "bad upgrade": (get(b"/live", b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", b"HTTP2-Settings: x"), 200),
    "websocket": (get(b"/live", b"Connection: Upgrade", b"Upgrade: websocket", b"Sec-WebSocket-Key: \xff"), 200),
    "http/2": (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 405),
    "tls": (b"\x16\x03\x01\x02\x00\x01" + bytes(512), 400),
    "bad target": (get(b"http://[/"), 400),
    "bad escape": (get(b"/%ff%"), 404),
    "odd accept": (get(b"/metrics", b"Accept: \xff;;,version=;"), 200),
    "query": (get(b"/live?a=b"), 200),
    "http/1.0": (b"GET /live HTTP/1.0\r\n\r\n", 200),
    "bad length": (get(b"/live", b"Content-Length: -1"), 400),
    "body": (b"POST /live HTTP/1.1\r\nHost: a\r\nContent-Length: 999999999\r\n\r\n" + bytes(20_000), 405),
    "long header": (get(b"/live", b"X: " + b"x" * 50_000), 431),
}


@pytest.mark.parametrize("name", REQUESTS)
async def test_an_odd_request(name, caplog):
    request, code = REQUESTS[name]
    async with serving() as service:
        assert await service.ask(request) == code
    assert not caplog.records


async def test_an_endless_request_is_cut_off():
    async with serving() as service:
        stream = await service.send(b"POST /live HTTP/1.1\r\nHost: a\r\nContent-Length: 99999999999\r\n\r\n")
        with pytest.raises(trio.BrokenResourceError):  # noqa: PT012
            for _ in range(100):
                await stream.send_all(bytes(1_000_000))


async def test_slow_clients_keep_few_connections_and_do_not_keep_out_a_probe():
    async with serving() as service:
        streams = [await service.send(b"GET /live HTTP/1.1\r\n") for _ in range(100)]
        await service.assert_works()
        for stream in streams[:36]:
            with suppress(trio.BrokenResourceError):
                assert await stream.receive_some() == b""


async def test_a_silent_client_is_disconnected(mock_clock):
    mock_clock.autojump_threshold = 0.05
    async with serving() as service:
        assert await service.ask(b"GET") is None
        mock_clock.autojump_threshold, mock_clock.rate = float("inf"), 1


async def test_a_client_that_does_not_read_does_not_delay_the_shutdown():
    async with serving() as service:
        Gauge("large", "x" * 20_000_000, registry=service.registry)
        assert await service.ask(get(b"/metrics")) == 200


async def test_a_scrape_that_hangs_holds_one_thread_and_nothing_else():
    calls, entered, release, token = [], trio.Event(), threading.Event(), trio.lowlevel.current_trio_token()

    def hang():
        calls.append(token.run_sync_soon(entered.set))
        return release.wait()

    try:
        async with serving() as service:
            Gauge("slow", "", registry=service.registry).set_function(hang)
            for _ in range(10):
                await service.send(get(b"/metrics"))
            await entered.wait()
            assert await service.ask(get(b"/status.json")) == 200
        assert len(calls) == 1
    finally:
        release.set()


async def test_a_scrape_that_fails_is_logged_once(caplog):
    async with serving() as service:
        Gauge("broken", "", registry=service.registry).set_function(lambda: 1 / 0)
        assert [await service.ask(get(b"/metrics")) for _ in range(3)] == [500] * 3
    assert [each.exc_info[0] for each in caplog.records] == [ZeroDivisionError]
