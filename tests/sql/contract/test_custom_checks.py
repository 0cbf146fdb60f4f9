"""Validation of custom statements and of their results, without a database."""

from __future__ import annotations

import re
from typing import Any

import pytest

from links.errors import OperationFailed
from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, Table
from links.sql.custom import check_custom, fetched, for_psycopg, ids_of, ours_of, yes
from links.sql.jobs import Passing
from settlement.sql import ClaimStrategy

pytestmark = pytest.mark.sqlite

JOBS: Table[Any] = Table("jobs", id="id", payload="body", headers="head")
FIFO: Table[Any] = Table("jobs", id="id", payload="body", group="grp", locked_until="until", fifo=True)
CLAIM = {"claim": "SELECT id FROM jobs LIMIT :limit"}
LEASING = {"claim": "UPDATE jobs SET until = :until WHERE id = 1 RETURNING id"}
LOCK = {"lock": "SELECT mine(:key)"}
UNLOCK = {"unlock": "SELECT free(:key)"}
KEY = AdvisoryLock("{id}")


@pytest.mark.parametrize(
    ("custom", "claim", "why"),
    [
        (LOCK, KEY, "custom['lock'] needs custom['unlock'] as well"),
        (UNLOCK, KEY, "custom['unlock'] needs custom['lock'] as well"),
        (
            LOCK | UNLOCK,
            Lease(30.0),
            (
                "custom['lock'] and custom['unlock'] need claim=AdvisoryLock(key), not Lease(duration=30.0), which "
                "locks no keys"
            ),
        ),
        (LOCK | UNLOCK, RowLock(), "need claim=AdvisoryLock(key), not RowLock("),
        (CLAIM, KEY, "custom['claim'] is not supported with AdvisoryLock(key='{id}')"),
        ({"extend": "SELECT :id, :until"}, RowLock(), "custom['extend'] needs claim=Lease(seconds), not RowLock("),
        ({"extend": "SELECT :id, :until"}, KEY, "custom['extend'] needs claim=Lease(seconds), not AdvisoryLock("),
        ({"fetch": "SELECT :id"}, RowLock(), "custom['fetch'] needs custom['claim'] as well"),
        (
            {"claim": "SELECT :until"},
            RowLock(),
            "custom['claim'] uses the unknown parameter :until; available parameters: now, group, limit",
        ),
        (
            {"claim": "SELECT :id"},
            RowLock(),
            "custom['claim'] uses the unknown parameter :id; available parameters: now, group, limit",
        ),
        (
            {"claim": "SELECT 1"},
            Lease(30.0),
            "custom['claim'] must use the parameter :until (the lease expiry) and write it to the locked_until column",
        ),
        (
            {"extend": "SELECT :id"},
            Lease(30.0),
            "custom['extend'] must use the parameter :until (the lease expiry) and write it",
        ),
        ({"extend": "SELECT :until"}, Lease(30.0), "custom['extend'] must use the parameter :id"),
        (CLAIM | {"fetch": "SELECT 1"}, RowLock(), "custom['fetch'] must use the parameter :id"),
        (
            CLAIM | {"fetch": "SELECT :id, :token"},
            RowLock(),
            "uses the unknown parameter :token; available parameters: id, group",
        ),
        ({"lock": "SELECT 1"} | UNLOCK, KEY, "custom['lock'] must use the parameter :key"),
        (LOCK | {"unlock": "SELECT true"}, KEY, "custom['unlock'] must use the parameter :key"),
        (
            {"ack": "SELECT :until"},
            Lease(30.0),
            "custom['ack'] uses the unknown parameter :until; available parameters: id, token, attempt, now, ",
        ),
    ],
)
def test_invalid_combinations_and_parameters_are_rejected(
    custom: dict[str, str], claim: ClaimStrategy, why: str
) -> None:
    with pytest.raises(ValueError, match=re.escape(why)):
        check_custom(custom, claim, JOBS)


