"""Depth and replay for each way in which a table keeps dead letters."""

import re
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from urllib.parse import urlsplit

import attrs
import pytest
import trio

from actors import Subscription, open_runtime
from actors.admin import DeadLetters, Filter, check, depth
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table
from settlement import DeadLetter, Retry
from tests.support.dead_letter_app import subscribe, table
from tests.support.sql_databases import dialect_of, insert_committed, run_script, uncommitted, url_of
from tests.support.sql_variants import Backend, backends, cases, linked, receive
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow
LONG = ("mysql", "mariadb", "postgres", "advisory")


async def reject(delivery):
    return Retry() if delivery.attempt < 2 else DeadLetter("no")


@backends(long=LONG)
@pytest.mark.parametrize("layout", ["table", "group", "dead_at", "publisher", "row mode", "row mode publisher"])
async def test_replay_resets_the_row(variant, layout, request):
    backend = Backend.of(variant, 1, request)
    roles = {"group": {"group": "grp"}, "dead_at": {"dead_at": "dead_jobs"}}.get(layout, {})
    jobs = table("jobs", **roles, **({} if backend.leased else {"locked_until": None}))
    other, dialect = table("other", payload="body"), dialect_of(backend)
    run_script(backend, jobs.ddl(dialect).replace("DEFAULT 1", "DEFAULT 0") + other.ddl(dialect))
    queue = backend.queue(attrs.evolve(jobs, payload=None) if "row" in layout else jobs, jobs.group and "mail")
    subscription = subscribe(queue, queue.broker.publisher(other) if "publisher" in layout else "dead_jobs", reject)
    async with open_runtime(subscription) as runtime:
        for body in (b"lamp", b"sofa"):
            await queue.broker.publisher(jobs, group=queue.group).publish(body, {"shop": b"\xff"})
        await until(lambda: runtime.ledger(queue.name).dead_lettered == 2)
    letters = DeadLetters(subscription)
    assert (await letters.count(), (await depth(queue)).ready) == (2, 0)
    report = await letters.replay(Filter(contains=b"lamp", reason="no"))
    assert (report.done, report.errors) == (1, [])
    assert (await letters.delete(Filter())).done == 1
    assert backend.run("SELECT id, attempt FROM jobs") == [(3 if "publisher" in layout else 1, 0)]
    async with linked(queue) as link:
        (received,) = await receive(link)
    assert (received.delivery.attempt, dict(received.delivery.headers)) == (1, {"shop": b"\xff"})


@backends("lease")
@pytest.mark.parametrize("role", ["dead_at", "processed_at"])
async def test_a_row_that_is_replayed_from_another_broker_loses_its_mark(variant, role, request):
    backend, memory = Backend.of(variant, 1, request), MemoryBroker()
    jobs = table("jobs", **{role: "marked"})
    run_script(backend, jobs.ddl(dialect_of(backend)))
    memory.fill("dead", [b'{"payload": "lamp", "attempt": 5, "marked": "2026-01-01 00:00:00"}'])
    queue = backend.queue(attrs.evolve(jobs, payload=None))
    report = await DeadLetters(subscribe(queue, memory.publisher("dead"))).replay()
    assert (report.done, report.errors) == (1, [])
    assert backend.run("SELECT attempt, marked FROM jobs") == [(1, None)]


@backends("lease")
async def test_rows_are_copied_whole_and_a_taken_id_is_replaced(backend):
    for name in ("jobs", "dead"):
        backend.run(f"ALTER TABLE {name} ADD COLUMN tenant integer")
    backend.run("ALTER TABLE dead ADD COLUMN note text")
    backend.add(b"live")
    headers = '{"x-failure-reason" : "\\"}", "price": 0.12345678901234567890123}'
    backend.run("INSERT INTO dead (id, payload, headers, tenant) VALUES (1, ?, ?, 7), (9, NULL, '5', 8)", b"a", headers)
    assert (await DeadLetters(subscribe(backend.queue(), "dead")).replay()).done == 2
    kept = 3 if backend.postgres else 9  # PostgreSQL's sequence would generate 9 later
    assert backend.run("SELECT id, tenant FROM jobs ORDER BY id") == [(1, None), (2, 7), (kept, 8)]
    ((text,),) = backend.run("SELECT CAST(headers AS char(99)) FROM jobs WHERE id = 2")
    assert text.startswith('{"price": 0.1234' + ("" if "mysql" in backend.name else "5678901234567890123}"))


