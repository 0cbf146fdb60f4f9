"""Idle jobs share one poll, which finds the rows that no notification announces."""

import pytest

from actors import App, Job
from links.sql import SqlBroker
from links.sql.consuming.merged_poll import MergedPoll
from links.sql.leases.key_turns import OrderedClaim
from tests.support.sql_variants import backends, record_calls
from tests.support.sqlite_fixtures import until

# ruff: noqa: S608 -- the names are constants

NAMES = [f"idle_{number}" for number in range(6)]
ORDERED = NAMES[::2]


def idle_app(url, handled, **options):
    async def handle(delivery):
        handled.append(delivery.message)

    app = App(SqlBroker(url, **options))
    for name in NAMES:
        app.handle(Job(name, int, ordered=name in ORDERED))(handle)
    return app


@backends("postgres lease", "mariadb lease", "mysql lease")
@pytest.mark.parametrize("lease", ["NULL", "'2001-01-01'"], ids=["new", "expired"])
async def test_a_merged_poll_finds_exactly_the_queues_with_rows(site, monkeypatch, lease):
    polls = record_calls(monkeypatch, MergedPoll, "run")
    spared = record_calls(monkeypatch, OrderedClaim, "found_empty")
    handled = []
    async with idle_app(site.url, handled, poll_interval=0.05).open(create=True):
        await until(lambda: {claim.store.queue.table.name for (claim,) in spared} == set(ORDERED))
        assert all(claim.result.complete for (claim,) in spared)
        await until(lambda: len({store for *_, stores in polls for store in stores}) == len(NAMES))
    stores = {store.queue.table.name: store for *_, stores in polls for store in stores}

    # A running app would hide a wrong answer, because each queue also claims alone in its turn.
    poll = MergedPoll()
    for name in NAMES:
        poll.join(stores[name])
    for name in NAMES[:4]:
        site.run(f"INSERT INTO {name} (body, partition_key, locked_until) VALUES ('1', 'a', {lease})")
    runner = await site.broker().database.dialect.connect()
    try:
        ready = await runner.run(lambda: poll.run(runner.session, [stores[name] for name in NAMES[1:]]))
    finally:
        await runner.aclose()
    assert ready == {stores[name] for name in NAMES[1:4]}