@pytest.mark.parametrize("custom", [LEASING, {"extend": "SELECT :id, :until"}])
def test_custom_claim_and_extend_are_rejected_for_a_fifo_table(custom: dict[str, str]) -> None:
    """FIFO order depends on the built-in claim and extend statements."""
    with pytest.raises(ValueError, match=r"is not supported for the FIFO table 'jobs', .* remove fifo=True"):
        check_custom(custom, Lease(30.0), FIFO)


def test_sqlite_rejects_custom_locks_and_a_claim_without_fetch() -> None:
    broker = SqlBroker("sqlite:///nowhere.db")
    with pytest.raises(
        ValueError, match=r"custom\['lock'\] and custom\['unlock'\] are not supported on SQLite, because a crash"
    ):
        broker.queue(JOBS, claim=KEY, custom=LOCK | UNLOCK)
    leased: Table[Any] = Table("jobs", id="id", payload="body", locked_until="until")
    with pytest.raises(ValueError, match=r"custom\['claim'\] needs custom\['fetch'\] as well on SQLite"):
        broker.queue(leased, custom=LEASING)
    broker.queue(leased, custom=LEASING | {"fetch": "SELECT body FROM jobs WHERE id = :id"})


def test_psycopg_parameters_get_casts_and_now_uses_the_server_clock() -> None:
    assert for_psycopg("SELECT :now, :until, :key, :room") == (
        "SELECT clock_timestamp(), %(until)s::timestamptz, %(key)s::text, %(room)s"
    )


# --- results


def test_claimed_ids_are_validated_and_deduplicated_in_order() -> None:
    assert ids_of([(3,), (None,), (1, "more"), (3,)], 2) == [3, 1]
    assert ids_of([(None,)], 1) == []
    with pytest.raises(OperationFailed, match="returned 2 rows, but the limit is 1; add LIMIT :limit"):
        ids_of([(1,), (2,)], 1)
    with pytest.raises(OperationFailed, match=r"must return ids, not \[1\]"):
        ids_of([([1],)], 1)


def test_only_held_and_eligible_rows_are_delivered() -> None:
    skipped = Passing(held={9}, over=frozenset())
    checked = [(0, True, 1, "until", 2), (1, None, 2, "until", 2), (3, True, 1, "until", 2)]
    assert ours_of([1, 2, 3, 1.0], checked, skipped, "missing") == [(1, "until", 2)]
    assert {key: str(why) for key, why in skipped.failed.items()} == {
        3: "the custom 'claim' statement returned the row, but it is missing",
        2: "the custom 'claim' statement returned the row, but it is not due, already finished or in another group",
    }
    with pytest.raises(OperationFailed, match="leased row 9, which is already in flight"):
        ours_of([9], [(0, True, 9, "until", 2)], skipped, "missing")


def test_fetch_results_are_validated_and_merged_into_the_row() -> None:
    row = (1, "until", 2, None, None, None)
    assert fetched(JOBS, row, ["head", "body", "more"], [(None, b"a", 1)]) == (1, "until", 2, b"a", None, None)
    row_mode: Table[Any] = Table("jobs", id="id", headers="head")
    assert fetched(row_mode, row, ["head", "more"], [(None, 1)])[6] == {"head": None, "more": 1}
    assert (
        str(fetched(row_mode, row, ["head"], [])[6]) == "the custom 'fetch' statement returned 0 rows for id 1, not 1"
    )
    incomplete = fetched(JOBS, row, ["body"], [(b"a",)])
    assert str(incomplete[3]) == "the custom 'fetch' statement returned no column 'head' for id 1; it returned body"


@pytest.mark.parametrize(("result", "expected"), [(True, True), (False, False), (1, True), (0, False)])
def test_a_lock_result_may_be_a_boolean_or_an_integer(result: object, expected: bool) -> None:
    assert yes("lock", [(result,)]) is expected


@pytest.mark.parametrize(
    ("found", "what"),
    [([], "0 rows"), ([(None,)], "None"), ([("t",)], "'t'"), ([(True,), (True,)], "2 rows"), ([()], "None")],
)
def test_other_lock_results_are_rejected(found: list[tuple[Any, ...]], what: str) -> None:
    with pytest.raises(
        OperationFailed, match=f"'unlock' statement must return one row containing true or false, not {what}"
    ):
        yes("unlock", found)
