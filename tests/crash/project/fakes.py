"""The services that the handlers use. Most of their async methods never suspend, as with `AsyncMock`."""

import threading
from contextlib import asynccontextmanager

from sqlalchemy import NullPool, create_engine
from sqlalchemy.orm import scoped_session, sessionmaker


class World:
    def __init__(self, path, connections):
        self.path = path
        self.sessions = scoped_session(sessionmaker(create_engine(f"sqlite:///{path}", poolclass=NullPool)))
        self.lock = threading.Lock()
        self.charges = []
        self.keys = set()
        self.marks = {}
        self._connections = connections

    def recorded(self):
        """Return the orders that are recorded as paid, in the store or in either database."""
        rows = [row for each in self._connections for (row,) in each.execute("SELECT id FROM paid")]
        return sorted([*self.marks, *rows])

    def charge_now(self, order, key=None):
        if key is None or key not in self.keys:
            self.charges.append(order)
            self.keys.add(key)

    def mark_now(self, order):
        self.marks[order] = True

    async def charge(self, order, key=None):
        self.charge_now(order, key)

    async def mark(self, order):
        self.mark_now(order)

    async def unmark(self, order):
        self.marks.pop(order, None)

    async def is_marked(self, order):
        return order in self.marks

    @asynccontextmanager
    async def transaction(self):
        marks = dict(self.marks)
        try:
            yield
        except BaseException:
            self.marks = marks
            raise
