"""Ctrl-C reaches the program, and never the driver in the middle of a shared connection's job."""

import trio

from actors import Subscription, open_runtime
from links.sql.postgres.session import PostgresSession
from tests.support.sql_variants import Backend, backends
from tests.support.waiting import PATIENCE


@backends("postgres lease")
async def test_claims_and_settlements_are_protected_from_keyboard_interrupt(variant, request, monkeypatch):
    backend, protected, batch = Backend.of(variant, 1, request).create(), set(), PostgresSession.batch

    async def recording(*arguments, **options):
        protected.add(trio.lowlevel.currently_ki_protected())
        return await batch(*arguments, **options)

    async def handle(delivery):
        pass

    async with open_runtime(Subscription(backend.queue(), handle, name="q")) as runtime:
        monkeypatch.setattr(PostgresSession, "batch", recording)
        backend.add(b"a", b"b", b"c")
        await runtime.wait_for("q", acked=3, within=PATIENCE)
    assert protected == {True}
