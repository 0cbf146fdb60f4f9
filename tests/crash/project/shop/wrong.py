"""Handlers that work until the process dies. A comment marks the line that a report has to name."""

import asyncio
import sqlite3
from concurrent.futures import ThreadPoolExecutor

import trio
from django.db.transaction import atomic
from sqlalchemy import text

from links.sql import transaction
from shop import services


async def with_transaction(delivery, world):
    async with transaction(delivery) as connection:
        await world.charge(delivery.message)  # ran AGAIN
        await connection.execute("INSERT INTO paid VALUES (?)", [delivery.message])


async def with_inbox(delivery, world):
    async with transaction(delivery) as connection:
        await connection.execute("INSERT INTO paid VALUES (?)", [delivery.message])
    await world.charge(delivery.message)  # ran AGAIN


async def with_child_tasks(delivery, world):
    marked = trio.Event()

    async def mark():
        await world.mark(delivery.message)
        marked.set()

    async def charge():
        await marked.wait()
        await world.charge(delivery.message, key=delivery.message)  # NEVER ran

    if not await world.is_marked(delivery.message):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mark)
            nursery.start_soon(charge)


async def for_batches(batch, world):
    if not await world.is_marked(batch[0].message):
        for delivery in batch:
            await world.charge(delivery.message, key=delivery.message)  # NEVER ran
            await world.mark(delivery.message)


async def in_another_module(delivery, world):
    await services.pay(world, delivery.message)  # ran AGAIN


async def before_a_commit(delivery, world):
    if not await world.is_marked(delivery.message):
        async with world.transaction():
            await world.mark(delivery.message)
            await world.charge(delivery.message)  # ran AGAIN


async def with_items(delivery, world):
    if delivery.message not in world.marks:
        await world.charge(delivery.message)  # ran AGAIN
        world.marks[delivery.message] = True


async def asyncio_with_clean_up(delivery, world):
    """This one is right for every exception and cancellation."""
    if await world.is_marked(delivery.message):
        return
    await world.mark(delivery.message)
    try:
        await world.charge(delivery.message, key=delivery.message)  # NEVER ran
    except BaseException:
        await world.unmark(delivery.message)
        raise


async def asyncio_ignoring_errors(delivery, world):
    await asyncio.gather(services.pay(world, delivery.message), return_exceptions=True)  # ran AGAIN


def def_with_atomic(delivery, world):
    with atomic():
        is_new = services.record(delivery.message)
    if is_new:
        world.charge_now(delivery.message, key=delivery.message)  # NEVER ran


def def_charging_last_in_atomic(delivery, world):
    with atomic():
        if services.record(delivery.message):
            world.charge_now(delivery.message)  # ran AGAIN


def def_returning_from_atomic(delivery, world):
    with atomic():
        if not services.record(delivery.message):
            return None
        return world.charge_now(delivery.message)  # ran AGAIN


@atomic
def def_decorated_with_atomic(delivery, world):
    if services.record(delivery.message):
        world.charge_now(delivery.message)  # ran AGAIN


def def_with_own_connection(delivery, world):
    connection = sqlite3.connect(world.path, timeout=0)
    try:
        if not connection.execute("SELECT 1 FROM paid WHERE id = ?", [delivery.message]).fetchall():
            connection.execute("INSERT INTO paid VALUES (?)", [delivery.message])
            world.charge_now(delivery.message)  # ran AGAIN
        connection.commit()
    finally:
        connection.close()


def def_with_scoped_session(delivery, world):
    session = world.sessions
    try:
        if session.execute(text("INSERT INTO paid SELECT 7 WHERE 7 NOT IN paid")).rowcount:
            world.charge_now(delivery.message)  # ran AGAIN
        session.commit()
    finally:
        session.remove()


def def_with_threads(delivery, world):
    def pay():
        if delivery.message not in world.marks:
            world.charge_now(delivery.message)  # ran AGAIN
            world.mark_now(delivery.message)

    with ThreadPoolExecutor() as pool:
        pool.submit(pay).result()
