"""Follow docs/outgrowing-a-database.md, and move a running app from PostgreSQL to RabbitMQ."""

import json
import shlex
from contextlib import nullcontext
from datetime import datetime

import psycopg
import pytest
import trio
import trio.testing

from tests.support.waiting import PATIENCE, until

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import App, HandlerFailed, Job
from actors.admin import check
from links.sql import Inbox, InboxTable, SqlBroker, insert, transaction
from settlement import DeadLetter
from tests.docs.processes import succeed
from tests.support.faulty_network import faulty_network
from tests.support.manual_pages import Page
from tests.support.rabbitmq_fixtures import shapes

pytestmark = [pytest.mark.amqp, pytest.mark.postgres, pytest.mark.servers, shapes(kind="quorum")]

LAST_ATTEMPT = 5
DAY = 86400


class Shop:
    """The page's program and commands, with a job name of their own, because other tests share RabbitMQ."""

    def __init__(self, name, connection, folder):
        self.name = name
        self.connection = connection
        self.folder = folder
        self.page = Page("outgrowing-a-database")
        self.edit("ship_order", name)
        self.shipped = []

    def edit(self, old, new):
        assert old in self.page.text
        self.page.text = self.page.text.replace(old, new)

    def new_release(self):
        """Import the page's program, whose handler then adds its deliveries to `shipped`."""
        self.edit('print("shipping", delivery.message)', "shipped.append(delivery)")
        names = self.page.load()
        names["shipped"] = self.shipped
        return names

    async def command(self, verb, *options):
        """Run the page's command that has this verb, and return its output."""
        (self.folder / "shop.py").write_text(self.page.blocks("python")[0])
        lines = "".join(self.page.blocks("sh")).splitlines()
        (line,) = [each for each in lines if verb in each.split()]
        _, *arguments = shlex.split(line)
        return await trio.to_thread.run_sync(succeed, self.folder, "-m", "actors.cli", *arguments, *options)

    def sql(self, statement, *parameters):
        return self.connection.execute(statement.replace("ship_order", self.name), parameters)

    def count(self, rows):
        return self.sql(f"SELECT count(*) FROM {rows}").fetchone()[0]  # noqa: S608 -- the test's own text

    def messages(self):
        return [delivery.message for delivery in self.shipped]


@pytest.fixture
def shop(database, rabbit, tmp_path, monkeypatch):
    name = rabbit.user.replace("-", "_")
    rabbit.deletes(name, f"{name}.dead")
    monkeypatch.setenv("DATABASE_URL", database)
    monkeypatch.setenv("AMQP_URL", rabbit.url)
    with psycopg.connect(database, autocommit=True) as connection:
        yield Shop(name, connection, tmp_path)


async def serve(app, task_status):
    async with app.open(create=True) as runtime:
        task_status.started(runtime)
        await runtime.finished()


@pytest.mark.long
async def test_a_rolling_update_moves_every_job(shop, database, rabbit):
    job = Job(shop.name, str)
    old_app = App(SqlBroker(database), grace=0)
    busy = trio.Event()

    @old_app.handle(job)
    async def ship(delivery):
        if delivery.message == "dead":
            return DeadLetter()
        busy.set()
        return await trio.sleep_forever()

    waiting = [f"waiting {number}" for number in range(100)]
    names = shop.new_release()
    app = names["app"]
    async with trio.open_nursery() as nursery:
        old_worker = await nursery.start(serve, old_app)
        await old_app.publish_many(job, ["dead", "running", *waiting])
        await old_app.publish(job, "delayed", delay=DAY, key="ada", headers={"tenant": b"acme"})
        await until(busy.is_set)

        await shop.command("create")
        async with app.open():
            insert(shop.connection, job, "old insert")
            await old_app.publish(job, "old publish")
            await until(lambda: "old publish" in shop.messages())
            old_worker.drain()
            await old_worker.finished()

            insert(shop.connection, names["SHIP_ORDER"], "new insert")
            await app.publish(names["SHIP_ORDER"], "new publish")
            due = [*waiting, "running", "old insert", "old publish", "new insert", "new publish"]
            await until(lambda: set(shop.messages()) >= set(due))

            stats = map(json.loads, (await shop.command("stats", "--json")).splitlines())
            (left,) = [each for each in stats if each["subscription"] == "old_table"]
            assert (left["delayed"], left["dead_letters"]) == (1, 1)

            shop.sql("UPDATE ship_order SET due = now()")  # the day has passed
            await shop.command("replay")
            await until(lambda: set(shop.messages()) >= {"delayed", "dead"})

    assert sorted(shop.messages()) == sorted([*due, "delayed", "dead"])
    (delayed,) = [each for each in shop.shipped if each.message == "delayed"]
    assert (delayed.key, delayed.headers["tenant"]) == ("ada", b"acme")
    assert shop.count("ship_order") == shop.count("dead_ship_order") == 0
    await rabbit.until_depth(shop.name, 0)
    await rabbit.until_depth(f"{shop.name}.dead", 0)