@cases(
    "event, effect, name",
    ("lease", "BEFORE DELETE", "raise", "dead"),
    ("sqlite lease", "BEFORE DELETE", "ignore", "dead"),
    ("postgres lease", "BEFORE INSERT", "ignore", "jobs"),
)
@pytest.mark.every_case
async def test_a_refused_row_is_rolled_back_and_the_others_move(backend, event, effect, name):
    backend.run("INSERT INTO dead (payload) VALUES (?), (?), (?)", b"a", b"bad", b"c")
    backend.create_trigger(event, effect, name)
    report = await DeadLetters(subscribe(backend.queue(), "dead")).replay()
    assert (report.done, report.failed) == (2, 1)
    assert (backend.payloads(), backend.payloads("dead")) == ([b"a", b"c"], [b"bad"])


@backends("sqlite lease", "postgres lease")
async def test_a_row_that_changed_after_it_was_selected_is_not_deleted(backend):
    backend.run("INSERT INTO dead (payload) VALUES (?)", b"a")
    racing = Filter(where=lambda _: not backend.run("UPDATE dead SET payload = ?", b"b"))
    assert (await DeadLetters(subscribe(backend.queue(), "dead")).delete(racing)).failed == 1
    assert backend.payloads("dead") == [b"b"]


@cases(
    "kind, times",
    ("lease", "bigint", "milliseconds"),
    ("postgres lease", "timestamptz", None),
    ("postgres lease", "timestamp(0)", "Asia/Tokyo"),
    ("mariadb lease", "datetime(6)", "+09:00"),
    ("sqlite lease", "datetime", "Asia/Tokyo"),
    *[("sqlite lease", kind, None) for kind in ("real", "integer", "text")],
)
async def test_depth_and_age(backend, kind, times):
    for name in ("jobs", "dead"):
        backend.run(f"ALTER TABLE {name} ADD COLUMN due {kind}")
    if backend.mysql:
        backend.run("CREATE INDEX by_due ON jobs (due, id)")
    queue = backend.queue(backend.table(retry_after="due", times=times and {"due": times}))
    async with linked(queue) as link:
        assert attrs.astuple(await depth(queue)) == (0, 0, 0, None)
        for hours in (-9, -2, -1, 1):
            await queue.broker.publisher("jobs").publish(b"a", due=datetime.now(UTC) + timedelta(hours=hours))
        await receive(link)
        backend.run("INSERT INTO dead (id, payload, due) SELECT 50, payload, due FROM jobs WHERE id = 4")
        await DeadLetters(subscribe(queue, "dead")).replay()
        assert attrs.astuple(await depth(queue)) == (3, 1, 1, pytest.approx(7200, abs=600))


async def dead_letter_all(subscription, count):
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for(subscription.name, dead_lettered=count, within=PATIENCE)


async def refuse(delivery):
    return DeadLetter("no")


COLUMNS = {
    "postgres": {
        "bytea": [r"'\x5c5c61'", r"'\x6100'", r"'\xff'"],
        "jsonb": ["""'"4711"'""", "'true'", """'{"base64": "YQ=="}'"""],
        "text[]": [r"""ARRAY['a"\', NULL, 'NULL']""", "'{}'", "NULL"],
        "numeric": ["0.12345678901234567890123", "'NaN'", "1"],
        "timestamptz": ["now()", "'infinity'", "NULL"],
        "float8": ["0.1", "'Infinity'", "1e300"],
    },
    "mysql": {"blob": ["X'5c5c61'", "X'6100'", "X'ff'"], "json": ["""'"4711"'""", "'true'", "'[1]'"]},
    "sqlite": {"blob": ["X'61'", "X'6100'", "X'ff'"], "text": ["'1'", "''", "NULL"], "real": ["0.1", "1", "1e300"]},
}


