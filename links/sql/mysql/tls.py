"""Decide whether a MySQL connection uses TLS, and what it verifies.

PyMySQL's own options verify less than their names suggest, and version 1.1 logs in without TLS if the server offers
none. So this module inspects the server's greeting before anything is sent, and gives PyMySQL a finished context.
"""

from __future__ import annotations

import enum
import socket
import ssl
import time
from collections.abc import Callable
from typing import Final

import attrs
from pymysql.constants import CLIENT

from links.errors import LinkRefused

__all__ = ["Tls", "TlsMode", "peek_greeting"]

_HEADER: Final = 4
_MAX_GREETING: Final = 1024
"""Bytes. A real greeting has about 100, and an error packet at most 521."""
_ERROR_PACKET: Final = b"\xff"
_CAPABILITIES: Final = slice(13, 15)
"""The position of the lower capability flags after the server version, in Protocol::HandshakeV10."""
_PEEK_INTERVAL: Final = 0.01


class TlsMode(enum.IntEnum):
    """The values of the mysql client's `--ssl-mode`, from weakest to strictest.

    Attributes:
        DISABLED: Never use TLS.
        PREFERRED: Use TLS if the server offers it; verify nothing.
        REQUIRED: Refuse a server without TLS; verify nothing.
        VERIFY_CA: Also verify that a trusted authority signed the certificate.
        VERIFY_IDENTITY: Also verify that the certificate was issued for the host.
    """

    DISABLED = enum.auto()
    PREFERRED = enum.auto()
    REQUIRED = enum.auto()
    VERIFY_CA = enum.auto()
    VERIFY_IDENTITY = enum.auto()


@attrs.frozen
class Tls:
    """The TLS settings of a URL.

    Attributes:
        mode: Whether to use TLS, and what to verify.
        ca: A file of trusted authorities; None for the system's.
        certificate: A file with the client's certificate.
        key: A file with the client's key, unless `certificate` includes it.
    """

    mode: TlsMode
    ca: str | None
    certificate: str | None
    key: str | None

    def context_for(self, greeting: bytes, name: str) -> ssl.SSLContext | None:
        """Return the context for the server `name`, which sent `greeting`, or None to go on without TLS.

        Raises `LinkRefused` if TLS is required and not offered, or if a file cannot be loaded.
        """
        # On an error packet, such as "too many connections", PyMySQL raises that error and sends nothing.
        if self.mode is TlsMode.DISABLED or greeting.startswith(_ERROR_PACKET):
            return None
        if not _offers_tls(greeting):
            if self.mode is TlsMode.PREFERRED:
                return None
            raise LinkRefused(
                f"{name}: the URL asks for TLS, but the server does not offer it. No credentials were sent. Enable TLS "
                "on the server, or remove the ssl_ options from the URL"
            )
        try:
            return self._context()
        except (OSError, ValueError) as error:
            raise LinkRefused(
                f"{name}: cannot load ssl_ca, ssl_cert or ssl_key ({error}); each must name a readable PEM file"
            ) from error

    def _context(self) -> ssl.SSLContext:
        """Read the files for every connection, so that renewed certificates take effect without a restart."""
        # Not create_default_context: since Python 3.13 it rejects the certificates that MySQL generates.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # ssl_ca may be an intermediate authority
        context.check_hostname = self.mode is TlsMode.VERIFY_IDENTITY
        if self.mode < TlsMode.VERIFY_CA:
            context.verify_mode = ssl.CERT_NONE
        elif self.ca is None:
            context.load_default_certs()
        else:
            context.load_verify_locations(self.ca)
        if self.certificate is not None:
            context.load_cert_chain(self.certificate, self.key)
        return context


def _offers_tls(greeting: bytes) -> bool:
    after_version = greeting[1:].partition(b"\0")[2]
    return bool(int.from_bytes(after_version[_CAPABILITIES], "little") & CLIENT.SSL)


def peek_greeting(link: socket.socket, seconds: float, interrupted: Callable[[], bool]) -> bytes:
    """Return the payload of the server's first packet and leave it unread; empty if it is too long for a greeting.

    Blocks. Raises `OSError` if the packet is not complete within `seconds`, or before `interrupted` returns true.
    """
    link.settimeout(seconds)
    deadline = time.monotonic() + seconds
    while data := link.recv(_HEADER + _MAX_GREETING, socket.MSG_PEEK):
        length = int.from_bytes(data[:3], "little")
        if length > _MAX_GREETING:
            return b""
        if len(data) >= _HEADER + length:
            return data[_HEADER : _HEADER + length]
        if interrupted() or time.monotonic() > deadline:
            break
        time.sleep(_PEEK_INTERVAL)  # unread bytes keep the socket readable, so there is no event to wait for
    raise ConnectionError("the connection was lost before the server sent its greeting")
