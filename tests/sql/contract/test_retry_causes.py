"""A retrying row keeps its latest failure, which changes nothing else about the message."""

import json
import uuid
from urllib.parse import urlsplit

import attrs
import pytest
import trio

from actors import App, Job, Subscription
from links.sql import SqlBroker, Table, transaction
from links.sql.model.codec import load_headers, retry_failure
from settlement import Policy, Retry, RetryAfter
from tests.support.sql_databases import dialect_of, run_script, url_of
from tests.support.sql_variants import backends, cases
from tests.support.waiting import PATIENCE

# ruff: noqa: S608 -- the names are constants

pytestmark = pytest.mark.slow

MAIL = Job("mail", int)
LATER = RetryAfter(3600)
OWN = [
    None,
    "null",
    " [ ] ",
    "{}",
    '{"a":"é\N{GRINNING FACE}\\\\$1","n": {"z": 1.10, "a": 123456789012345678901234567890}, "none": null } ',
    '{"inner": {"a": 1, "x-retry-cause": {"reason": "mine"}}}',
    '{"a": "}", "X-Retry-Cause": {"reason": "mine"}}',
    json.dumps({"long": "x} " * 20_000}),
]
COLUMN_TYPES = cases(
    "declared",
    *[("postgres lease", each) for each in ("jsonb", "json", "text")],
    *[(f"{kind} lease", each) for kind in ("mariadb", "mysql") for each in ("JSON", "LONGTEXT")],
    *[("sqlite lease", each) for each in ("TEXT", "BLOB")],
)


class Mail:
    """The table of `MAIL`, and an app for it."""

    def __init__(self, backend, declared=None):
        self.backend = backend
        self.broker = backend.broker()
        self.app = App(self.broker)
        run_script(backend, Table.standard("mail").ddl(dialect_of(backend)))
        for table in ("mail", "dead_mail") if declared else ():
            backend.run(f"ALTER TABLE {table} DROP COLUMN headers")
            backend.run(f"ALTER TABLE {table} ADD headers {declared}")

    def add(self, *columns):
        for column in columns:
            self.backend.run("INSERT INTO mail (body, headers) VALUES (?, ?)", b"1", column)

    def stored(self, table="mail"):
        column = "headers::text" if self.backend.postgres else "headers"
        return [each for (each,) in self.backend.run(f"SELECT {column} FROM {table} ORDER BY id")]

    def causes(self):
        return [each and (each.error_type, each.reason, each.attempts) for each in map(retry_failure, self.stored())]

    async def run(self, **counts):
        """Make all rows due, and run the app until its ledger has these counts."""
        self.backend.run("UPDATE mail SET due = ?", 0 if self.backend.sqlite else "2000-01-01")
        async with self.app.open() as runtime:
            await runtime.wait_for("mail", within=PATIENCE, **counts)


async def fail(delivery):
    raise ValueError("down")


@COLUMN_TYPES
async def test_only_the_waiting_row_has_the_cause_and_its_own_headers_never_change(backend, declared, caplog):
    caplog.set_level("CRITICAL", "trio_settlement")  # pytest-xdist cannot report a log with a lone surrogate
    mail = Mail(backend, declared)
    mail.add(*[each and (each.encode() if declared == "BLOB" else each) for each in OWN])
    own = [*map(load_headers, mail.stored())]
    seen = []

    @mail.app.handle(MAIL, max_attempts=3, on_error=LATER, concurrency=len(OWN))
    async def handle(delivery):
        seen.append(delivery.headers == own[int(delivery.id) - 1])
        raise ValueError(f"{delivery.id} \0\udc80 é\N{GRINNING FACE} %s '\"\\1 }}{{")

    for attempt in (1, 2):
        await mail.run(delayed=len(OWN))
        reason = "\\x00\\udc80 é\N{GRINNING FACE} %s '\"\\1 }{"
        assert mail.causes() == [("ValueError", f"{row + 1} {reason}", attempt) for row in range(len(OWN))]
        assert [str(each).count("error_type") for each in mail.stored()] == [1] * len(OWN)
        assert {*map(type, mail.stored())} == {bytes if declared == "BLOB" else str}
    await mail.run(dead_lettered=len(OWN))
    assert seen == [True] * 3 * len(OWN)
    assert not any("x-retry-cause" in load_headers(each) for each in mail.stored("dead_mail"))
    await mail.app.dead_letters(MAIL).replay()
    assert [*map(load_headers, mail.stored())] == own