@pytest.mark.costly
@backends("lease")
@pytest.mark.parametrize("destination", ["broker", "table", "row-mode table"])
@pytest.mark.parametrize("keeps_rows", [False, True])
async def test_a_row_returns_with_its_values_and_types(variant, destination, keeps_rows, request):
    backend = Backend.of(variant, 1, request)
    columns = backend.choose(**COLUMNS)
    jobs = Table("jobs", id="id", attempt="attempt", locked_until="lease", processed_at="done" if keeps_rows else None)
    run_script(backend, jobs.ddl(dialect_of(backend)) + table("other").ddl(dialect_of(backend)))
    names = ", ".join(f"c{index}" for index in range(len(columns)))
    for index, kind in enumerate(columns):
        for name in ("jobs", "dead_jobs"):
            backend.run(f"ALTER TABLE {name} ADD COLUMN c{index} {kind}")
    for values in zip(*columns.values(), strict=True):
        run_script(backend, f"INSERT INTO jobs ({names}) VALUES ({', '.join(values)})")  # noqa: S608 -- constants
    select = f"SELECT id, {f'({names})::text' if backend.postgres else names}, attempt FROM jobs"  # noqa: S608 -- constants
    before, queue = backend.run(f"{select} ORDER BY id"), backend.queue(jobs)
    to = {"table": table("other"), "row-mode table": jobs.renamed("dead_jobs")}.get(destination)
    subscription = subscribe(
        queue, queue.broker.publisher(to) if to else MemoryBroker().publisher("dead"), refuse, record=False
    )
    await dead_letter_all(subscription, 3)
    report = await DeadLetters(subscription).replay()
    assert (report.done, report.errors) == (3, [])
    assert backend.run(f"{select} {'WHERE done IS NULL' * keeps_rows} ORDER BY id") == before


@backends("lease")
@pytest.mark.parametrize("cause", ["rounded", "another row"])
async def test_a_row_that_would_change_is_not_replayed(variant, cause, request):
    backend, memory = Backend.of(variant, 1, request), MemoryBroker()
    jobs = Table("jobs", id="id", attempt="attempt", locked_until="lease", processed_at="done")
    run_script(backend, jobs.ddl(dialect_of(backend)) + "ALTER TABLE jobs ADD COLUMN size integer;")
    backend.run("INSERT INTO jobs (id, size) VALUES (1, 5)")
    memory.fill("dead", [b'{"id": 2, "size": "007"}' if cause == "rounded" else b'{"id": 1, "size": 6}'])
    letters = DeadLetters(subscribe(backend.queue(jobs), memory.publisher("dead")))
    assert "other values in size" in (await letters.replay()).errors[0]
    assert (await letters.count(), backend.run("SELECT id, size FROM jobs")) == (1, [(1, 5)])


@backends("postgres lease", "mariadb lease")
async def test_two_rows_with_one_id_and_different_times_are_not_merged(variant, request):
    backend, memory = Backend.of(variant, 1, request), MemoryBroker()
    jobs, kind = (
        Table("jobs", id="id", attempt="attempt", locked_until="lease"),
        "timestamp" if backend.postgres else "datetime",
    )
    run_script(backend, f"{jobs.ddl(dialect_of(backend))} ALTER TABLE jobs ADD COLUMN remind {kind};")
    memory.fill("dead", [b'{"id": 1, "remind": "%d-01-01T00:00:00"}' % year for year in (2020, 2021, 2020)])
    report = await DeadLetters(subscribe(backend.queue(jobs), memory.publisher("dead"))).replay()
    assert (report.done, report.failed) == (2, 1)
    assert "other values in remind" in report.errors[0]


