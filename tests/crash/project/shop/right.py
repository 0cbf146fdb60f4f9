"""Handlers that survive every crash. Each has a faulty twin in `wrong`."""

import asyncio
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor

import trio
from django.db.transaction import atomic
from sqlalchemy import text

from links.sql import transaction
from shop import services


async def with_transaction(delivery, world):
    async with transaction(delivery) as connection:
        await world.charge(delivery.message, key=delivery.message)
        await connection.execute("INSERT INTO paid VALUES (?)", [delivery.message])


async def with_inbox(delivery, world):
    async with transaction(delivery) as connection:
        await connection.execute("INSERT INTO paid VALUES (?)", [delivery.message])
    await world.charge(delivery.message, key=delivery.message)


async def with_child_tasks(delivery, world):
    async def charge():
        await trio.sleep(0)
        await world.charge(delivery.message, key=delivery.message)

    if not await world.is_marked(delivery.message):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(charge)
            nursery.start_soon(charge)
        await world.mark(delivery.message)


async def for_batches(batch, world):
    for delivery in batch:
        await world.charge(delivery.message, key=delivery.message)
        await world.mark(delivery.message)


async def in_another_module(delivery, world):
    from shop import keys  # noqa: PLC0415 -- only the first run executes the module

    await services.pay(world, delivery.message, f"{services.prefix()} {keys.PREFIX} {delivery.message}")


async def before_a_commit(delivery, world):
    async with world.transaction():
        await world.mark(delivery.message)
        await world.charge(delivery.message, key=delivery.message)


async def with_items(delivery, world):
    if delivery.message not in world.marks:
        await world.charge(delivery.message, key=delivery.message)
        world.marks[delivery.message] = True


async def asyncio_with_clean_up(delivery, world):
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(0))
        group.create_task(world.charge(delivery.message, key=delivery.message))
    await asyncio.gather(world.mark(delivery.message), asyncio.sleep(0))


async def asyncio_ignoring_errors(delivery, world):
    await asyncio.gather(services.pay(world, delivery.message, key=delivery.message), return_exceptions=True)


def def_with_atomic(delivery, world):
    with atomic():
        if services.record(delivery.message):
            world.charge_now(delivery.message, key=delivery.message)


def def_charging_last_in_atomic(delivery, world):
    with atomic():
        services.record(delivery.message)
        world.charge_now(delivery.message, key=delivery.message)


def def_returning_from_atomic(delivery, world):
    with atomic():
        services.record(delivery.message)
        return world.charge_now(delivery.message, key=delivery.message)


@atomic
def def_decorated_with_atomic(delivery, world):
    if services.record(delivery.message):
        world.charge_now(delivery.message, key=delivery.message)


def def_with_own_connection(delivery, world):
    world.lock.acquire()
    try:
        connection = sqlite3.connect(world.path, timeout=0)
        if not connection.execute("SELECT 1 FROM paid WHERE id = ?", [delivery.message]).fetchall():
            connection.execute("INSERT INTO paid VALUES (?)", [delivery.message])
            world.charge_now(delivery.message, key=delivery.message)
        connection.commit()
        connection.close()
    finally:
        world.lock.release()


def def_with_scoped_session(delivery, world):
    session = world.sessions
    try:
        if session.execute(text("INSERT INTO paid SELECT 7 WHERE 7 NOT IN paid")).rowcount:
            world.charge_now(delivery.message, key=delivery.message)
        session.commit()
    finally:
        session.remove()


def def_with_threads(delivery, world):
    def charge():
        world.charge_now(delivery.message, key=delivery.message)

    def mark():
        world.mark_now(delivery.message)

    with ThreadPoolExecutor() as pool:
        pool.submit(charge).result()
    thread = threading.Thread(target=mark)
    thread.start()
    thread.join()
