"""One connection to MySQL or MariaDB, as a thread has it: messages of several statements, and what they gave.

Everything here blocks, and one thread at a time uses it, but for `interrupt`, `was_ended` and what is plain to read.

What a session must be for our statements to mean what they say is set when it opens: READ COMMITTED, so that each
statement looks at what others have committed before it; times in UTC; strict, so that a value that does not fit is an
error and never cut; no wait of more than a second for a row that others have locked. What the server or the user had
set instead is kept for the handlers that a connection is lent to (`theirs`).
"""

from __future__ import annotations

import contextlib
import datetime as dt
import select
import socket
import ssl
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any, Final, cast

import attrs
import pymysql
from pymysql.constants import CLIENT
from pymysql.converters import conversions, escape_item, escape_string

from links.errors import ConnectionBroken, LinkRefused
from links.extras import install_command
from links.sql.mysql.codes import TOO_LARGE, first_line, is_refusal
from links.sql.mysql.pymysql_internals import mark_as_unix_socket
from links.sql.mysql.tls import peek_greeting
from links.sql.mysql.url import MysqlUrl
from links.sql.urls import HIDDEN_DETAILS

__all__ = ["Answer", "MysqlSession", "Raw", "Server", "text_of"]

CONNECT: Final = 5.0
"""Seconds for a connection."""
ANSWER: Final = 30.0
"""Seconds after which a server that says nothing is taken for lost."""
_OLDEST: Final = {"MySQL": (8, 0, 1), "MariaDB": (10, 6, 0)}
"""SKIP LOCKED."""

_OURS: Final = (
    "time_zone = '+00:00', innodb_lock_wait_timeout = 1, lock_wait_timeout = 10, wait_timeout = 31536000, "
    "foreign_key_checks = @@GLOBAL.foreign_key_checks, unique_checks = @@GLOBAL.unique_checks, "  # DEFAULT: 0 on MySQL
    "sql_select_limit = DEFAULT, sql_mode = '{mode}'"
)
_STRICT: Final = ("STRICT_ALL_TABLES", "NO_ENGINE_SUBSTITUTION", "NO_AUTO_VALUE_ON_ZERO")
_ROUNDS: Final = {"MySQL": (), "MariaDB": ("TIME_ROUND_FRACTIONAL",)}
"""So that a time is rounded to the decimals of its column, and not cut, which MariaDB does."""
_LAX: Final = frozenset(
    {
        "TIME_TRUNCATE_FRACTIONAL", "PAD_CHAR_TO_FULL_LENGTH", "NO_BACKSLASH_ESCAPES", "EMPTY_STRING_IS_NULL",
        "NO_ZERO_DATE", "NO_ZERO_IN_DATE", "TRADITIONAL",
    }
)  # fmt: skip
"""Modes that would make our statements mean something else, or refuse to move a row that is there: of zero dates.
TRADITIONAL is short for some of them."""


def _tolerant(convert: Any) -> Any:
    def read(value: Any) -> Any:
        try:
            return convert(value)
        except (ValueError, OverflowError, ArithmeticError):
            return value

    return read


_ENCODERS: Final[Mapping[Any, Any]] = {kind: each for kind, each in conversions.items() if not isinstance(kind, int)}
_CONVERSIONS: Final[Mapping[Any, Any]] = {
    kind: _tolerant(each) if isinstance(kind, int) and callable(each) else each for kind, each in conversions.items()
}
"""How values are read: what Python's type cannot hold is a text, and no reason to fail for all rows."""


class Raw(str):
    """A part of a statement, that stands in it as it is."""

    __slots__ = ()


def text_of(value: Any) -> str:
    """How this stands in a statement. Raises `ValueError` for what has no form: a text with a lone surrogate."""
    match value:
        case None:
            return "NULL"
        case Raw():
            return value
        case bool():
            return str(int(value))
        case int():
            return str(int(value))
        case str():
            value.encode()
            return f"'{escape_string(value)}'"
        case bytes() | bytearray():
            return f"X'{value.hex()}'"
        case list() | tuple():
            return f"({', '.join(map(text_of, cast('Sequence[Any]', value)))})" if value else "(NULL)"
        case float() | Decimal() | dt.date() | dt.time() | dt.timedelta():
            return str(escape_item(value, "utf8mb4", _ENCODERS))
        case _:
            raise ValueError(f"cannot convert a value of type {type(value).__name__} to SQL")


@attrs.frozen
class Answer:
    """What one statement gave.

    Attributes:
        rows: Its rows; none of one that gives none.
        touched: How many rows it found, where it changed some: those too that it left as they were.
        columns: The names of what it gives, in their order.
    """

    rows: Sequence[tuple[Any, ...]]
    touched: int
    columns: Sequence[str]