@backends("lease")
async def test_each_kind_of_retry_shows_its_own_cause(backend):
    mail = Mail(backend)
    mail.add('{"x-failure-reason": "of an earlier dead letter"}')
    endings = [
        ValueError("a"),
        Retry(),
        OSError("b" * 5000),
        RetryAfter(0),
        KeyError(),
        RetryAfter(0.01, counted=False),
    ]
    seen = []

    @mail.app.handle(
        MAIL, max_attempts=9, on_error=Retry(), failures={OSError: RetryAfter(0.01), KeyError: endings[-1]}
    )
    async def handle(delivery):
        assert delivery.headers == {"x-failure-reason": b"of an earlier dead letter"}
        seen.extend(mail.causes())
        ending = endings.pop(0) if endings else None
        if isinstance(ending, Exception):
            raise ending
        return ending

    await mail.run(acked=1)
    assert seen == [
        None,
        ("ValueError", "a", 1),
        ("", "the handler requested a retry", 2),
        ("OSError", "b" * 997 + "...", 3),
        ("", "the handler requested a retry", 4),
        ("KeyError", "", 5),
        ("KeyError", "", 5),
    ]


@backends("sqlite lease")
async def test_a_time_limit_is_a_cause(backend):
    mail = Mail(backend)
    mail.add(None)

    @mail.app.handle(MAIL, within=0.01, on_error=LATER)
    async def handle(delivery):
        await trio.sleep_forever()

    await mail.run(delayed=1)
    assert "0.01" in mail.causes()[0][1]


@backends("postgres lease")
async def test_a_failed_commit_is_a_cause(backend):
    mail = Mail(backend)
    mail.add(None)
    backend.run("CREATE TABLE sent (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")

    @mail.app.handle(MAIL, on_error=LATER)
    async def handle(delivery):
        async with transaction(delivery) as connection:
            await connection.execute("INSERT INTO sent VALUES (1), (1)")

    await mail.run(delayed=1)
    assert mail.causes()[0][0] == "UniqueViolation"


@backends("lease")
async def test_rows_with_different_delays_and_causes_share_a_statement(backend):
    mail = Mail(backend)
    mail.add(None, None, None)
    backend.run("UPDATE mail SET attempt = id")

    @mail.app.handle(MAIL, size=3, wait=30)
    async def handle(batch):
        return [RetryAfter(3600 * each.attempt) for each in batch]

    await mail.run(delayed=3)
    assert [attempts for _, _, attempts in mail.causes()] == [1, 2, 3]
    due = [backend.to_seconds(each) for (each,) in backend.run("SELECT due FROM mail ORDER BY id")]
    delays = [each - due[0] for each in due]
    # MySQL reads its clock once for each statement.
    assert delays == pytest.approx([0, 3600, 7200], abs=1e-6 if backend.mysql else 60)
    if backend.postgres:
        assert len(backend.run("SELECT DISTINCT xmin::text, cmin::text FROM mail")) == 1


@COLUMN_TYPES
async def test_what_a_handler_writes_to_its_own_headers_stays(backend, declared):
    mail = Mail(backend, declared)
    written = ['{"step": "2"}', "[1]", '"text"']
    if "json" not in declared.lower():
        written.append("{broken}")
    mail.add(*['{"step": "1"}'] * len(written))

    @mail.app.handle(MAIL, on_error=LATER)
    async def handle(delivery):
        await backend.alter(f"UPDATE mail SET headers = '{written[int(delivery.id) - 1]}' WHERE id = {delivery.id}")
        raise ValueError("down")

    await mail.run(delayed=len(written))
    readable, *unreadable = mail.stored()
    assert load_headers(readable)["step"] == b"2"
    assert unreadable == written[1:]
    assert mail.causes() == [("ValueError", "down", 1)] + [None] * len(unreadable)


