"""Parse a MySQL or MariaDB URL. No name, error or chained exception contains part of a password."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlsplit

import attrs

from links.sql.mysql.tls import Tls, TlsMode
from links.sql.urls import ESCAPING, HIDDEN_LOCATION, is_ambiguous

__all__ = ["MysqlUrl", "parse"]

_URL_FORM: Final = "'mysql://user:password@host:3306/database' (or mariadb://…)"
_PORT: Final = 3306
_FILES: Final = ("ssl_ca", "ssl_cert", "ssl_key")
_FLAGS: Final = ("ssl_verify_cert", "ssl_verify_identity", "ssl_disabled")
_OPTIONS: Final = ("unix_socket", *_FILES, *_FLAGS)


@attrs.frozen(repr=False, kw_only=True)
class MysqlUrl:
    """A parsed URL.

    Attributes:
        name: The URL without credentials and query, for logs and errors.
        ambiguous: The host, port or database may contain part of a password, so they must not be shown.
        host: The server; also the name that its certificate is checked against.
        port: The server's TCP port.
        unix_socket: A path to connect to instead of the host and port.
        user: The account to log in to.
        password: Its password in UTF-8; PyMySQL would encode a `str` as Latin-1.
        database: The default database.
        tls: The TLS settings.
    """

    name: str
    ambiguous: bool
    host: str
    port: int
    unix_socket: str | None
    user: str
    password: bytes
    database: str
    tls: Tls


def parse(url: str) -> MysqlUrl:
    """Parse `url`. Raises `ValueError` if it is malformed, names no database or has contradictory options."""
    parts = _split(url)
    if parts is None:
        raise ValueError(f"url must be {_URL_FORM}; {ESCAPING}")
    database = unquote(parts.path.lstrip("/"))
    if not database:
        raise ValueError(f"url must be {_URL_FORM}: the database name is missing. If the URL has one, {ESCAPING}")
    credentials, _, address = parts.netloc.rpartition("@")
    ambiguous = is_ambiguous(credentials, address + parts.path + parts.fragment)
    options = _options(parts.query, show_names=not ambiguous and "@" not in parts.query)
    shown = HIDDEN_LOCATION if ambiguous else f"{address}/{quote(database)}"
    return MysqlUrl(
        name=f"{parts.scheme}://{shown}",
        ambiguous=ambiguous,
        host=parts.hostname or "localhost",
        port=parts.port or _PORT,
        unix_socket=options.get("unix_socket") or None,
        user=unquote(parts.username or ""),
        password=unquote(parts.password or "").encode(),
        database=database,
        tls=Tls(_tls_mode(options), *(options.get(name) or None for name in _FILES)),
    )


def _split(url: str) -> SplitResult | None:
    """Return None for a malformed URL: the original exception quotes it, and so must not be chained."""
    try:
        url.encode()
        parts = urlsplit(url)
        _ = parts.port
    except ValueError:
        return None
    return parts


def _options(query: str, *, show_names: bool) -> dict[str, str]:
    options = dict(parse_qsl(query, keep_blank_values=True))
    for name, value in options.items():
        if name not in _OPTIONS:
            detail = f", not {name!r}" if show_names else f"; {ESCAPING}"
            raise ValueError(f"url must be {_URL_FORM}, with only {', '.join(_OPTIONS)} after a '?'{detail}")
        if name in _FLAGS and value not in ("0", "1"):
            raise ValueError(f"{name} in the url must be 1 or 0")
    return options


def _tls_mode(options: Mapping[str, str]) -> TlsMode:
    """Return the strictest mode that the options ask for. Raises `ValueError` if they also disable TLS."""
    verify = options.get("ssl_verify_cert")
    if options.get("ssl_verify_identity") == "1":
        mode = TlsMode.VERIFY_IDENTITY
    elif verify == "1" or (verify is None and options.get("ssl_ca")):
        mode = TlsMode.VERIFY_CA
    elif any(options.get(name) for name in _FILES):
        mode = TlsMode.REQUIRED
    else:
        mode = TlsMode.PREFERRED
    if options.get("ssl_disabled") != "1":
        return mode
    if mode is not TlsMode.PREFERRED:
        raise ValueError("url has both ssl_disabled=1 and ssl_ options that ask for TLS; remove one or the other")
    return TlsMode.DISABLED
