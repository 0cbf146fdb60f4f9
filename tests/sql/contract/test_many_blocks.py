"""A handler can open a block for each of many items, because those that have ended release their savepoints."""

from contextlib import suppress

import pytest

from actors import App, Job
from links.sql import transaction
from tests.support.own_tables import everywhere
from tests.support.waiting import PATIENCE

IMPORTS = Job("imports", int)
LOCKS = "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"


class Rejected(Exception):
    pass


@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("options", [{}, {"size": 2}], ids=["single", "batch"])
async def test_ended_blocks_hold_no_locks_and_are_still_undone_with_their_call(site, options):
    """Middleware writes around two calls of the handler, of which the first fails. So does every seventh block."""
    site.run("CREATE TABLE imported (number integer)")
    app = App(site.broker())
    undone = range(10, 40)
    calls = [undone, range(50, 80)]
    locks = [0]

    async def store(argument, numbers):
        for number in numbers:
            with suppress(Rejected):
                async with transaction(argument) as connection:
                    await site.backend.execute(connection, "INSERT INTO imported VALUES (?)", number)
                    if site.backend.postgres:
                        locks.extend(*await connection.fetch(LOCKS))
                    if number % 7 == 3:
                        raise Rejected

    async def call_twice(call_next, argument):
        await store(argument, range(10))
        with suppress(Rejected):
            await call_next(argument)
        await store(argument, range(40, 50))
        return await call_next(argument)

    @app.handle(IMPORTS, concurrency=1, middleware=[call_twice], **options)
    async def handler(argument):
        await store(argument, calls.pop(0))
        if calls:
            raise Rejected

    async with app.open(create=True) as runtime:
        await app.publish(IMPORTS, 1)
        await runtime.wait_for("imports", acked=1, within=PATIENCE)
    kept = [(number,) for number in range(80) if number % 7 != 3 and number not in undone]
    assert sorted(site.run("SELECT number FROM imported")) == kept
    assert max(locks) <= 5  # the transaction, its first block, one for each call, and the open block
