"""A loopback proxy for each process, with the faults that `FaultyNetwork` lacks.

A proxy that only stops forwarding still acknowledges TCP segments and keepalives. A socket filter that drops every
packet makes the silence real.
"""

import ctypes
import socket
import struct
import threading
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

import attrs
import trio

from tests.support.faulty_network import Direction, FaultyNetwork, reset

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
_DROP_EVERYTHING = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))  # BPF: return 0


def _deafen(sock):
    program = struct.pack("HP", 1, ctypes.addressof(_DROP_EVERYTHING))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, program)


@attrs.define(eq=False)
class SlowDirection(Direction):
    delay: float = 0.0

    async def wait_until_thawed(self):
        if self.delay:
            await trio.sleep(self.delay)
        await super().wait_until_thawed()


class Proxy(FaultyNetwork):
    def __init__(self, host, port):
        super().__init__(host, port)
        self.to_server, self.to_client = SlowDirection(), SlowDirection()
        self._deaf, self._abandoned = [], []

    def delay(self, seconds):
        """Delay each transfer in each direction by one to two times this long."""
        self.to_server.delay = self.to_client.delay = seconds

    def black_hole(self, towards):
        """Drop the packets of open connections towards the `server` or the `client`. New connections hang."""
        (self.to_server if towards == "server" else self.to_client).freeze()
        self._deaf = [each.client if towards == "server" else each.server for each in self.open]
        for sock in self._deaf:
            _deafen(sock)

    def lead_to(self, url):
        """Forward new connections to another server. The open ones stay where they are."""
        self.server = (urlsplit(url).hostname, urlsplit(url).port)

    def heal(self):
        while self._deaf:
            with suppress(OSError):  # closed meanwhile
                self._deaf.pop().setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
        self.delay(0.0)
        self.admit()
        self.thaw()

    def abandon(self, side):
        """End the open connections without telling the `client` or the `server`. New connections work."""
        for connection in self.open:
            self._abandoned.append(getattr(connection, side).dup())  # the duplicate keeps that side open
            _deafen(self._abandoned[-1])
        self.cut()

    def forget(self):
        """Reset the abandoned connections."""
        while self._abandoned:
            reset(self._abandoned.pop())


class Network:
    """Controls the proxies, which run in another thread."""

    def __init__(self, proxies, token):
        self._proxies, self._token = proxies, token

    def url(self, role, url):
        return self._proxies[role].url(url)

    def apply(self, roles, method, *arguments):
        """Call a method of `Proxy` on the proxies of these roles."""
        for role in roles:
            trio.from_thread.run_sync(method, self._proxies[role], *arguments, trio_token=self._token)


class NoNetwork:
    """Stands in for `Network` where the processes open a file."""

    def url(self, _role, url):
        return url

    def apply(self, *_arguments):
        pass


@contextmanager
def proxied(url, roles):
    """Run a proxy for each role in front of the server at `url`, and yield their `Network`."""
    address = urlsplit(url)
    assert address.hostname == "127.0.0.1", url
    proxies, started = {role: Proxy(address.hostname, address.port) for role in roles}, Future()

    async def serve():
        try:
            async with trio.open_nursery() as nursery:
                for proxy in proxies.values():
                    await nursery.start(proxy.run)
                started.set_result((trio.lowlevel.current_trio_token(), nursery.cancel_scope))
        finally:
            for proxy in proxies.values():
                proxy.forget()

    thread = threading.Thread(target=trio.run, args=(serve,), daemon=True)
    thread.start()
    token, scope = started.result(30)
    try:
        yield Network(proxies, token)
    finally:
        trio.from_thread.run_sync(scope.cancel, trio_token=token)
        thread.join(30)
