"""Run `examples/pubsub_orders.py` on the embedded server and on Google's emulator."""

import sys
from pathlib import Path

import pytest
import trio

from tests.support.waiting import PATIENCE

pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")

from tests.support.pubsub_fixtures import emulator

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "pubsub_orders.py"

pytestmark = [pytest.mark.servers, pytest.mark.pubsub]
__all__ = ["emulator"]

WITH_BUG = """
import sys
sys.path.insert(0, {root!r})
from examples import pubsub_orders
from links.pubsub.consuming.ack_batcher import AckBatcher
count = 0
acknowledge = AckBatcher.acknowledge
async def skipping(self, batch):
    global count
    count += 1
    return [None] * len(batch) if count % 7 == 1 else await acknowledge(self, batch)
AckBatcher.acknowledge = skipping
pubsub_orders.SHORT_STALL_TIMEOUT = 0.5
sys.exit(pubsub_orders.main([]))
"""


async def run(*command: str | Path) -> tuple[int, str]:
    with trio.fail_after(PATIENCE):
        done = await trio.run_process([sys.executable, *map(str, command)], capture_stdout=True, check=False)
    return done.returncode, done.stdout.decode()


async def test_the_ledger_balances_on_the_embedded_server() -> None:
    code, output = await run(EXAMPLE)
    assert code == 0, output
    assert "cancelled in the middle; starting again" in output
    assert "0 left on the server" in output
    assert output.splitlines()[-1] == "ledger balances"


@pytest.mark.long
async def test_unsent_acknowledgements_are_detected() -> None:
    """Every seventh acknowledge call is skipped, so those messages stay on the server."""
    code, output = await run("-c", WITH_BUG.format(root=str(ROOT)))
    assert code == 1, output
    assert output.splitlines()[-1] == "ledger does not balance"


async def test_the_ledger_balances_on_the_emulator(emulator: str) -> None:
    code, output = await run(EXAMPLE, "--emulator", emulator)
    assert code == 0, output
    assert output.splitlines()[-1] == "ledger balances"
