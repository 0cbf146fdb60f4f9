"""A server with read_only=ON is read-only, even for an account that it exempts, such as that of the tests."""

from collections import Counter
from contextlib import suppress
from functools import partial
from urllib.parse import urlsplit

import pymysql
import pytest
import trio

from actors import App, Job
from links.errors import LinkBroken, LinkError, LinkRefused, PublishNotAccepted
from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, Table, transaction
from links.sql.mysql.read_only import is_exempt
from links.sql.mysql.session import MysqlSession
from tests.support.faulty_network import faulty_network
from tests.support.mysql_fixtures import a_database, own_server, run
from tests.support.sql_variants import record_calls
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

ORDERS = Job("orders", int, unique_key=True)


@pytest.fixture(scope="module", params=["mariadb", pytest.param("mysql", marks=pytest.mark.long)])
def server(request):
    with own_server(request.param) as server:
        yield server


@pytest.fixture
def url(server):
    with a_database(server.url) as url:
        yield url
    run(server.url, "SET GLOBAL read_only = OFF")


def demote(url):
    run(url, "SET GLOBAL read_only = ON")


def orders(url):
    return sorted(int(body) for (body,) in run(url, "SELECT body FROM orders"))


def publisher(url):
    app = App(SqlBroker(url))
    app.add(ORDERS)
    return app


async def test_a_demoted_server_gets_no_write_and_no_new_worker(url):
    broker = SqlBroker(url)
    app = App(broker)
    app.handle(ORDERS)(lambda _: None)
    keyed = broker.publisher(Table.standard("orders", unique_key=True))

    async def demoted_before_commit():
        async with broker.transaction() as connection:
            await connection.execute("DELETE FROM orders")
            demote(url)

    async def refused(write, error=PublishNotAccepted):
        with pytest.raises(error, match="read-only"):
            await write()

    async with app.open(create=True, consume=False):
        await app.publish(ORDERS, 1, unique_key="waiting")
        await refused(demoted_before_commit, LinkError)
        await refused(partial(app.publish_many, ORDERS, [2, 3]))
        await refused(partial(keyed.replace, "waiting", b"4"))
        await refused(partial(keyed.cancel, "waiting"), LinkError)
        async with trio.open_nursery() as nursery:  # these share statements
            for number in range(5, 9):
                nursery.start_soon(refused, partial(app.publish, ORDERS, number))
                nursery.start_soon(refused, partial(app.publish, ORDERS, number, unique_key=str(number)))
    with pytest.raises(LinkRefused, match=r"is read-only.*connect to the primary"):
        async with app.open():
            pass
    with pytest.raises(LinkError, match="read-only"):
        await broker.create(Table.standard("other"))
    assert orders(url) == [1]


@pytest.mark.parametrize("numbers", [[1], [1, 2]], ids=["statement", "transaction"])
async def test_a_commit_that_the_demotion_overtakes_is_not_confirmed(url, monkeypatch, numbers):
    send = MysqlSession.send
    commit = "INSERT" if len(numbers) == 1 else "COMMIT"

    def send_one_by_one(session, statements):
        results = []
        for statement in statements:
            if statement.startswith(commit):
                demote(url)
            results += send(session, [statement])
        return results

    app = publisher(url)
    async with app.open(create=True, consume=False):
        await app.publish(ORDERS, 0)
        monkeypatch.setattr(MysqlSession, "send", send_one_by_one)
        with pytest.raises(LinkBroken, match="became read-only during a commit"):
            await app.publish_many(ORDERS, numbers)


@pytest.mark.costly
@pytest.mark.parametrize("claim", [Lease(30), RowLock(), AdvisoryLock("order-{id}")], ids=["lease", "row", "advisory"])
async def test_a_running_worker_commits_nothing_until_the_server_is_writable(url, claim, caplog):
    """Message 0 writes nothing, message 1 writes before the demotion, and message 2 after it."""
    broker = SqlBroker(url, poll_interval=0.05)
    lease_column = "locked_until" if isinstance(claim, Lease) else None
    table = Table("orders", id="id", payload="body", attempt="attempt", retry_after="due", locked_until=lease_column)
    job = Job("orders", int, source=broker.queue(table, claim=claim))
    app = App(broker)
    demoted = trio.Event()
    started = set()
    run(url, "CREATE TABLE shipped (number INT)")

    async def write(delivery):
        async with transaction(delivery) as connection:
            await connection.execute("INSERT INTO shipped VALUES (%s)", [delivery.message])

    @app.handle(job, concurrency=4)
    async def ship(delivery):
        if delivery.message == 1:
            await write(delivery)
        started.add(delivery.message)
        await demoted.wait()
        if delivery.message == 2:
            await write(delivery)

    async with app.open(create=True) as runtime:
        await app.publish_many(job, range(3))
        await until(lambda: len(started) == 3)
        demote(url)
        demoted.set()
        await until(lambda: all(f"delivery {row_id} " in caplog.text for row_id in (1, 2, 3)))
        await until(lambda: "read-only" in caplog.text)
        assert runtime.ledger("orders").acked == 0
        assert orders(url) == [0, 1, 2]
        assert run(url, "SELECT * FROM shipped") == []
        run(url, "SET GLOBAL read_only = OFF")
        await runtime.wait_for("orders", acked=3, within=PATIENCE)
    assert sorted(run(url, "SELECT * FROM shipped")) == [(1,), (2,)]


