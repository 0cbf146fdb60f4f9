"""Custom statements: parameter parsing and the validation of their results."""

from __future__ import annotations

from typing import Any

import pytest
from links.sql.custom import check_custom, fetched, for_psycopg, ids_of, ours_of, yes
from links.sql.foreign_keys import ForeignKey, review
from links.sql.jobs import Passing

from links.errors import OperationFailed
from links.sql import RowLock, Table
from settlement import Policy

pytestmark = pytest.mark.sqlite

JOBS: Table[Any] = Table("jobs", id="id", payload="body", headers="head")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("DELETE FROM t WHERE id = :id", "DELETE FROM t WHERE id = %(id)s"),
        ("UPDATE t SET a = now()::date, b = :now", "UPDATE t SET a = now()::date, b = clock_timestamp()"),
        ("SELECT ':id', \":id\", 10 % 3, :id::text -- :id", "SELECT ':id', \":id\", 10 %% 3, %(id)s::text -- :id"),
        ("SELECT $$ :id $$, $a$ :b $$ $a$,  || :group", "SELECT $$ :id $$, $a$ :b $$ $a$,  || %(group)s"),
        ("SELECT /* :id\n */ :attempt, :delay, :token", "SELECT /* :id\n */ %(attempt)s, %(delay)s, %(token)s"),
    ],
)
def test_colons_in_strings_identifiers_comments_and_casts_are_not_parameters(text: str, expected: str) -> None:
    assert check_custom({"ack": text}, RowLock(), Table("t", id="id")) == {"ack": text}
    assert for_psycopg(text) == expected


def test_psycopg_parameters_get_casts_and_now_uses_the_server_clock() -> None:
    assert for_psycopg("SELECT :now, :until, :key, :room") == (
        "SELECT clock_timestamp(), %(until)s::timestamptz, %(key)s::text, %(room)s"
    )


def test_custom_statements_are_not_checked_against_foreign_keys() -> None:
    keys = [ForeignKey("notes", "CASCADE"), ForeignKey("tags", "RESTRICT")]
    found = review(
        keys, Table("jobs", id="id"), Policy(max_attempts=1, dead_letter="dead"), {"ack", "drop", "dead_letter"}
    )
    assert (found.refusal, found.warnings) == (None, [])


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
