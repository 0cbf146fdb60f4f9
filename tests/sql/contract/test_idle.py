"""Idle jobs share one poll, which finds the rows that no notification announces."""

import pytest
import trio

from actors import App, Job
from links.sql import SqlBroker, Table
from links.sql.consuming import look_ahead, polling
from links.sql.consuming.merged_poll import MergedPoll
from links.sql.leases.keys.ordered import OrderedClaim
from links.sql.model.statements import QueueSpec
from tests.support.sql_variants import backends, record_calls
from tests.support.waiting import until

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
        await until(lambda: {claim.store.queue.table.name for (claim,) in spared} == set(ORDERED), within=30)
        assert all(claim.result.complete for (claim,) in spared)
        await until(lambda: len({store for *_, stores in polls for store in stores}) == len(NAMES), within=30)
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


@backends("postgres lease")
async def test_many_queues_are_polled_less_often_only_while_the_worker_listens(site, monkeypatch):
    monkeypatch.setattr(polling, "_MANY_QUEUES", len(NAMES) - 1)
    monkeypatch.setattr(polling, "jitter", lambda _: 0.05)
    intervals = record_calls(monkeypatch, polling, "jitter")
    looks = []
    monkeypatch.setattr(look_ahead, "jitter", lambda *_: looks.append(len(intervals)) or 0.0)
    handled = []
    app = idle_app(site.url, handled)
    async with app.open(create=True):
        await until(lambda: intervals[-3:] == [(2.0,)] * 3, within=30)

        # Ten rounds of polls pass without a query for due times.
        await until(lambda: looks and len(intervals) > looks[-1] + 10, within=30)
        for name in NAMES:
            site.run(f"INSERT INTO {name} (body, partition_key) VALUES ('1', 'a')")
        await until(lambda: len(handled) == len(NAMES), within=30)
        app.broker.database.connections.notifier.make_room()
        await until(lambda: intervals[-3:] == [(1.0,)] * 3, within=30)
        looks.clear()
        await until(lambda: len(looks) > 3 * len(NAMES), within=30)


@pytest.mark.parametrize(
    ("interval", "queues", "skipped_notifications", "expected"),
    [
        (polling.AUTOMATIC, 50, False, 1),
        (polling.AUTOMATIC, 51, False, 2),
        (polling.AUTOMATIC, 5000, False, 2),
        (polling.AUTOMATIC, 51, True, 1),
        (1.0, 51, False, 1),
    ],
)
async def test_the_interval_of_a_listening_worker(autojump_clock, interval, queues, skipped_notifications, expected):
    schedule = polling.PollSchedule(interval)
    schedule.notified_queues = lambda: queues
    if skipped_notifications:
        schedule.look_again()
    await trio.sleep(10)
    schedule.polling()
    await schedule.until_due()
    assert trio.current_time() - 10 == pytest.approx(expected, rel=0.2)


@backends("mariadb lease", "mysql lease")
async def test_the_poll_of_an_ordered_table_reads_no_future_rows(site):
    """Its claims force another index, which is for the rows without a key."""
    table = await site.create(Table.standard("work", ordered=True))
    rows = ", ".join(f"('1', '{key}', '2037-01-01')" for key in range(500))
    site.run(f"INSERT INTO work (body, partition_key, due) VALUES {rows}")
    dialect = site.broker().database.dialect
    store = dialect.store(QueueSpec(table, None, site.backend.claim, "work", None, {}))
    runner = await dialect.connect()

    async def rows_read():
        counters = await runner.session.execute("SHOW SESSION STATUS LIKE 'Handler_read%%'")
        return sum(int(count) for _, count in counters.rows)

    try:
        await runner.run(lambda: store.queue.refresh(runner.session))
        before = await runner.run(rows_read)
        assert not await runner.run(lambda: MergedPoll().run(runner.session, [store]))
        assert await runner.run(rows_read) - before < 50
        sql = f"EXPLAIN {store.queue.statements.peek}"
        plan = await runner.run(lambda: runner.session.execute(sql, {"limit": 1}))
        assert "work_due" in plan.rows[0]
    finally:
        await runner.aclose()
