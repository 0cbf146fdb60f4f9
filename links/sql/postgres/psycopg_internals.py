"""The undocumented parts of psycopg that this library needs, checked when this module is imported.

psycopg supports only asyncio. To run its cursors on trio, `TrioConnection` replaces two members of `AsyncConnection`:
`lock`, and `wait`, which drives generators that yield a `Wait` and are sent a `Ready`. Every other use of an
undocumented name goes through this module.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final

import psycopg

from links.extras import unsupported_version

__all__ = ["Ready", "Wait", "clear_prepared", "error_of", "force_autocommit", "rows_of", "wait_timeout"]

_SUPPORTED: Final = ">=3.2.1,<=3.3.11"
"""The releases known to work. Any other release that passes the check is accepted too."""
_IN_PACKAGE: Final = (
    "waiting.Wait.RW",
    "waiting.Ready.RW",
    "errors.error_from_result",
    "adapt.Transformer.set_pgresult",
    "adapt.Transformer.load_rows",
)
_IN_CONNECTION: Final = ("lock", "wait", "_autocommit", "_prepared.clear")


def _check() -> None:
    """Raise `ImportError` if the installed psycopg lacks something that is used here."""
    pgconn = psycopg.pq.PGconn.connect_start(b"malformed")  # fails while parsing, so it opens no socket
    try:
        attrgetter(*_IN_PACKAGE)(psycopg)
        attrgetter(*_IN_CONNECTION)(psycopg.AsyncConnection(pgconn))
    except (AttributeError, TypeError) as error:
        raise unsupported_version("psycopg[binary]", psycopg.__version__, str(error), _SUPPORTED) from error
    finally:
        pgconn.finish()


_check()

from psycopg.adapt import Transformer  # noqa: E402 -- after the check
from psycopg.waiting import Ready, Wait  # noqa: E402 -- after the check


def force_autocommit(connection: Any) -> None:
    """Stop psycopg from sending BEGIN. The public `set_autocommit` refuses to while a transaction is open."""
    connection._autocommit = True  # noqa: SLF001 -- checked on import


def clear_prepared(connection: Any) -> None:
    """Empty psycopg's cache of prepared statements; it deallocates them after the next statement."""
    connection._prepared.clear()  # noqa: SLF001 -- checked on import


def wait_timeout() -> Exception:
    """Return the error that psycopg expects from `wait` on a timeout. Older releases never pass a timeout."""
    kind: type[Exception] = getattr(psycopg.errors, "_WaitTimeout", psycopg.OperationalError)
    return kind("timed out waiting for the server")


def error_of(result: Any) -> psycopg.Error:
    """Return the exception for a failed `PGresult`, with its diagnostics."""
    return psycopg.errors.error_from_result(result, encoding="utf-8")


def rows_of(connection: psycopg.AsyncConnection[Any], result: Any) -> list[tuple[Any, ...]]:
    """Convert the rows of a `PGresult` with the loaders of `connection`."""
    if not (result.ntuples and result.nfields):
        return [()] * int(result.ntuples)
    loader = Transformer(connection)
    loader.set_pgresult(result)
    return loader.load_rows(0, result.ntuples, tuple)