@attrs.frozen
class Server:
    """What a server said of itself.

    Attributes:
        kind: "MySQL" or "MariaDB".
        version: Such as (10, 11, 19).
        packet: Bytes of one message, at most.
        number: The connection's, for KILL.
        database: Its name.
        theirs: Our settings as they were before, for `SET SESSION`.
    """

    kind: str
    version: tuple[int, ...]
    packet: int
    number: int
    database: str
    theirs: str


def _connect_error(error: Exception, url: MysqlUrl) -> LinkRefused | ConnectionBroken:
    """Classify a failure to connect as permanent or transient, and describe it without credentials."""
    kind: type[LinkRefused | ConnectionBroken] = LinkRefused
    if isinstance(error.__context__, ssl.SSLCertVerificationError):
        reason = (
            f"the server's TLS certificate was rejected ({error.__context__.verify_message}). No credentials were "
            "sent. Check that ssl_ca names the authority that signed it and, with ssl_verify_identity=1, that it was "
            "issued for the URL's host"
        )
    elif isinstance(error, pymysql.MySQLError | OSError):
        kind, reason = LinkRefused if is_refusal(error) else ConnectionBroken, first_line(error)
    elif isinstance(error, RuntimeError) and "cryptography" in str(error):
        reason = (
            "logging in to this server without TLS needs the cryptography package. Connect with TLS, or install it "
            f"with: {install_command('mysql')}"
        )
    else:
        reason = f"the peer does not appear to be a MySQL server; check the host and port: {error!r}"
    return kind(f"{url.name}: {HIDDEN_DETAILS if url.ambiguous else reason}")