@backends("lease")
async def test_a_text_body_returns_from_a_binary_column(variant, request):
    backend, jobs = Backend.of(variant, 1, request), table("jobs")
    script = jobs.ddl_statements(dialect_of(backend))
    run_script(backend, re.sub("bytea|LONGBLOB|BLOB", "text", "".join(script[:-1])) + script[-1])
    backend.run("INSERT INTO jobs (payload) VALUES ('{\"order\": 17}')")
    queue = backend.queue(jobs)
    subscription = subscribe(queue, queue.broker.publisher(jobs.renamed("dead_jobs")), refuse)
    await dead_letter_all(subscription, 1)
    assert (await DeadLetters(subscription).replay()).done == 1
    assert backend.run("SELECT payload, headers FROM jobs")[0][0] == '{"order": 17}'


@backends("postgres lease", "mariadb lease", "mysql lease")
async def test_a_replay_does_not_wait_for_other_rows(variant, request):
    backend, jobs = Backend.of(variant, 1, request), table("jobs", dead_at="died")
    run_script(backend, jobs.ddl(dialect_of(backend)))
    backend.run(f"INSERT INTO jobs (payload, died) VALUES {', '.join(['(?, now())'] * 40)}", *[b"a"] * 40)  # noqa: S608 -- constants
    with uncommitted(backend, "INSERT INTO jobs (payload) VALUES ('b')"):
        assert (await DeadLetters(subscribe(backend.queue(jobs), "died")).replay()).done == 40


@cases("times", ("lease", None), ("sqlite lease", "milliseconds"))
async def test_dead_at_serves_as_the_time_of_the_failure(variant, times, request):
    backend, jobs = Backend.of(variant, 1, request), table("jobs", dead_at="died", times=times and {"died": times})
    run_script(backend, jobs.ddl(dialect_of(backend)))
    backend.run("INSERT INTO jobs (payload) VALUES (?)", b"a")
    subscription, hour = subscribe(backend.queue(jobs), "died", refuse, record=False), timedelta(hours=1)
    await dead_letter_all(subscription, 1)
    letters, now = DeadLetters(subscription), datetime.now(UTC)
    assert len(await letters.list(Filter(since=now - hour, before=now + hour))) == 1
    assert await letters.list(Filter(before=now - hour)) == []


@backends("lease")
@pytest.mark.parametrize("sign", ["none", "subscription", "rows", "recorded"])
async def test_a_shared_group_without_records_causes_a_warning(variant, sign, request):
    backend, jobs = Backend.of(variant, 1, request), table("jobs", group="grp")
    run_script(backend, jobs.ddl(dialect_of(backend)))
    backend.run("INSERT INTO jobs (grp, payload) VALUES ('mail', ?)", b"a")
    queue = backend.queue(jobs, "mail")
    subscription = subscribe(queue, "dead", refuse, record=sign == "recorded")
    await dead_letter_all(subscription, 1)
    if sign == "rows":
        backend.run("INSERT INTO jobs (grp, payload) VALUES ('payments', ?)", b"a")
    elif sign != "none":
        subscribe(queue.broker.queue(jobs, group="payments"), "dead")
    warnings = await DeadLetters(subscription).warnings()
    assert ["'payments'" in each for each in warnings] == [True] * (sign in ("subscription", "rows"))


