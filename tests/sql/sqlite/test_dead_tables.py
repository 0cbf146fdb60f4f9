"""A dead-letter table that cannot accept any row is refused when the link attaches."""

from pathlib import Path

import pytest

from links.errors import LinkRefused
from links.sql import Table
from settlement import Policy
from tests.support.sqlite_fixtures import Database, attached

pytestmark = pytest.mark.sqlite

JOBS = Table("jobs", id="id", payload="body", locked_until="lock", attempt="tries")
COLUMNS = "id INTEGER PRIMARY KEY, body BLOB, tries INTEGER NOT NULL DEFAULT 1"
POLICY = Policy(max_attempts=2, dead_letter="dead")


@pytest.mark.parametrize(
    ("dead", "reason"),
    [
        ("lock REAL, why TEXT NOT NULL", "column 'why' is NOT NULL without a default, .*give the column a default"),
        (
            "lock REAL NOT NULL DEFAULT 0",
            r"column 'lock' \(locked_until\) is NOT NULL, but .* NULL when a dead letter is moved",
        ),
    ],
)
async def test_an_unusable_dead_letter_table_is_refused(dead: str, reason: str, tmp_path: Path) -> None:
    """The error names the subscription, both tables, the column and the remedy."""
    database = Database(tmp_path / "q.db")
    database.run(f"CREATE TABLE jobs ({COLUMNS}, lock REAL)")
    database.run(f"CREATE TABLE dead ({COLUMNS}, {dead})")
    broker = database.broker()
    async with broker.connect():
        with pytest.raises(LinkRefused, match=rf"'test', table 'jobs': dead-letter table 'dead': {reason}"):
            async with attached(broker.queue(JOBS), policy=POLICY):
                raise AssertionError("attached")
        database.run("DROP TABLE dead")
        database.run(f"CREATE TABLE dead ({COLUMNS}, lock REAL, why TEXT NOT NULL DEFAULT '')")
        async with attached(broker.queue(JOBS), policy=POLICY):
            pass