class MysqlSession:
    """One connection to the database at `url`; not open yet."""

    def __init__(self, url: MysqlUrl) -> None:
        self._url, self.name = url, url.name
        self._connection: pymysql.Connection[Any] | None = None
        self._watched: socket.socket | None = None
        self.closed = False
        """It is of no more use."""
        self.server: Server
        self.ours = ""
        """Our settings, for `SET SESSION`; to set autocommit commits what is open."""
        self.back: list[str] = []
        """What is said behind a handler that had the session, in its transaction: our database, and our settings."""
        self.done = 0
        """How many statements of the last message were carried out."""

    # --- open, close -------------------------------------------------------------------------------------------------

    def open(self) -> None:
        """Connect. Raises `LinkRefused` where the server says no, is too old, or cannot do; `ConnectionBroken` else."""
        try:
            self._connect()
            self._begin()
        except (LinkRefused, ConnectionBroken):
            self.close()
            raise
        except Exception as error:  # noqa: BLE001 -- PyMySQL can raise anything if the peer speaks another protocol
            failure = _connect_error(error, self._url)
        else:
            return
        self.close()
        raise failure  # outside the except block, so that the driver's error is not chained

    def _connect(self) -> None:
        url = self._url
        if url.unix_socket is not None:
            self._watched = link = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
            link.settimeout(CONNECT)
            link.connect(url.unix_socket)
        else:
            self._watched = link = socket.create_connection((url.host, url.port), CONNECT)
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        context = url.tls.context_for(peek_greeting(link, ANSWER, lambda: self.closed), self.name)
        self._connection = connection = pymysql.Connection(
            host=url.host,
            port=url.port,
            user=url.user,
            password=url.password,
            database=url.database,
            ssl=context,
            ssl_disabled=context is None,
            defer_connect=True,
            charset="utf8mb4",
            conv={**_CONVERSIONS},
            client_flag=CLIENT.FOUND_ROWS | CLIENT.MULTI_STATEMENTS,
            read_timeout=ANSWER,
            write_timeout=ANSWER,
            program_name="trio-settlement",
        )
        if url.unix_socket is not None:
            mark_as_unix_socket(connection)
        connection.connect(link.dup())  # TLS takes over the socket that it is given
        if self.closed:
            raise ConnectionBroken(f"{self.name} was closed")

    def _begin(self) -> None:
        ((version, packet, number, database, zone, mode, wait, meta, idle, binlog),) = self.say(
            "SELECT VERSION(), @@max_allowed_packet, CONNECTION_ID(), DATABASE(), @@time_zone, @@sql_mode, "
            "@@innodb_lock_wait_timeout, @@lock_wait_timeout, @@wait_timeout, "
            "IF(@@log_bin, @@binlog_format, '')"
        )[0].rows
        kind = "MariaDB" if "MariaDB" in version else "MySQL"
        numbers = tuple(int(part) for part in version.removeprefix("5.5.5-").partition("-")[0].split(".")[:3])
        if numbers < _OLDEST[kind]:
            oldest = ".".join(map(str, _OLDEST[kind]))
            raise LinkRefused(
                f"{self.name}: the server is {kind} {version}, but {oldest} or later is required for SKIP LOCKED; "
                "upgrade the server"
            )
        if binlog == "STATEMENT":
            raise LinkRefused(
                f"{self.name}: binlog_format is STATEMENT, which does not allow writes at READ COMMITTED; set it to "
                "ROW or MIXED on the server"
            )
        theirs = f"time_zone = {text_of(zone)}, innodb_lock_wait_timeout = {wait}, lock_wait_timeout = {meta}, "
        theirs += f"wait_timeout = {idle}, sql_mode = {text_of(mode)}"
        self.server = Server(kind, numbers, packet, number, database, theirs)
        strict = (*_STRICT, *_ROUNDS[kind])
        modes = [each for each in mode.split(",") if each and each not in _LAX and each not in strict]
        settings = _OURS.format(mode=",".join([*modes, *strict]))
        self.ours = f"{settings}, autocommit = 1"
        self.back = [f"USE `{database.replace('`', '``')}`", f"SET SESSION {settings}"]
        self.say(f"SET SESSION {self.ours}", "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")

    def interrupt(self) -> None:
        """End the call that is under way, from another thread: the connection is of no more use."""
        self.closed = True
        how = socket.SHUT_RDWR if hasattr(self, "server") else socket.SHUT_RD  # ssl wraps none that is not connected
        if self._watched is not None:
            with contextlib.suppress(OSError):
                self._watched.shutdown(how)

    def close(self) -> None:
        """Close it; the server rolls back what was not committed, and releases its locks. May be called twice."""
        self.closed = True
        connection, self._connection = self._connection, None
        watched, self._watched = self._watched, None
        if watched is not None:
            with contextlib.suppress(OSError):
                watched.shutdown(socket.SHUT_RDWR)
            watched.close()
        if connection is not None:
            with contextlib.suppress(pymysql.MySQLError, OSError):
                connection.close()

    @property
    def socket(self) -> socket.socket:
        """What is readable when the server has ended the connection. Raises `ConnectionBroken` where there is none."""
        if self._watched is None:
            raise ConnectionBroken(f"{self.name}: there is no connection")
        return self._watched

    def was_ended(self) -> bool:
        """Has somebody ended it, while nothing was asked? A plain call, which asks nobody."""
        if self.closed or self._watched is None:
            return True
        if not hasattr(select, "poll"):  # Windows
            return bool(select.select([self._watched], [], [], 0)[0])
        asked = select.poll()  # select() takes no descriptor above 1023
        asked.register(self._watched, select.POLLIN)
        return bool(asked.poll(0))

    # --- say ---------------------------------------------------------------------------------------------------------

    def say(self, *texts: str) -> list[Answer]:
        """Carry out these by one message, each behind the other; where one fails, nothing behind it.

        `done` says how many were carried out. Raises `pymysql.MySQLError`; where the connection is of no more use it is
        `closed`, and nobody knows what the server did.
        """
        self.done = 0
        connection = self._connection
        if connection is None or self.closed:
            raise pymysql.InterfaceError(0, "the connection was closed")
        message = "; ".join(texts)
        if len(message) * 4 > self.packet and len(message.encode()) >= self.packet:
            raise pymysql.DataError(
                TOO_LARGE,
                f"a query of {len(message)} characters exceeds max_allowed_packet and was not sent; raise that "
                "server setting or send less data",
            )
        try:
            with connection.cursor() as cursor:
                cursor.execute(message)
                answers = [self._answer(cursor)]
                while cursor.nextset():
                    answers.append(self._answer(cursor))
                return answers
        except (pymysql.MySQLError, OSError, AttributeError, ValueError, AssertionError) as error:
            if not isinstance(error, pymysql.MySQLError):  # it lost its socket amid a call, or reads nonsense
                self.close()
                raise pymysql.OperationalError(2013, f"connection lost: {error}") from error
            if not connection.open:
                self.close()
            raise

    def execute(self, statement: str, parameters: Sequence[Any] | Mapping[str, Any]) -> list[tuple[Any, ...]]:
        """A statement of the user's own, as PyMySQL takes it; its rows. Raises as `say`, and `ValueError`."""
        connection = self._connection
        if connection is None or self.closed:
            raise pymysql.InterfaceError(0, "the connection was closed")
        try:
            with connection.cursor() as cursor:
                cursor.execute(statement, parameters or None)
                return list(cursor.fetchall())
        finally:
            if not connection.open:
                self.close()

    def _answer(self, cursor: Any) -> Answer:
        self.done += 1
        return Answer(cursor.fetchall(), cursor.rowcount, [column[0] for column in cursor.description or ()])

    @property
    def packet(self) -> int:
        """Bytes of one message, at most."""
        return self.server.packet if hasattr(self, "server") else 2**20