@backends("postgres lease")
@pytest.mark.parametrize("by", ["name", "publisher", "publisher in another schema"])
async def test_tables_of_the_same_name_in_two_schemas_keep_their_dead_letters_apart(variant, by, request):
    backend, jobs, subscriptions = Backend.of(variant, 1, request), Table.standard("jobs"), []
    failed, public = jobs.renamed("public.failed"), backend.broker()
    await public.create(failed)
    for tenant in ("north", "south"):
        backend.run(f"CREATE SCHEMA {tenant}")
        broker = SqlBroker(f"{url_of(backend)}?schema={tenant}")
        await broker.create(jobs)
        backend.run(f"INSERT INTO {tenant}.jobs (body) VALUES (?)", tenant.encode())  # noqa: S608 -- constants
        to = {"name": failed.name, "publisher": broker.publisher(failed)}.get(
            by, public.publisher(jobs.renamed("failed"))
        )
        subscriptions.append(subscribe(broker.queue(jobs), to, refuse))
        await dead_letter_all(subscriptions[-1], 1)
    report = await DeadLetters(subscriptions[1]).replay()
    assert (report.done, report.foreign) == (1, 1)
    assert backend.run("SELECT body FROM south.jobs UNION ALL SELECT body FROM failed") == [(b"south",), (b"north",)]


@contextmanager
def other_role(backend):
    """Yield the name and URL of a PostgreSQL role without privileges."""
    role, at = f"worker_{uuid.uuid4().hex}", urlsplit(url_of(backend))
    backend.run(f"CREATE ROLE {role} LOGIN PASSWORD 'secret'")
    try:
        yield role, at._replace(netloc=f"{role}:secret@{at.hostname}:{at.port}").geturl()
    finally:
        run_script(backend, f"DROP OWNED BY {role}; DROP ROLE {role}")


@backends("postgres lease")
async def test_row_security_that_hides_a_table_is_reported(backend):
    with other_role(backend) as (role, url):
        backend.run(f"GRANT ALL ON jobs, dead TO {role}")
        for name in ("jobs", "dead"):
            backend.run(f"ALTER TABLE {name} ENABLE ROW LEVEL SECURITY")

        def subscription():
            return Subscription(SqlBroker(url).queue(backend.table()), refuse)

        for policy, missing in (
            ("SELECT", "SELECT or UPDATE or DELETE"),
            ("UPDATE", "UPDATE or DELETE"),
            ("ALL", "DELETE"),
        ):
            (finding,) = await check(subscription())
            assert f"no policy allows this user to {missing} rows" in finding.text
            backend.run(f"CREATE POLICY for_{policy} ON jobs FOR {policy} TO {role} USING (true)")
        assert await check(subscription()) == []
        report = await DeadLetters(subscribe(subscription().source, "dead")).replay()
        assert "row-level security" in report.incomplete


@backends("lease")
async def test_a_pass_that_leaves_out_leased_rows_is_incomplete(backend):
    backend.run("INSERT INTO dead (payload) VALUES (?), (?)", b"a", b"b")
    backend.run("CREATE INDEX in_order ON dead (retry_after, id)")
    async with linked(backend.queue(backend.table("dead"))) as link:
        await receive(link)
        report = await DeadLetters(subscribe(backend.queue(), "dead")).replay()
    assert (report.done, report.incomplete[:17]) == (1, "1 rows are leased")


