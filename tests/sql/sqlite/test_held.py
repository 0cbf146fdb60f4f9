"""Rows whose settlement failed stay claimed while the settlement is retried periodically."""

from collections import Counter
from pathlib import Path

import pytest
import trio

from actors import Subscription, open_runtime
from settlement import Ack, Delivery
from tests.support.sqlite_fixtures import Database, Gate
from tests.support.virtual_clock import VirtualClock
from tests.support.waiting import until

pytestmark = pytest.mark.sqlite


@pytest.mark.slow
async def test_many_failed_settlements_cause_no_busy_loop(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of 600 rows is handled once, and all are finished when the table allows it."""
    count = 600
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"x"] * count)
    database.run("CREATE TRIGGER no BEFORE DELETE ON jobs BEGIN SELECT RAISE(ABORT, 'no'); END")
    calls: Counter[str] = Counter()

    async def handler(delivery: Delivery[bytes]) -> Ack:
        calls[delivery.id] += 1
        return Ack()

    gate = Gate(monkeypatch)
    queue = database.broker().queue(database.table(), limit=count)
    async with open_runtime(Subscription(queue, handler, concurrency=4)) as runtime:
        await until(lambda: len(calls) == count, 30.0)
        transactions = gate.entered
        await trio.sleep(1.0)
        assert gate.entered - transactions < 50
        assert set(calls.values()) == {1}
        assert len(database.rows()) == count
        database.run("DROP TRIGGER no")
        await until(lambda: not database.rows(), 30.0)
    assert set(calls.values()) == {1}
    assert runtime.ledger("jobs").acked == count
