"""Test the TCP proxy that other tests use to inject network faults."""

from __future__ import annotations

import socket
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

import attrs
import pytest
import trio
import trio.testing

from tests.support.faulty_network import FaultyNetwork, faulty_network


@attrs.define
class Echo:
    """An echo server that records the data it receives and how each connection ends."""

    came: int = 0
    heard: bytes = b""
    ended: list[str] = attrs.field(factory=list[str])
    """`end` for an EOF from the client or `reset` for a reset, oldest first."""

    async def serve(self, stream: trio.SocketStream) -> None:
        self.came += 1
        try:
            async for data in stream:
                self.heard += data
                await stream.send_all(data)
            self.ended.append("end")
        except trio.BrokenResourceError:
            self.ended.append("reset")


@attrs.define
class Scene:
    echo: Echo
    network: FaultyNetwork
    clients: list[trio.SocketStream] = attrs.field(factory=list[trio.SocketStream])

    async def client(self, network: FaultyNetwork | None = None) -> trio.SocketStream:
        self.clients.append(await trio.open_tcp_stream("127.0.0.1", (network or self.network).port))
        return self.clients[-1]


@asynccontextmanager
async def scene() -> AsyncGenerator[Scene, None]:
    echo = Echo()
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            listeners = await nursery.start(trio.serve_tcp, echo.serve, 0)
            port = listeners[0].socket.getsockname()[1]
            async with faulty_network("127.0.0.1", port) as network:
                at = Scene(echo, network)
                try:
                    yield at
                finally:
                    for client in at.clients:
                        client.socket.close()
            nursery.cancel_scope.cancel()


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await trio.sleep(0.002)


async def answered(stream: trio.SocketStream, data: bytes) -> bytes:
    """Send `data` and receive the same number of bytes."""
    await stream.send_all(data)
    return await taken(stream, len(data))


async def taken(stream: trio.SocketStream, count: int) -> bytes:
    got = bytearray()
    while len(got) < count:
        data = await stream.receive_some(count - len(got))
        assert data, "ended early"
        got += data
    return bytes(got)


async def how_it_ends(stream: trio.SocketStream) -> str:
    try:
        async for _ in stream:
            pass
    except trio.BrokenResourceError:
        return "reset"
    return "end"


async def is_turned_away(at: Scene) -> bool:
    """Return whether a new client is reset. Depending on timing, either its connect or its first read fails."""
    try:
        return await how_it_ends(await at.client()) == "reset"
    except OSError:
        return True


async def test_data_and_eof_are_forwarded() -> None:
    async with scene() as at:
        one, other = await at.client(), await at.client()
        assert await answered(one, b"one") == b"one"
        assert await answered(other, b"other") == b"other"
        assert (at.network.connections, len(at.network.open)) == (2, 2)
        assert (at.network.to_server.moved, at.network.to_client.moved) == (8, 8)
        await one.send_eof()
        assert await how_it_ends(one) == "end"
        await until(lambda: at.echo.ended == ["end"] and len(at.network.open) == 1)
        assert await answered(other, b"still") == b"still"


async def test_data_larger_than_the_socket_buffer_arrives_in_order() -> None:
    data = b"".join(b"%07d\n" % number for number in range(2**17))  # 1 MiB
    async with scene() as at, trio.open_nursery() as nursery:
        client = await at.client()
        nursery.start_soon(client.send_all, data)
        assert await taken(client, len(data)) == data
        assert (at.network.to_server.moved, at.network.to_client.moved) == (2**20, 2**20)


async def test_cut_resets_both_ends_and_allows_new_connections() -> None:
    async with scene() as at:
        clients = [await at.client() for _ in range(3)]
        for client in clients:
            assert await answered(client, b"x") == b"x"
        at.network.cut()
        assert not at.network.open
        assert [await how_it_ends(client) for client in clients] == ["reset", "reset", "reset"]
        await until(lambda: at.echo.ended == ["reset", "reset", "reset"])
        assert await answered(await at.client(), b"again") == b"again"
        assert at.network.connections == 4


@pytest.mark.parametrize("freeze", ["freeze", "freeze_to_server"])
async def test_freeze_withholds_data_from_the_server_until_thaw(freeze: str) -> None:
    async with scene() as at:
        client = await at.client()
        assert await answered(client, b"warm") == b"warm"
        getattr(at.network, freeze)()
        await client.send_all(b"cold")
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert (at.echo.heard, at.network.to_server.moved) == (b"warm", 4)
        at.network.thaw()
        assert await taken(client, 4) == b"cold"


async def test_freeze_to_client_still_forwards_to_the_server() -> None:
    async with scene() as at:
        client = await at.client()
        assert await answered(client, b"warm") == b"warm"
        at.network.freeze_to_client()
        await client.send_all(b"cold")
        await until(lambda: at.echo.heard == b"warmcold")
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert at.network.to_client.moved == 4
        at.network.thaw()
        assert await taken(client, 4) == b"cold"