@cases(
    "declared",
    *[(f"{kind} lease", "varchar(250)") for kind in ("postgres", "mariadb", "mysql")],
    *[(f"{kind} lease", "TINYTEXT CHARACTER SET latin1") for kind in ("mariadb", "mysql")],
    ("postgres lease", "char(250)"),
    ("sqlite lease", "TEXT CHECK (length(headers) < 250)"),
)
async def test_a_row_without_room_is_retried_without_its_cause(backend, declared, caplog):
    mail = Mail(backend, declared)
    full = json.dumps({"a": "x" * 200})
    mail.add(full, '{"a": "é"}', full)
    before = mail.stored()
    mail.app.handle(MAIL, on_error=LATER, concurrency=3)(fail)
    await mail.run(delayed=3)
    assert mail.stored()[::2] == before[::2]
    assert load_headers(mail.stored()[1])["a"] == "é".encode()
    assert mail.causes() == [None, ("ValueError", "down", 1), None]
    assert caplog.text.count("its cause could not be stored") == 1


@cases("obstacle", ("postgres lease", "name"), ("postgres lease", "trigger"))
async def test_a_table_that_would_not_report_its_refusal(backend, obstacle):
    mail = Mail(backend, "name" if obstacle == "name" else None)
    mail.add('{"a": "b"}')
    if obstacle == "trigger":
        backend.run("CREATE FUNCTION skip() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
        backend.run("CREATE TRIGGER skip BEFORE UPDATE OF headers ON mail FOR EACH ROW EXECUTE FUNCTION skip()")
    mail.app.handle(MAIL, on_error=LATER)(fail)
    await mail.run(delayed=1)
    assert mail.stored() == ['{"a": "b"}']


@backends("postgres lease", "mariadb lease", "mysql lease")
async def test_a_user_who_may_not_update_the_headers_retries_and_dead_letters(backend, caplog):
    mail = Mail(backend)
    mail.add(None, '{"x-retry-cause": {}}')
    user = f"u{uuid.uuid4().hex[:20]}"
    url = urlsplit(url_of(backend))
    backend.run(f"CREATE USER {user} {'PASSWORD' if backend.postgres else 'IDENTIFIED BY'} 'hush'")
    try:
        backend.run(f"GRANT SELECT, DELETE, UPDATE (due, attempt, locked_until) ON mail TO {user}")
        backend.run(f"GRANT SELECT, INSERT ON dead_mail TO {user}")
        mail.app = App(SqlBroker(url._replace(netloc=f"{user}:hush@{url.hostname}:{url.port}").geturl()))
        mail.app.handle(MAIL, max_attempts=3, on_error=Retry(), concurrency=2)(fail)
        await mail.run(retried=4, dead_lettered=2)
    finally:
        if backend.postgres:
            backend.run(f"DROP OWNED BY {user}")
        backend.run(f"DROP USER {user}")
    assert caplog.text.count("grant this user UPDATE on column 'headers'") == 1
    # PostgreSQL adds the record while it copies the row, which needs no UPDATE.
    assert caplog.text.count("without its failure record") == (0 if backend.postgres else 1)


@backends("sqlite lease")
@pytest.mark.parametrize("kind", ["subscription", "job"])
@pytest.mark.parametrize("record_failure", [None, False])
async def test_every_consumer_stores_the_cause_unless_it_is_told_not_to(backend, kind, record_failure):
    mail = Mail(backend)
    mail.add(None)
    if kind == "subscription":
        policy = Policy(max_attempts=3, dead_letter="dead_mail", on_error=LATER, record_failure=record_failure)
        mail.app.add(Subscription(mail.broker.queue(Table.standard("mail")), fail, policy=policy))
    else:
        mail.app.handle(MAIL, on_error=LATER, record_failure=record_failure)(fail)
    await mail.run(delayed=1)
    if record_failure is None:
        assert mail.causes() == [("ValueError", "down", 1)]
    else:
        assert mail.stored() == [None]


@backends("lease")
async def test_a_message_that_is_a_whole_row_does_not_show_the_cause(backend):
    mail = Mail(backend)
    mail.add('{"a": "b"}')
    seen = []

    @mail.app.handle(Job("mail", dict, table=attrs.evolve(Table.standard("mail"), payload=None)), on_error=LATER)
    async def handle(delivery):
        seen.append(json.loads(delivery.body)["headers"])
        raise ValueError("down")

    await mail.run(delayed=1)
    await mail.run(delayed=1)
    assert seen[0] == seen[1]
    assert mail.causes() == [("ValueError", "down", 2)]


@pytest.mark.sqlite
@pytest.mark.parametrize(
    "column", [None, "", 7, b"\xff", "[]", '"a"', "{}", "[" * 100_000, '{"x-retry-cause": {"reason": 1}}'], ids=range(9)
)
def test_anything_else_is_no_cause(column):
    assert retry_failure(column) is None