async def test_an_outage_of_rabbitmq_spares_even_a_row_on_its_last_attempt(shop, rabbit, monkeypatch):
    async with faulty_network(rabbit.node.host, rabbit.node.port) as network:
        monkeypatch.setenv("AMQP_URL", network.url(rabbit.url))
        names = shop.new_release()
        async with names["app"].open(create=True) as runtime:
            insert(shop.connection, names["SHIP_ORDER"], "before")
            await runtime.wait_for(shop.name, acked=1, within=PATIENCE)
            await runtime.wait_for("old_table", acked=1, within=PATIENCE)

            network.freeze()
            shop.sql("INSERT INTO ship_order (body, attempt) VALUES (%s, %s)", b'"unconfirmed"', LAST_ATTEMPT)
            await until(lambda: runtime.ledger("old_table").in_flight)
            await trio.testing.wait_all_tasks_blocked()
            network.refuse()
            network.cut()
            network.thaw()

            insert(shop.connection, names["SHIP_ORDER"], "during")
            await runtime.wait_for("old_table", delayed=1, within=PATIENCE)
            assert shop.count("ship_order") == 2

            network.admit()
            shop.sql("UPDATE ship_order SET due = now()")  # the retry's delay has passed
            await until(lambda: set(shop.messages()) == {"before", "unconfirmed", "during"})

    assert {each.attempt for each in shop.shipped} == {1}
    assert shop.count("ship_order") == shop.count("dead_ship_order") == 0


async def test_a_row_that_rabbitmq_keeps_refusing_becomes_a_dead_letter_in_the_database(shop, rabbit):
    await rabbit.declare(shop.name, {"x-max-length": 0, "x-overflow": "reject-publish"}, kind="classic")
    async with shop.new_release()["app"].open(create=True) as runtime:
        shop.sql("INSERT INTO ship_order (body, attempt) VALUES (%s, %s)", b'"refused"', LAST_ATTEMPT)
        await runtime.wait_for("old_table", dead_lettered=1, within=PATIENCE)
    assert shop.count("dead_ship_order") == 1


async def test_the_same_recipe_moves_a_job_to_a_database_of_its_own(shop, tmp_path):
    shop.edit('AmqpBroker(os.environ["AMQP_URL"])', f'SqlBroker("sqlite:///{tmp_path}/jobs.db")')
    shop.edit(f'publisher("{shop.name}")', "publisher(SHIP_ORDER)")
    names = shop.new_release()
    async with names["app"].open(create=True):
        insert(shop.connection, names["SHIP_ORDER"], "lamp")
        await until(lambda: shop.shipped)
    assert shop.count("ship_order") == 0


async def test_an_ordered_job_keeps_its_order_once_the_old_workers_have_stopped(shop, tmp_path):
    shop.edit('AmqpBroker(os.environ["AMQP_URL"])', f'SqlBroker("sqlite:///{tmp_path}/jobs.db")')
    shop.edit(f'publisher("{shop.name}")', "publisher(SHIP_ORDER)")
    shop.edit(f'Job("{shop.name}", str)', f'Job("{shop.name}", str, ordered=True)')
    shop.edit(f'Table.standard("{shop.name}")', f'Table.standard("{shop.name}", ordered=True)')
    names = shop.new_release()
    messages = [f"{key} {number}" for key in "abc" for number in range(10)]
    async with names["app"].open(create=True):
        await names["app"].publish_many(names["OLD_TABLE"], messages, key=lambda message: message[0])
        await until(lambda: len(shop.shipped) == len(messages))
    assert sorted(shop.messages(), key=lambda message: message[0]) == messages


async def test_a_schedule_with_its_old_name_ticks_once_beside_the_old_release(shop, database):
    interval = 0.2
    old_app = App(SqlBroker(database))
    old_app.schedule(Job(shop.name, str, unique_key=True), interval, datetime.isoformat)

    shop.edit(f'Table.standard("{shop.name}")', f'Table.standard("{shop.name}", unique_key=True)')
    names = shop.new_release()
    app = names["app"]
    app.schedule(names["OLD_TABLE"], interval, datetime.isoformat, name=shop.name)
    async with app.open(create=True):
        await until(lambda: shop.shipped)
        async with old_app.open():
            enough = len(shop.shipped) + 5
            await until(lambda: len(shop.shipped) >= enough)
    assert len(set(shop.messages())) == len(shop.messages())


async def test_a_unique_key_is_free_once_its_row_is_forwarded(shop):
    shop.edit(f'Table.standard("{shop.name}")', f'Table.standard("{shop.name}", unique_key=True)')
    names = shop.new_release()
    app = names["app"]
    async with app.open(create=True) as runtime:
        runtime.pause(shop.name)
        assert await app.publish(names["OLD_TABLE"], "lamp", unique_key="lamp", delay=DAY)
        assert not await app.publish(names["OLD_TABLE"], "lamp", unique_key="lamp")
        shop.sql("UPDATE ship_order SET due = now()")
        await runtime.wait_for("old_table", acked=1, within=PATIENCE)
        assert await app.publish(names["OLD_TABLE"], "lamp", unique_key="lamp")
    assert shop.shipped == []


@pytest.mark.parametrize("has_inbox", [False, True])
async def test_a_handler_transaction_needs_an_inbox_on_a_broker(shop, has_inbox):
    async def ship(delivery):
        async with transaction(delivery) as connection:
            await connection.execute("SELECT 1")

    names = shop.new_release()
    handler = ship
    if has_inbox:
        inbox = Inbox(InboxTable.standard("seen"), names["database"])
        handler = inbox.tracked(ship, consumer="shipping", id=lambda delivery: delivery.message)
    job = names["SHIP_ORDER"]
    app = App(names["rabbitmq"])
    app.handle(job, max_attempts=1)(handler)
    stops = pytest.RaisesGroup(HandlerFailed, flatten_subgroups=True, allow_unwrapped=True)
    with nullcontext() if has_inbox else stops:
        async with app.open(create=True) as runtime:
            await app.publish(job, "lamp")
            await runtime.wait_for(shop.name, within=PATIENCE, acked=1)
    assert [each for each in await check(app.subscription(job)) if each.level == "error"] == []
