"""The conformance suite of `links.testing` on queue tables of MariaDB and MySQL."""

from __future__ import annotations

from functools import partial

import attrs
import pytest

from links.abc import Broker, SettlementMode
from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, SqlPublisher, SqlQueue, Table
from links.testing import CHECKS, Capabilities, Check, Harness, RetryLimitSupport
from tests.support.mysql_fixtures import run

pytestmark = [pytest.mark.mysql, pytest.mark.servers]


@attrs.define
class MysqlHarness(Harness):
    """A harness whose queues are separate tables, or groups of one table, in a single database."""

    url: str
    grouped: bool = False
    minimal: bool = False
    """Omit the attempt and retry_after columns."""
    marks: bool = False
    """Mark finished rows instead of deleting them."""
    stamps: bool = False
    """Times are TIMESTAMP, not DATETIME."""
    row_locks: bool = False
    """Claim with row locks instead of leases."""
    advisory_locks: bool = False
    """Claim with advisory locks instead of leases."""
    capabilities: Capabilities = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        capabilities = Capabilities(lease=1.0, caps=RetryLimitSupport.BOTH, twice=False, patience=30.0)
        if self.row_locks or self.advisory_locks:
            capabilities = attrs.evolve(capabilities, lease=None, settles=SettlementMode.ALONE)
        if self.minimal:
            capabilities = attrs.evolve(
                capabilities, caps=RetryLimitSupport.NONE, counts=False, counts_redeliveries=False, delays=False
            )
        self.capabilities = capabilities

    def table(self, name: str) -> Table[bytes]:
        return Table(
            "queues" if self.grouped else name,
            id="id",
            payload="body",
            headers="headers",
            partition_key="lane",
            locked_until=None if self.row_locks or self.advisory_locks else "lease",
            group="name" if self.grouped else None,
            attempt=None if self.minimal else "attempt",
            retry_after=None if self.minimal else "due",
            processed_at="done" if self.marks else None,
        )

    async def prepare(self, name: str) -> None:
        time = "TIMESTAMP(6)" if self.stamps else "DATETIME(6)"
        now = "CURRENT_TIMESTAMP(6)" if self.stamps else "(UTC_TIMESTAMP(6))"
        columns = [
            "id BIGINT AUTO_INCREMENT PRIMARY KEY",
            "name VARCHAR(100) COLLATE utf8mb4_bin",
            "body LONGBLOB",
            "headers JSON",
            "lane VARCHAR(100)",
            f"lease {time} NULL",
        ]
        if not self.minimal:
            columns += ["attempt INT NOT NULL DEFAULT 1", f"due {time} NOT NULL DEFAULT {now}"]
        if self.marks:
            columns += [f"done {time} NULL", "INDEX (name, done, due, id)"]
        elif not self.minimal:
            columns += ["INDEX (due, id)"]
        run(self.url, f"CREATE TABLE IF NOT EXISTS `{self.table(name).name}` ({', '.join(columns)})")

    def broker(self) -> SqlBroker:
        return SqlBroker(self.url, poll_interval=0.05)

    def source(self, broker: Broker, name: str, *, lease: float | None = None) -> SqlQueue[bytes]:
        assert isinstance(broker, SqlBroker)
        claim = (
            RowLock() if self.row_locks else AdvisoryLock("key {id}") if self.advisory_locks else Lease(lease or 30.0)
        )
        return broker.queue(self.table(name), group=name if self.grouped else None, claim=claim)

    def publisher(self, broker: Broker, name: str) -> SqlPublisher:
        assert isinstance(broker, SqlBroker)
        return broker.publisher(self.table(name), group=name if self.grouped else None)


SHAPES = {
    "tables": partial(MysqlHarness),
    "stamps": partial(MysqlHarness, stamps=True),
    "groups": partial(MysqlHarness, grouped=True, marks=True),
    "minimal": partial(MysqlHarness, minimal=True),
    "row locks": partial(MysqlHarness, row_locks=True),
    "advisory locks": partial(MysqlHarness, advisory_locks=True),
}


@pytest.mark.parametrize("check", CHECKS, ids=str)
@pytest.mark.parametrize(
    "shape",
    [
        "tables",
        "row locks",
        "advisory locks",
        *(pytest.param(name, marks=pytest.mark.long) for name in ("stamps", "groups", "minimal")),
    ],
)
async def test_mysql_conforms(shape: str, check: Check, mysql_database: str) -> None:
    await check(SHAPES[shape](mysql_database))