async def test_freeze_stops_a_send_that_was_waiting_for_buffer_space() -> None:
    async with scene() as at:
        client = await at.client()
        with trio.move_on_after(10) as sending:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(client.send_all, bytes(32 * 2**20))  # the echo is not read, so all buffers fill
                moved = -1
                while moved != at.network.to_client.moved:
                    moved = at.network.to_client.moved
                    await trio.testing.wait_all_tasks_blocked(0.05)
                at.network.freeze()
                got = 0
                while got < moved:
                    got += len(await client.receive_some(2**20))
                await trio.testing.wait_all_tasks_blocked(0.05)
                assert (got, at.network.to_client.moved) == (moved, moved)
                sending.cancel()


async def test_cut_discards_frozen_data() -> None:
    async with scene() as at:
        client = await at.client()
        assert await answered(client, b"warm") == b"warm"
        at.network.freeze()
        await client.send_all(b"lost")
        at.network.cut()
        assert await how_it_ends(client) == "reset"
        await until(lambda: at.echo.ended == ["reset"])
        at.network.thaw()
        assert await answered(await at.client(), b"new") == b"new"
        assert at.echo.heard == b"warmnew"


async def test_cut_immediately_after_thaw_resets_connections() -> None:
    async with scene() as at:
        clients = [await at.client() for _ in range(3)]
        for client in clients:
            assert await answered(client, b"x") == b"x"
        at.network.freeze()
        for client in clients:
            await client.send_all(b"x")
        await trio.testing.wait_all_tasks_blocked(0.01)
        at.network.thaw()
        at.network.cut()
        assert [await how_it_ends(client) for client in clients] == ["reset", "reset", "reset"]


async def test_a_connection_opened_while_frozen_waits_for_thaw() -> None:
    async with scene() as at:
        at.network.freeze()
        client = await at.client()
        await client.send_all(b"x")
        await until(lambda: at.network.connections == 1)
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert (at.echo.came, at.network.to_server.moved) == (0, 0)
        at.network.thaw()
        assert await taken(client, 1) == b"x"


async def test_freeze_withholds_eof_and_reset() -> None:
    async with scene() as at:
        polite, rude = await at.client(), await at.client()
        for client in (polite, rude):
            assert await answered(client, b"x") == b"x"
        at.network.freeze()
        await polite.aclose()
        rude.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
        await rude.aclose()
        await trio.testing.wait_all_tasks_blocked(0.01)
        assert (at.echo.ended, len(at.network.open)) == ([], 2)
        at.network.thaw()
        await until(lambda: sorted(at.echo.ended) == ["end", "reset"] and not at.network.open)


async def test_half_close_sends_eof_to_the_client_and_still_forwards_its_data() -> None:
    async with scene() as at:
        client = await at.client()
        assert await answered(client, b"x") == b"x"
        at.network.half_close()
        assert await how_it_ends(client) == "end"
        await client.send_all(b"y")
        await until(lambda: at.echo.heard == b"xy")
        await client.send_all(b"z")
        await until(lambda: at.echo.heard == b"xyz")
        assert (at.echo.ended, at.network.to_client.moved) == ([], 1)
        await client.aclose()
        await until(lambda: at.echo.ended == ["end"] and not at.network.open)


async def test_refused_connections_are_reset_and_open_ones_stay() -> None:
    async with scene() as at:
        old = await at.client()
        assert await answered(old, b"old") == b"old"
        at.network.refuse()
        assert await is_turned_away(at)
        assert await answered(old, b"old") == b"old"
        assert (at.network.connections, at.network.refused, at.echo.heard) == (1, 1, b"oldold")
        at.network.admit()
        assert await answered(await at.client(), b"new") == b"new"


async def test_without_a_server_the_client_is_reset() -> None:
    async with scene() as at:
        with socket.socket() as bound:
            bound.bind(("127.0.0.1", 0))  # reserve the port without listening on it
            async with faulty_network(*bound.getsockname()) as network:
                assert await how_it_ends(await at.client(network)) == "reset"
                await until(lambda: not network.open)


async def fail_inside(at: Scene) -> None:
    async with faulty_network("127.0.0.1", at.network.port) as outer:
        assert await answered(await at.client(outer), b"x") == b"x"
        raise KeyError("mine")


async def test_an_exception_in_the_block_resets_connections_and_propagates_unwrapped() -> None:
    async with scene() as at:
        with pytest.raises(KeyError, match="mine"):
            await fail_inside(at)
        assert await how_it_ends(at.clients[0]) == "reset"
        await until(lambda: at.echo.ended == ["reset"])


async def test_url_points_at_the_proxy() -> None:
    async with scene() as at:
        port = at.network.port
        assert at.network.url("amqp://guest:a%40b@localhost:5672/%2f?x=1") == (
            f"amqp://guest:a%40b@127.0.0.1:{port}/%2f?x=1"
        )
        assert at.network.url("amqps://[::1]") == f"amqps://127.0.0.1:{port}"