@pytest.mark.costly
@pytest.mark.parametrize("grantee", ["worker", "outer_role", "inner_role", "inactive_role"])
async def test_exactly_the_accounts_that_the_server_exempts_pay_for_checks(server, url, monkeypatch, grantee):
    mariadb = server.kind == "mariadb"
    specific = ["READ_ONLY ADMIN", "CONNECTION ADMIN"] if mariadb else ["CONNECTION_ADMIN", "SYSTEM_VARIABLES_ADMIN"]
    workers_url = url.replace("tests:", "worker:")
    async with publisher(url).open(create=True, consume=False):
        demote(url)
    for privilege in ["PROCESS", "ALL", "RELOAD, SUPER", *specific]:
        for statement in (
            "DROP USER IF EXISTS worker",
            "DROP ROLE IF EXISTS outer_role, inner_role, inactive_role",
            "CREATE USER worker IDENTIFIED BY 'secret'",
            "CREATE ROLE outer_role, inner_role, inactive_role",
            "GRANT ALL ON * TO worker",
            "GRANT inner_role TO outer_role",
            "GRANT outer_role TO worker",
            "GRANT inactive_role TO worker",
            f"SET DEFAULT ROLE outer_role {'FOR' if mariadb else 'TO'} worker",
            f"GRANT {privilege} ON *.* TO {grantee}",
        ):
            run(url, statement)
        app = publisher(workers_url)
        async with app.open(consume=False):
            with monkeypatch.context() as patches:
                trips = record_calls(patches, MysqlSession, "send")
                with pytest.raises(PublishNotAccepted, match="read-only"):
                    await app.publish(ORDERS, 1)
        checked = any("INSERT" in str(trip) and "@@read_only" in str(trip) for trip in trips)
        exempt = False
        with suppress(pymysql.OperationalError):
            run(workers_url, "DELETE FROM orders")
            exempt = True
        assert checked == exempt, privilege


def test_super_exempts_on_an_older_mariadb():
    assert is_exempt(["GRANT SUPER ON *.* TO `worker`@`%`"], "MariaDB", (10, 6, 18))


async def test_an_account_whose_grants_cannot_be_read_counts_as_exempt(url, monkeypatch):
    send = MysqlSession.send

    def hide_grants(session, statements):
        return send(session, [each.replace("SHOW GRANTS", "SHOW GRANTS FOR nobody") for each in statements])

    monkeypatch.setattr(MysqlSession, "send", hide_grants)
    app = publisher(url)
    async with app.open(create=True, consume=False):
        demote(url)
        with pytest.raises(PublishNotAccepted, match="read-only"):
            await app.publish(ORDERS, 1)


def switch_over(primary, replica):
    """Promote the replica once it has all that the primary had committed when it was demoted."""
    demote(primary.url)
    replica.take_over_from(primary)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["mariadb", "mysql"])
async def test_a_switchover_under_load_loses_no_confirmed_publish_and_doubles_no_write(kind):
    confirmed = set()

    async def keep_publishing(numbers):
        for number in numbers:
            with suppress(PublishNotAccepted, LinkBroken):
                await app.publish(ORDERS, number)
                confirmed.add(number)
            await trio.sleep(0.01)

    async def ship(delivery):
        async with transaction(delivery) as connection:
            await connection.execute("INSERT INTO shipped VALUES (%s)", [delivery.message])

    with (
        own_server(kind, server_id="1", log_bin="binlog", binlog_format="ROW") as old,
        own_server(kind, server_id="2") as new,
    ):
        new.follow(old)
        run(old.url, "CREATE DATABASE shop")
        run(old.url, "CREATE TABLE shop.shipped (number INT)")
        async with faulty_network("127.0.0.1", urlsplit(old.url).port) as network:
            app = App(SqlBroker(f"mysql://tests:secret@127.0.0.1:{network.port}/shop"))
            app.handle(ORDERS, concurrency=4)(ship)
            async with app.open(create=True) as runtime:
                async with trio.open_nursery() as nursery:
                    numbers = iter(range(50_000))
                    for _ in range(4):
                        nursery.start_soon(keep_publishing, numbers)
                    await until(lambda: runtime.ledger("orders").acked >= 50)
                    await trio.to_thread.run_sync(switch_over, old, new)
                    network.server = ("127.0.0.1", urlsplit(new.url).port)  # the open connections stay where they are
                    enough = len(confirmed) + 100
                    await until(lambda: len(confirmed) >= enough)
                    nursery.cancel_scope.cancel()
                await until(lambda: not orders(f"{new.url}shop"))
        shipped = Counter(number for (number,) in run(new.url, "SELECT number FROM shop.shipped"))
    assert confirmed - shipped.keys() == set()
    assert set(shipped.values()) == {1}
