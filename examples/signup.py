"""A sign-up service for several tenants, with no SQL against its queue.

A user and their welcome mail are committed together, and a repeated request sends no second mail. Confirming an address
cancels its reminder. A nightly job deletes the users who never confirmed. Tenants take turns, so one tenant's import
does not hold up the others.

The demonstration shortens the delays, and uses a temporary SQLite file.
"""

from __future__ import annotations

import argparse
import json
import sqlite3
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import attrs
import trio

from actors import Runtime, Schedule, Subscription
from links.sql import SqlBroker, Table, cancel, insert, transaction
from settlement import Backoff, Delivery, Policy

JOBS = Table.standard("jobs", unique_key=True, ordered=True)
USERS = "CREATE TABLE IF NOT EXISTS users (email TEXT PRIMARY KEY, created REAL, confirmed INTEGER DEFAULT 0)"


def job(kind: str, email: str = "") -> bytes:
    """Encode a job."""
    return json.dumps({"kind": kind, "email": email}).encode()


@attrs.define
class Service:
    """The web requests and the jobs. `done` stands in for a mail server."""

    path: Path
    remind_after: float = 86_400
    delete_after: float = 7 * 86_400
    cleanup: str = "0 3 * * *"
    done: list[str] = attrs.Factory(list[str])

    def sign_up(self, tenant: str, email: str) -> None:
        """Add a user, or let one who has not confirmed ask for the mail again."""
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute("INSERT OR IGNORE INTO users (email, created) VALUES (?, ?)", [email, time.time()])
            insert(connection, JOBS, job("welcome", email), key=tenant, unique_key=f"welcome {email}")
            # The reminder has no key, because the tenant's later jobs would wait until it is due.
            insert(connection, JOBS, job("remind", email), delay=self.remind_after, unique_key=f"remind {email}")

    def confirm(self, email: str) -> None:
        """Note that a user has followed the link in their mail."""
        with closing(sqlite3.connect(self.path)) as connection, connection:
            connection.execute("UPDATE users SET confirmed = 1 WHERE email = ?", [email])
            cancel(connection, JOBS, f"remind {email}")

    async def handle(self, delivery: Delivery[dict[str, Any]]) -> None:
        """Run a job."""
        if delivery.message["kind"] != "clean up":
            self.done.append(f"{delivery.message['kind']} {delivery.message['email']}")
            return
        async with transaction(delivery) as connection:
            expired = "DELETE FROM users WHERE NOT confirmed AND created < ? RETURNING email"
            deleted = await connection.fetch(expired, [time.time() - self.delete_after])
        self.done += sorted(f"delete {email}" for (email,) in deleted)

    async def worker(self) -> Runtime:
        """Create the tables, and return the runtime that every worker process runs."""
        broker = SqlBroker(self.path)
        await broker.create(JOBS)
        with closing(sqlite3.connect(self.path)) as connection:
            connection.execute(USERS)
        policy = Policy(max_attempts=5, dead_letter="dead_jobs", on_error=Backoff())
        nightly = Schedule("cleanup", self.cleanup, broker.publisher(JOBS), job("clean up"), zone="Europe/Berlin")
        return Runtime(
            Subscription(broker.queue(JOBS), self.handle, decode=json.loads, policy=policy), schedules=[nightly]
        )


async def demonstrate(path: Path) -> list[str]:
    """Play a few requests, and return what the worker did."""
    service = Service(path, remind_after=1, delete_after=1.5, cleanup="* * * * * *")
    runtime = await service.worker()
    for number in (1, 2, 3):
        service.sign_up("large", f"user{number}@large.example")
        service.confirm(f"user{number}@large.example")
    for _ in range(2):  # a double click
        service.sign_up("small", "user@small.example")
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        with trio.fail_after(30):
            await runtime.wait_until(lambda: len(service.done) >= 6)  # noqa: PLR2004 -- mails, a reminder and a deletion
        runtime.drain()
    return service.done


def main(arguments: Sequence[str]) -> int:
    """Run the example and return the exit status."""
    argparse.ArgumentParser(prog="examples/run signup", description=__doc__).parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder:
        print(*trio.run(demonstrate, Path(folder, "signup.db")), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
