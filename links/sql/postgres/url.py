"""Parse a PostgreSQL URL as libpq does. No name, error or chained exception contains part of a password.

See https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-CONNSTRING-URIS.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote

import attrs
import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from links.sql.engine.dialect import ESCAPING, HIDDEN_LOCATION, is_ambiguous

URL_FORM: Final = "'postgresql://user:password@host:5432/database'"
_CREDENTIALS: Final = re.compile(r"\A[^@/]*@")
"""Unlike urllib, libpq ends the credentials at the first '@', and allows '#', '?' and brackets in them."""
_PORTS: Final = re.compile(r"[\d\s,+]*")


@attrs.frozen
class PostgresUrl:
    """A parsed URL.

    Attributes:
        name: The URL without credentials and query, for logs and errors.
        ambiguous: The host, port or database may contain part of a password, so they must not be shown.
        parameters: libpq's connection parameters.
    """

    name: str
    ambiguous: bool
    parameters: Mapping[str, str] = attrs.field(repr=False)

    @property
    def conninfo(self) -> str:
        """The connection string, including the password."""
        return make_conninfo(
            "", **{"application_name": "trio-settlement", **self.parameters, "client_encoding": "UTF8"}
        )


def parse(url: str) -> PostgresUrl:
    """Parse `url`. Raises `ValueError` if it is malformed or names no database."""
    rest = url.partition("://")[2]
    parameters = _parameters(rest)
    if parameters is None:
        raise ValueError(f"url must be {URL_FORM}, with only libpq parameters after a '?'; {ESCAPING}")
    if not _has_valid_address(parameters):
        raise ValueError(f"url must be {URL_FORM}: its host or port is not valid; {ESCAPING}")
    if not parameters.get("dbname"):
        raise ValueError(f"url must be {URL_FORM}: the database name is missing")
    remainder = _CREDENTIALS.sub("", rest)
    location = remainder.partition("?")[0]
    ambiguous = is_ambiguous(rest.removesuffix(remainder), location)
    hosts, _, path = location.partition("/")
    shown = HIDDEN_LOCATION if ambiguous else f"{hosts}/{quote(unquote(path.lstrip('/')) or parameters['dbname'])}"
    return PostgresUrl(f"postgresql://{shown}", ambiguous, parameters)


def _parameters(rest: str) -> dict[str, str] | None:
    """Return None for a malformed URL: the driver's exception quotes it, and so must not be chained."""
    if "\0" in rest:  # libpq would ignore what follows
        return None
    try:
        return {key: str(value) for key, value in conninfo_to_dict(f"postgresql://{rest}").items()}
    except (psycopg.ProgrammingError, UnicodeError):
        return None


def _has_valid_address(parameters: Mapping[str, str]) -> bool:
    """Detect the end of a password in the place of a host or port, before it is sent to a name server."""
    names = [host for host in parameters.get("host", "").split(",") if not host.startswith(("/", "@"))]
    return not any("@" in name for name in names) and bool(_PORTS.fullmatch(parameters.get("port", "")))
