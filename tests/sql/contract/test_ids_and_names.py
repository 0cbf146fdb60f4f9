"""Explicit and generated ids, the order of insertion, and names that the generated SQL must cope with."""

import re
import uuid
from contextlib import nullcontext
from itertools import count

import attrs
import pytest

from actors import Subscription, connected, open_runtime
from actors.admin import DeadLetters, check
from links.errors import PublishNotAccepted
from links.sql import AdvisoryLock, Table, insert, insert_many, insert_statement
from settlement import Ack, Backoff, DeadLetter, OutgoingMessage, Policy
from tests.support.sql_databases import application_connection, dialect_of, insert_committed, run_script
from tests.support.sql_variants import Backend, backends, cases, linked, receive, settle
from tests.support.waiting import PATIENCE

# ruff: noqa: S608 -- the SQL is built from test constants

pytestmark = pytest.mark.slow
JOBS = Table.standard("jobs")
EVENTS = attrs.evolve(JOBS, group="account")


@pytest.fixture
def backend(variant, request):
    """A database without tables."""
    return Backend.of(variant, 1, request)


async def ack(delivery):
    return Ack()


async def reject(delivery):
    return DeadLetter()


async def drain(queue, count):
    bodies = []
    async with linked(queue) as link:
        for _ in range(count):
            received = await receive(link)
            assert await settle(link, received) == [None]
            bodies.append(received[0].delivery.body)
    return bodies


@backends("lease")
async def test_generated_ids_pass_explicit_ones(backend):
    broker = backend.broker()
    await broker.create(JOBS)
    backend.run(
        f"INSERT INTO jobs (id, body) VALUES {', '.join(f'({number}, ?)' for number in range(1, 41))}", *[b""] * 40
    )
    async with connected(broker):
        await broker.publisher(JOBS).publish_many([b"a", b"b"])
    assert backend.run("SELECT count(*) FROM jobs") == [(42,)]


def test_an_unknown_id_type_is_refused():
    with pytest.raises(ValueError, match="id_type must be 'integer', 'text' or 'uuid', not 'int'"):
        Table.standard("jobs", id_type="int")


@backends("lease", long=())
@pytest.mark.parametrize(
    ("key", "is_unique"),
    [
        ("PRIMARY KEY (id)", True),
        ("PRIMARY KEY (part), UNIQUE (id)", True),
        ("PRIMARY KEY (id, part)", False),
        ("PRIMARY KEY (part), UNIQUE (part, id)", False),
    ],
)
def test_a_chosen_id_needs_a_unique_index_of_its_own(backend, key, is_unique):
    backend.run(f"CREATE TABLE jobs (id integer NOT NULL, part integer NOT NULL, {key})")
    rows = Table("jobs", id="id")
    with application_connection(backend) as connection:
        for write in (
            lambda: insert(connection, rows, {"part": 1}, id=1),
            lambda: insert(connection, rows, {"id": 2, "part": 2}),
            lambda: insert_many(connection, rows, [{"id": 3, "part": 3}]),
        ):
            with nullcontext() if is_unique else pytest.raises(PublishNotAccepted, match=r"'jobs'.*'id'"):
                write()
        connection.commit()
    assert len(backend.rows()) == 3 * is_unique


@backends("postgres lease", "mariadb lease", "mysql lease")
async def test_a_partitioned_table_takes_only_the_ids_that_its_definition_generates(backend):
    create = "CREATE TABLE jobs (id integer, part integer, attempt integer, PRIMARY KEY (id, part)) PARTITION BY"
    run_script(
        backend,
        backend.choose(
            postgres=f"{create} RANGE (part); CREATE TABLE every_part PARTITION OF jobs DEFAULT",
            mysql=f"{create} HASH (part) PARTITIONS 2",
        ),
    )
    rows, broker = Table("jobs", id="id", attempt="attempt", defaults={"id": count(1).__next__}), backend.broker()
    async with connected(broker):
        insert_committed(backend, rows, {"part": 1})
        await broker.publisher(rows).publish(b'{"part": 2}')
        with pytest.raises(PublishNotAccepted, match=r"'jobs'.*'id'"):
            insert_committed(backend, rows, {"part": 3}, id=1)
        with pytest.raises(PublishNotAccepted, match=r"'jobs'.*'id'"):
            await broker.publisher(rows).publish(b'{"id": 1, "part": 3}')
    for definition in (rows, Table("jobs", id="id", generated="id")):
        with pytest.raises(ValueError, match="'jobs'"):
            insert_statement(dialect_of(backend), definition, {"part": 3}, id=1)
    assert backend.run("SELECT id, part FROM jobs ORDER BY id") == [(1, 1), (2, 2)]

    await broker.create(letters := Table.standard("letters"))
    policy = Policy(max_attempts=5, dead_letter=broker.publisher(letters))
    subscription = Subscription(broker.queue(rows), reject, policy=policy)
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("jobs", dead_lettered=2, within=PATIENCE)
    assert (await DeadLetters(subscription).replay()).done == 2
    assert backend.run("SELECT id, part FROM jobs ORDER BY id") == [(1, 1), (2, 2)]


