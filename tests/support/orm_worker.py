"""A worker that books payments through an ORM: `python -m tests.support.orm_worker ORM DATABASE BROKER QUEUE`.

A body is `EVENT ACCOUNT CENTS`. Pauses before and after the commit give a kill time to land there.
"""

# ruff: noqa: PLC0415 -- a worker imports only its own ORM

import asyncio
import sys
import time
from urllib.parse import urlsplit

import trio

from actors import Subscription, in_thread, open_runtime
from actors.portal import AsyncioPortal, in_asyncio
from links.amqp import AmqpBroker
from links.sql import InboxTable
from settlement import FailFast, Policy

SEEN = InboxTable.standard("seen")
PAUSE = 0.03


def is_new(connection, event):
    return SEEN.record(connection, consumer="billing", id=event)


def sqlalchemy_handler(url, *, awaited):
    from sqlalchemy import create_engine, orm
    from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

    class Account(orm.declarative_base()):
        __tablename__ = "accounts"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        cents: orm.Mapped[int]

    url = url.replace(":", "+psycopg:", 1)
    sessions = async_sessionmaker(create_async_engine(url)) if awaited else orm.sessionmaker(create_engine(url))

    def book(delivery):
        event, account, cents = delivery.message
        with sessions.begin() as session:
            if is_new(session, event):
                time.sleep(PAUSE)
                session.get(Account, account, with_for_update=True).cents += cents
        time.sleep(PAUSE)

    async def book_async(delivery):
        event, account, cents = delivery.message
        async with sessions.begin() as session:
            if await is_new(session, event):
                await asyncio.sleep(PAUSE)
                (await session.get(Account, account, with_for_update=True)).cents += cents
        await asyncio.sleep(PAUSE)

    return in_asyncio(book_async) if awaited else in_thread(book)


def django_handler(url):
    import django
    from django.conf import settings
    from django.db import connection, models, transaction

    at = urlsplit(url)
    login = {"NAME": at.path[1:], "HOST": at.hostname, "PORT": at.port, "USER": at.username, "PASSWORD": at.password}
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **login}})
    django.setup()

    class Account(models.Model):
        cents = models.IntegerField()

        class Meta:
            app_label, db_table = "shop", "accounts"

    def book(delivery):
        event, account, cents = delivery.message
        with transaction.atomic():
            if is_new(connection, event):
                time.sleep(PAUSE)
                Account.objects.filter(id=account).update(cents=models.F("cents") + cents)
        time.sleep(PAUSE)

    return in_thread(book)


def main(kind, database, broker, queue):
    payments = Subscription(
        AmqpBroker(broker).queue(queue),
        django_handler(database) if kind == "django" else sqlalchemy_handler(database, awaited=kind == "async"),
        decode=lambda body: [*map(int, body.split())],
        policy=Policy(on_error=FailFast(), on_undecodable=FailFast()),
        concurrency=4,
    )

    async def on_asyncio():
        async with AsyncioPortal(payments) as portal:
            await portal.finished()

    async def on_trio():
        async with open_runtime(payments) as runtime:
            await runtime.finished()

    asyncio.run(on_asyncio()) if kind == "async" else trio.run(on_trio)


if __name__ == "__main__":
    main(*sys.argv[1:])
