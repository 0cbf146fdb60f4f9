"""Run `examples/own_table.py` on PostgreSQL."""

import re
import sys
from pathlib import Path

import pytest
import trio

from tests.support.postgres_tables import PostgresTables
from tests.support.waiting import PATIENCE

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "own_table.py"

pytestmark = [pytest.mark.servers, pytest.mark.postgres]

WITH_BUG = """
import sys
sys.path.insert(0, {root!r})
from examples import own_table
from links.sql.connections.transactions import Transaction
Transaction.has_writes = False
sys.exit(own_table.main(sys.argv[1:]))
"""


async def run(*command: str | Path) -> tuple[int, str, str]:
    with trio.fail_after(PATIENCE):
        done = await trio.run_process(
            [sys.executable, *map(str, command)], capture_stdout=True, capture_stderr=True, check=False
        )
    return done.returncode, done.stdout.decode(), done.stderr.decode()


@pytest.mark.long
async def test_every_committed_order_is_shipped_once_and_the_schema_is_removed(database: str) -> None:
    code, output, errors = await run(EXAMPLE, "--url", database)
    assert code == 0, output + errors
    assert len(re.findall(r"^sale \d+ was rolled back: an order needs at least one piece$", output, re.MULTILINE)) == 8
    assert "32 sold; customers, orders, done, shipments, orders shipped: (32, 32, 32, 32, 32); 32 acked" in output
    assert output.splitlines()[-1] == "ledger balances"
    schemas = "SELECT count(*) FROM information_schema.schemata WHERE schema_name = 'example_shop'"
    assert PostgresTables(database).run(schemas) == [(0,)]


async def test_lost_handler_writes_are_detected(database: str) -> None:
    """The link marks each order as done but rolls back its shipment."""
    code, output, errors = await run("-c", WITH_BUG.format(root=str(ROOT)), "--url", database)
    assert code == 1, output + errors
    assert output.splitlines()[-1] == "ledger does not balance"


async def test_a_missing_url_explains_how_to_start_a_database() -> None:
    code, output, errors = await run(EXAMPLE)
    assert (code, output) == (2, "")
    assert "examples/run own_table --url postgresql://" in errors