@backends("lease", long=())
async def test_a_chosen_id_that_is_in_use_never_skips_a_message(backend):
    jobs = Table.standard("jobs", unique_key=True)
    await backend.broker().create(jobs)
    insert_committed(backend, jobs, b"first", id=1)
    for unique_key in (None, "new"):
        with pytest.raises((backend.driver.IntegrityError, PublishNotAccepted)):
            insert_committed(backend, jobs, b"second", id=1, unique_key=unique_key)
    assert backend.run("SELECT body FROM jobs") == [(b"first",)]


@backends("lease")
@pytest.mark.parametrize("id_type", ["integer", "text", "uuid"])
async def test_a_key_is_delivered_in_the_order_of_insertion(backend, id_type, caplog):
    events, group = attrs.evolve(EVENTS, id_type=id_type, ordered=True), "ada \N{ROCKET}"
    queue, bodies = backend.queue(events, group), [b"%d" % number for number in range(16)]
    await queue.broker.create(events)
    async with connected(queue.broker):
        publisher = queue.broker.publisher(events, group=group)
        await queue.broker.publisher(events, group=f"{group} ").publish(b"another group")
        with application_connection(backend) as slow:
            slow.cursor().execute("SELECT 1")  # its transaction begins before the first publish
            await publisher.publish_many([OutgoingMessage(body, key="k") for body in bodies[:8]])
            for body in bodies[8:12]:
                insert(slow, events, body, group=group, key="k")
            slow.commit()
        for body in bodies[12:]:
            await publisher.publish(body, key="k")
    assert await drain(queue, 16) == bodies
    assert caplog.messages == []


@backends("lease")
async def test_an_ordered_table_with_random_ids_causes_a_warning(backend):
    events = attrs.evolve(EVENTS, ordered=True)
    run_script(backend, attrs.evolve(events, id_type="uuid").ddl(dialect_of(backend)))
    queue = backend.queue(attrs.evolve(events, defaults={"id": uuid.uuid4}), "ada")
    assert any("order of insertion" in each.text for each in await check(Subscription(queue, ack)))


@backends("lease")
@pytest.mark.parametrize("role", ["priority", "processed_at"])
async def test_the_advised_index_can_be_created(backend, role):
    await backend.broker().create(JOBS)
    time = backend.choose(postgres="timestamptz", mysql="DATETIME(6)", sqlite="REAL")
    backend.run(f"ALTER TABLE jobs ADD COLUMN added {'integer NOT NULL DEFAULT 0' if role == 'priority' else time}")
    jobs = attrs.evolve(JOBS, **{role: "added"})
    (finding,) = await check(Subscription(backend.queue(jobs), ack))
    backend.run(re.search("CREATE INDEX .*;", finding.text)[0])
    assert await check(Subscription(backend.queue(jobs), ack)) == []


async def dies_and_returns(backend, jobs, dead, queue=None):
    queue = queue or backend.queue(jobs)
    subscription = Subscription(queue, reject, policy=Policy(max_attempts=1, dead_letter=dead, on_error=Backoff()))
    assert await check(subscription) == []
    async with open_runtime(subscription) as runtime:
        await queue.broker.publisher(jobs, group=queue.group).publish(b"a")
        await runtime.wait_for(queue.name, dead_lettered=1, within=PATIENCE)
    assert (await DeadLetters(subscription).replay()).done == 1
    assert await drain(queue, 1) == [b"a"]


@cases("length", *[("postgres lease", length) for length in (59, 62, 63)], ("mariadb lease", 64), ("mysql lease", 64))
async def test_create_with_the_longest_names(backend, length):
    jobs = Table.standard("j" * length)
    for _ in range(2):
        await backend.broker().create(jobs)
    await dies_and_returns(backend, jobs, f"dead_{jobs.name}"[: 63 if backend.postgres else 64])


@backends("lease")
@pytest.mark.parametrize("key", ["varchar(40)", "integer"])
async def test_create_beside_an_existing_table_copies_its_columns(backend, key):
    time = backend.choose(postgres="timestamptz", mysql="DATETIME(6)", sqlite="REAL")
    key = backend.choose(postgres="serial", mysql="int AUTO_INCREMENT", sqlite=key) if key == "integer" else key
    backend.run(
        f"CREATE TABLE jobs (id {key} NOT NULL PRIMARY KEY, body text NOT NULL, headers text, lease {time}, "
        "tries smallint NOT NULL DEFAULT 1, tenant varchar(9) NOT NULL DEFAULT 'north' UNIQUE)"
    )
    jobs = Table("jobs", id="id", payload="body", headers="headers", attempt="tries", locked_until="lease")
    await backend.broker().create(jobs)
    await dies_and_returns(backend, jobs, "dead_jobs")


@pytest.mark.long
@backends("postgres")
@pytest.mark.costly
async def test_tables_that_are_named_like_parts_of_the_statements(backend):
    for name in ("due", "first", "held", "leased", "mine", "moved", "numbered", "taken", "tried", "walk"):
        jobs = attrs.evolve(EVENTS, name=name)
        jobs = jobs if backend.leased else attrs.evolve(jobs, locked_until=None)
        await backend.broker().create(jobs)
        await dies_and_returns(backend, jobs, "dead", backend.queue(jobs, "ada"))


@backends("advisory")
async def test_an_advisory_key_with_a_four_byte_character(backend):
    jobs = attrs.evolve(JOBS, locked_until=None)
    await backend.broker().create(jobs)
    await dies_and_returns(
        backend, jobs, "dead_jobs", backend.broker().queue(jobs, claim=AdvisoryLock("\N{ROCKET}{id}"))
    )
