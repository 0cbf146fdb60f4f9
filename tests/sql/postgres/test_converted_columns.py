"""Columns whose PostgreSQL type pads or converts a value."""

from __future__ import annotations

import pytest

from tests.support.outbox_fixtures import FakePublisher, RecordTables

pytestmark = [pytest.mark.postgres, pytest.mark.servers]


async def test_a_record_with_a_blank_padded_name_is_sent(database: str) -> None:
    tables, to = RecordTables(database).create(), FakePublisher()
    tables.run("ALTER TABLE outbox ALTER name TYPE char(20)")
    tables.fill(1)
    outbox = tables.outbox(min_age=0)
    outbox.register("orders", to)
    async with outbox.broker.connect():
        assert await outbox.republish() == 1
        assert await outbox.send(1)
    assert to.bodies == [b"0", b"0"]