@backends("lease")
async def test_text_ids_are_read_in_the_order_of_their_due_times(variant, request, monkeypatch):
    monkeypatch.setattr("links.sql.admin.browser._SORTED", 5)
    monkeypatch.setattr("links.sql.admin.browser._PAGE", 2)
    backend, jobs = Backend.of(variant, 1, request), Table.standard("jobs", id_type="text")
    queue, start = backend.queue(jobs), datetime.now(UTC) - timedelta(days=1)
    await queue.broker.create(jobs)
    async with queue.broker.connect():
        for number in range(12):  # in threes that are due together
            due, name = start + timedelta(microseconds=number // 3), f"{9 - number // 3}{number % 3}"
            insert_committed(backend, jobs.renamed("dead_jobs"), b"%d" % number, id=name, due=due)
    letters = DeadLetters(subscribe(queue, "dead_jobs"))
    assert [int(each.body) for each in await letters.list()] == [*range(12)]
    assert (await letters.replay()).done == 12
    assert [int(body) for (body,) in backend.run("SELECT body FROM jobs ORDER BY due, id")] == [*range(12)]


@backends("postgres lease", "sqlite lease")
async def test_check_asks_only_for_the_privilege_to_insert_into_a_dead_letter_publisher(backend):
    async def errors(broker, name="dead"):
        subscription = subscribe(MemoryBroker().queue("jobs"), broker.publisher(backend.table(name)))
        return [each.text for each in await check(subscription) if each.level == "error"]

    assert await errors(backend.broker()) == []
    assert "there is no table 'absent'" in (await errors(backend.broker(), "absent"))[0]
    if backend.postgres:
        with other_role(backend) as (role, url):
            backend.run(f"GRANT SELECT ON dead TO {role}")
            assert "permission denied" in (await errors(SqlBroker(url)))[0]
            run_script(backend, f"REVOKE SELECT ON dead FROM {role}; GRANT INSERT ON dead TO {role}")  # noqa: S608 -- a generated name
            assert await errors(SqlBroker(url)) == []


def with_integer_dead_ids(backend, jobs):
    """Create a queue with text ids, and a dead-letter table with integer ones."""
    run_script(backend, attrs.evolve(jobs, name="dead_jobs", id_type="integer").ddl(dialect_of(backend)))
    run_script(backend, jobs.ddl(dialect_of(backend)))
    return subscribe(backend.queue(jobs), "dead_jobs", refuse, record=False, concurrency=4)


@backends("sqlite lease", "mariadb lease", "mysql lease")
async def test_a_text_id_returns_from_an_integer_column(variant, request):
    backend, ids = Backend.of(variant, 1, request), ["007", "1.50", "1e1", "7", "8"]
    subscription = with_integer_dead_ids(backend, Table.standard("jobs", id_type="text"))
    for each in ids:
        backend.run("INSERT INTO jobs (id, body) VALUES (?, ?)", each, each.encode())
    assert any("cannot hold an id such as '007'" in each.text for each in await check(subscription))
    await dead_letter_all(subscription, len(ids))
    assert (await DeadLetters(subscription).replay()).done == len(ids)
    assert sorted(backend.run("SELECT id, body, headers FROM jobs")) == [(each, each.encode(), None) for each in ids]


@backends("sqlite lease", "mariadb lease", "mysql lease")
async def test_a_text_id_that_no_header_can_keep_stays_in_the_queue(variant, request):
    backend = Backend.of(variant, 1, request)
    subscription = with_integer_dead_ids(backend, attrs.evolve(Table.standard("jobs", id_type="text"), headers=None))
    backend.run("INSERT INTO jobs (id, body) VALUES ('007', 'a'), ('8', 'b')")
    assert any("such a row stays in the queue" in each.text for each in await check(subscription))
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("jobs", dead_lettered=1, within=PATIENCE)
        await until(lambda: "would change the id '007'" in str(runtime.statistics()["jobs"].degraded))
    assert (backend.run("SELECT id FROM jobs"), backend.run("SELECT id FROM dead_jobs")) == ([("007",)], [(8,)])


@backends("lease")
async def test_a_filter_finds_a_uuid_in_either_case(variant, request):
    backend, jobs, wanted = Backend.of(variant, 1, request), Table.standard("jobs", id_type="uuid"), uuid.UUID(int=0xAB)
    subscription = subscribe(backend.queue(jobs), "dead_jobs", refuse)
    await subscription.source.broker.create(jobs)
    backend.run("INSERT INTO jobs (id, body) VALUES (?, 'a'), (?, 'b')", str(wanted), str(uuid.UUID(int=1)))
    await dead_letter_all(subscription, 2)
    for spelling in (str(wanted), str(wanted).upper()):
        assert [each.body for each in await DeadLetters(subscription).list(Filter(ids=[spelling]))] == [b"a"]


@backends("lease")
@pytest.mark.parametrize("in_place", [False, True])
async def test_null_headers_are_null_after_a_replay(variant, in_place, request):
    backend = Backend.of(variant, 1, request)
    jobs = attrs.evolve(Table.standard("jobs"), dead_at="died" if in_place else None)
    subscription = subscribe(backend.queue(jobs), "died" if in_place else "dead_jobs", refuse)
    await subscription.source.broker.create(jobs)
    backend.run("INSERT INTO jobs (body) VALUES (?)", b"a")
    await dead_letter_all(subscription, 1)
    assert (await DeadLetters(subscription).replay()).done == 1
    assert backend.run("SELECT headers FROM jobs") == [(None,)]


@backends("lease")
@pytest.mark.parametrize("in_place", [False, True])
async def test_a_replay_leaves_out_the_rows_that_another_has_moved(variant, in_place, request):
    backend = Backend.of(variant, 1, request)
    jobs = attrs.evolve(Table.standard("jobs"), dead_at="died" if in_place else None)
    first, second = (subscribe(backend.queue(jobs), "died" if in_place else "dead_jobs", refuse) for _ in range(2))
    await first.source.broker.create(jobs)
    backend.run("INSERT INTO jobs (body, partition_key) VALUES ('a', 'k'), ('b', 'k'), ('c', 'k')")
    await dead_letter_all(first, 3)

    def overtaken(message):
        """The other replay runs after this one has read its page."""
        if message.body == b"a":
            with ThreadPoolExecutor() as pool:
                assert pool.submit(trio.run, partial(DeadLetters(second).replay, limit=2)).result().done == 2
        return True

    report = await DeadLetters(first).replay(Filter(where=overtaken))
    assert (report.matched, report.done, report.failed, report.errors) == (1, 1, 0, [])
    assert (await depth(first.source)).ready == 3


@backends("lease")
async def test_a_dry_run_predicts_the_ids_that_are_in_use(variant, request):
    backend, jobs = Backend.of(variant, 1, request), Table.standard("jobs", id_type="text")
    subscription = subscribe(backend.queue(jobs), "dead_jobs", refuse)
    await subscription.source.broker.create(jobs)
    insert = "INSERT INTO jobs (id, body, partition_key) VALUES (?, 'x', ?)"
    for row in (("twice", None), ("twice", None), ("queued", "k"), ("then", "k"), ("unique", None)):
        backend.run(insert, *row)
        await dead_letter_all(subscription, 1)
    backend.run(insert, "queued", None)
    letters = DeadLetters(subscription)
    predicted = await letters.replay(dry_run=True)
    assert (predicted.matched, predicted.done, predicted.failed, await letters.count()) == (5, 0, 3, 5)
    assert await letters.replay() == attrs.evolve(predicted, done=2)


@backends("sqlite lease")
async def test_a_dry_run_finds_no_id_in_use_where_dead_letters_stay_in_place(variant, request):
    backend, jobs = Backend.of(variant, 1, request), table("jobs", dead_at="died")
    subscription = subscribe(backend.queue(jobs), "died", refuse)
    await subscription.source.broker.create(jobs)
    backend.run("INSERT INTO jobs (payload) VALUES ('x')")
    await dead_letter_all(subscription, 1)
    letters = DeadLetters(subscription)
    predicted = await letters.replay(dry_run=True)
    assert (predicted.matched, predicted.done, predicted.failed, await letters.count()) == (1, 0, 0, 1)


@backends()
async def test_check_and_a_runtime_do_not_take_each_other_for_a_second_consumer(variant, request):
    backend, handled = Backend.of(variant, 1, request).create(), []

    async def handle(delivery):
        handled.append(delivery.attempt)

    async def errors(*subscriptions):
        return [each.text for each in await check(*subscriptions) if each.level == "error"]

    subscription = Subscription(backend.queue(), handle, name="q")
    async with open_runtime(subscription) as runtime:
        assert await errors(subscription) == []
        await subscription.source.broker.publisher(backend.table()).publish(b"x")
        await runtime.wait_for("q", acked=1, within=PATIENCE)
    (twice,) = await errors(subscription, Subscription(subscription.source, handle, name="again"))
    assert ("already consumed" in twice, handled) == (True, [1])
