"""The scenarios of `test_django_transactions`, in a process of their own, because Django's settings are global.

The argument is the URL of a database. The output has, for each scenario, the rows that were committed, the messages
that became dead letters, and whether Django's ORM was refused with a remedy.
"""

import asyncio
import json
import logging
import os
import sys
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from urllib.parse import urlsplit

import anyio
import trio

from actors import App, Job, Schedule, Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import DeadLetter, Drop, Policy
from tests.support.waiting import PATIENCE, until

FIRST = Job("first", str)
SECOND = Job("second", str)
SCENARIOS = {}
db = None


def set_up_django():
    global db  # noqa: PLW0603 -- one scenario imports Django while the app runs
    import django  # noqa: PLC0415
    import django.db.transaction  # noqa: PLC0415
    from django.conf import settings  # noqa: PLC0415

    url = urlsplit(sys.argv[1])
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(url.scheme, url.scheme)
    if engine == "mysql":
        import_module("pymysql").install_as_MySQLdb()
    login = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "PASSWORD": url.password}
    database = {"ENGINE": f"django.db.backends.{engine}", "NAME": url.path[1:], **login}
    settings.configure(DATABASES={"default": database, "other": {**database}})
    django.setup()
    db = django.db


def run(statement, *parameters, using="default"):
    with db.connections[using].cursor() as cursor:
        cursor.execute(statement, parameters)
        return cursor.fetchall() if cursor.description else None


def write(name, using="default"):
    run("INSERT INTO writes VALUES (%s)", name, using=using)


def atomic():
    return db.transaction.atomic()


def take_rows():
    rows = sorted(name for (name,) in run("SELECT name FROM writes"))
    run("DELETE FROM writes")
    return rows


async def finish(app, *messages):
    """Handle the messages, and return the dead ones."""
    async with app.testing() as test:
        for job, message in messages:
            await app.publish(job, message)
        await test.finished(within=PATIENCE)
        return [message for job in dict(messages) for message in test.dead(job)]


def scenario(function):
    SCENARIOS[function.__name__] = function
    return function


async def one_job(handler, *, app=None, **options):
    app = app or App(MemoryBroker())
    app.handle(FIRST, max_attempts=1, **options)(handler)
    return await finish(app, (FIRST, "a"))


def blocking(*_):
    with atomic():
        write("a")


async def on_trio(*_):
    write("a")


def does_nothing(_delivery):
    pass


@scenario
async def django_is_imported_by_a_running_handler():
    async def handler(_delivery):
        assert "django" not in sys.modules
        set_up_django()
        write("a")

    dead = await one_job(handler)
    run("CREATE TABLE writes (name varchar(50))")
    return dead


SCENARIOS["an_open_connection"] = partial(one_job, on_trio)
SCENARIOS["a_batch"] = partial(one_job, on_trio, size=1)
SCENARIOS["on_dead_letter"] = partial(one_job, lambda _: DeadLetter(), on_dead_letter=on_trio)


@scenario
async def a_connection_that_is_made_later():
    async def handler(_delivery):
        write("a", using="other")

    return await one_job(handler)


@scenario
async def an_older_cursor():
    async def handler(_delivery):
        cursor.execute("INSERT INTO writes VALUES ('a')")

    with db.connection.cursor() as cursor:
        return await one_job(handler)


@scenario
async def a_child_task():
    async def handler(_delivery):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(on_trio)

    return await one_job(handler)


async def in_a_transaction(call_next, delivery):
    with atomic():
        return await call_next(delivery)


SCENARIOS["a_transaction_without_statements"] = partial(one_job, does_nothing, middleware=[in_a_transaction])


@scenario
async def a_subscription():
    broker = MemoryBroker()
    broker.fill("q", [b"a"])
    async with open_runtime(Subscription(broker.queue("q"), on_trio, policy=Policy(on_error=Drop()))):
        await broker.until_empty("q")
    return ["a"]


@scenario
async def a_schedule():
    ended = []

    async def tick():
        try:
            write("a")
        finally:
            ended.append("a")

    app = App(MemoryBroker())
    app.add(Schedule("tick", 1, tick))
    async with app.open():
        await until(lambda: ended)
    return ["a"]


# --- what is not refused

SCENARIOS["allowed_in_a_def"] = partial(one_job, blocking)
SCENARIOS["allowed_in_the_trio_run_of_a_def"] = partial(one_job, lambda _: trio.run(on_trio))


@scenario
async def allowed_in_a_thread():
    async def handler(_delivery):
        await trio.to_thread.run_sync(blocking)

    return await one_job(handler)


@scenario
async def allowed_in_a_lifespan():
    @asynccontextmanager
    async def lifespan():
        with atomic():
            yield
            write("a")

    return await one_job(does_nothing, app=App(MemoryBroker(), lifespan=lifespan))


@scenario
async def allowed_in_a_test_while_a_handler_runs():
    running, written = trio.Event(), trio.Event()
    app = App(MemoryBroker())

    @app.handle(FIRST)
    async def handler(_delivery):
        running.set()
        await written.wait()

    async with app.testing() as test:
        await app.publish(FIRST, "a")
        await running.wait()
        blocking()
        written.set()
    return test.dead(FIRST)


@scenario
async def allowed_in_a_response_to_an_error():
    return await one_job(lambda _: 1 / 0, on_error=lambda _delivery, _error: blocking() or Drop())


async def on_asyncio(*, unsafe):
    """A has not written yet when B does, because SQLite has only one writer."""
    from asgiref.sync import sync_to_async  # noqa: PLC0415

    async def call(function, *arguments):
        return function(*arguments) if unsafe else await sync_to_async(function)(*arguments)

    await call(run, "SELECT 1")  # The handlers must not inherit this connection.
    a_waits, b_ended = anyio.Event(), anyio.Event()
    app = App(MemoryBroker(), loop="asyncio")

    @app.handle(FIRST, max_attempts=1)
    async def first(_delivery):
        block = atomic()
        await call(block.__enter__)
        a_waits.set()
        await b_ended.wait()
        await call(block.__exit__, ConnectionError, None, None)
        raise ConnectionError("the card was declined")

    @app.handle(SECOND, max_attempts=1)
    async def second(_delivery):
        await a_waits.wait()
        await call(write, "b")
        b_ended.set()

    return await finish(app, (FIRST, "a"), (SECOND, "b"))


def main():
    results = {}
    records = []
    handler = logging.Handler()
    handler.emit = lambda record: records.append(handler.format(record))
    logging.root.addHandler(handler)

    def play(name, run_loop):
        records.clear()
        dead = run_loop()
        refused = any("SynchronousOnlyOperation" in each and "plain def" in each for each in records)
        results[name] = {"rows": take_rows(), "dead": dead, "refused": refused}

    for name, function in SCENARIOS.items():
        play(name, partial(trio.run, function))
        assert db.connection.get_autocommit(), name
        assert len(db.connection.execute_wrappers) == 1, name
    app = App(MemoryBroker(), loop="asyncio")
    play("beside_asyncio", lambda: asyncio.run(one_job(does_nothing, app=app, middleware=[in_a_transaction])))
    play("sync_to_async", lambda: asyncio.run(on_asyncio(unsafe=False)))
    os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
    play("async_unsafe", lambda: asyncio.run(on_asyncio(unsafe=True)))
    assert [each for each in sys.meta_path if type(each).__module__.startswith("actors")] == []
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
