"""Code that handlers call, in a module that has no handler."""

import functools
import os

from django.db import connection

from settlement import Ack


@functools.cache
def prefix():
    return os.environ.get("SHOP_PREFIX", "order")


async def pay(world, order, key=None):
    if not await world.is_marked(order):
        await world.charge(order, key)
        await world.mark(order)


def record(order):
    """Record an order with Django, and return whether it is new."""
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO paid SELECT %s WHERE %s NOT IN (SELECT id FROM paid)", [order, order])
        return cursor.rowcount == 1


async def unless_running(world, call_next, delivery):
    """Middleware that is faulty, because a crash leaves its mark."""
    if await world.is_marked("running"):
        return Ack()
    await world.mark("running")
    try:
        return await call_next(delivery)
    finally:
        await world.unmark("running")
