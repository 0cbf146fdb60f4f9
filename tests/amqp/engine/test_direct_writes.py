"""`Driver.try_write`, over a pair of sockets to the embedded broker."""

import socket
from contextlib import asynccontextmanager, suppress

import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from links.errors import ConnectionBroken
from tests.support.amqp_connection import open_connection

pytestmark = pytest.mark.amqp

SEND_BUFFER = 4096


async def relay(source, sink):
    with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
        async for data in source:
            await sink.send_all(data)


@asynccontextmanager
async def over_sockets():
    near, far = map(trio.SocketStream, trio.socket.socketpair())
    near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
    async with near, far, trio.open_nursery() as nursery:

        def wrap(stream):
            nursery.start_soon(relay, far, stream)
            nursery.start_soon(relay, stream, far)
            return near

        async with open_connection(wrap=wrap) as env:
            yield env
        nursery.cancel_scope.cancel()


async def test_an_acceptance_is_written_without_a_checkpoint():
    async with over_sockets() as env:
        receiver = await env.receiver()
        env.broker.publish("orders", b"x")
        receiver.grant(1)
        arrivals = await receiver.receive(1)
        await env.connection.written()
        before = env.connection.bytes_written
        receiver.accept_all(arrivals, at_once=True)
        assert env.connection.bytes_written > before
        await receiver.proved()
        assert env.peer.unsettled == 0


async def test_what_a_full_socket_does_not_take_is_written_later_and_in_order():
    bodies = [bytes([number]) * 10 * SEND_BUFFER for number in range(10)]
    async with over_sockets() as env:
        sender = await env.sender()
        for body in bodies:
            sent = await sender.send(body)
            assert not env.connection.try_write()
            assert not env.connection.try_write()
        await sent.answered()
        assert [each.raw for each in env.broker.store.queue("orders")] == bodies


async def test_a_failed_write_ends_the_connection():
    async with over_sockets() as env:
        sender = await env.sender()
        await sender.send(b"x")
        env.connection.stream.socket.shutdown(socket.SHUT_WR)
        assert not env.connection.try_write()
        with pytest.raises(ConnectionBroken):
            await env.connection.written()
