"""The one undocumented part of PyMySQL that this library needs. Only Unix socket connections use it."""

from __future__ import annotations

from importlib.metadata import version
from typing import Any, Final

import pymysql

from links.extras import unsupported_version

__all__ = ["check_unix_socket_support", "mark_as_unix_socket"]

_SUPPORTED: Final = ">=1.1,<=1.2.4"
"""The releases known to work. Any other release that passes the check is accepted too."""


def check_unix_socket_support() -> None:
    """Raise `ImportError` if `mark_as_unix_socket` would have no effect on the installed PyMySQL."""
    if not hasattr(pymysql.Connection, "_secure"):
        problem = "unix_socket needs Connection._secure"
        raise unsupported_version("pymysql[rsa]", version("pymysql"), problem, _SUPPORTED)


def mark_as_unix_socket(connection: Any) -> None:
    """Make PyMySQL log in as it does on a Unix socket that it opened itself.

    On a Unix socket, caching_sha2_password expects the password itself, and denies access to a client that asks for
    the server's RSA key instead.
    """
    connection._secure = True  # noqa: SLF001 -- see check_unix_socket_support
