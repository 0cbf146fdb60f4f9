"""Closes Django's database connections after each call of an application's function, if the program uses Django.

Django keeps a connection for each thread, and closes it only at the end of a request. Without requests, a connection
that the server has closed would fail every later job. `CONN_MAX_AGE` cannot be honored here: idle threads end, and
would leave their connections open until a full garbage collection.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from importlib import import_module
from typing import TypeVar

from actors.session.django_guard import loaded_django_db, unless_held

R = TypeVar("R")


def call_with_django(function: Callable[[], R]) -> R:
    """Call a blocking function in the current worker thread, and then close the thread's connections."""
    django_db = loaded_django_db()
    if django_db is None:
        return function()
    django_db.close_old_connections()  # Other users of trio's threads may have left one here.
    try:
        return function()
    except (django_db.OperationalError, django_db.InterfaceError):
        # A function that runs the async ORM with `asyncio.run` uses a thread that the whole process shares.
        close = import_module("asgiref.sync").sync_to_async(django_db.close_old_connections)
        import_module("asyncio").run(close())
        raise
    finally:
        for connection in django_db.connections.all():
            with suppress(django_db.Error):  # The job's outcome must not depend on this.
                connection.close()


async def await_with_django(function: Callable[[], Awaitable[R]]) -> R:
    """Await an asyncio function, with a thread and connections of its own for the ORM, as an ASGI request has.

    Cancellation: the connections are closed when the ORM's running call has ended.
    """
    django_db = loaded_django_db()
    if django_db is None:
        return await function()

    def close_connections() -> None:
        for connection in django_db.connections.all():
            # Django's TestCase runs the ORM in the test's own thread, inside a transaction that has to stay open.
            if not connection.in_atomic_block:
                with suppress(django_db.Error):
                    connection.close()

    # This variable lets the ORM run on the loop, where a task inherits the connections of whoever has opened the app.
    runs_on_loop = bool(os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"))
    if runs_on_loop:
        for inherited in django_db.connections.all(initialized_only=True):
            del django_db.connections[inherited.alias]

    asgiref = import_module("asgiref.sync")
    async with asgiref.ThreadSensitiveContext():
        try:
            return await function()
        finally:
            if runs_on_loop:
                with suppress(django_db.Error):
                    django_db.connections.close_all()
            await asgiref.sync_to_async(close_connections)()  # noqa: ASYNC102 -- asyncio cancels only once


def close_lost_connections(raised: BaseException) -> None:
    """After a function on trio has raised Django's error for a lost connection, close that connection.

    Django refuses its blocking ORM on an asyncio loop, but not on trio. All handlers then share the connections of
    trio's thread, so one that still works has to stay open. So does one in another task's transaction, whose commit
    has to fail.
    """
    django_db = loaded_django_db()
    if django_db is None or not isinstance(raised, (django_db.OperationalError, django_db.InterfaceError)):
        return
    for connection in map(unless_held, django_db.connections.all()):
        if connection is not None and connection.connection is not None and not connection.is_usable():
            with suppress(django_db.Error):
                connection.close()
