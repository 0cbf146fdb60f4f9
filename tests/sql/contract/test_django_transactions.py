"""One job never commits or rolls back another's Django writes. `tests.app.django_program` has the scenarios."""

import json

import pytest

from tests.app.django_program import SCENARIOS
from tests.support.programs import python
from tests.support.sql_variants import backends

ONLY_A_FAILS = {"rows": ["b"], "dead": ["a"], "warnings": 1, "remedy": True}
BOTH_SUCCEED = {"rows": ["a", "b"], "dead": [], "warnings": 1, "remedy": False}
A_SUCCEEDS_ALONE = {**BOTH_SUCCEED, "rows": ["a"]}
A_FAILS_BY_ITSELF = {**ONLY_A_FAILS, "remedy": False}
EXPECTED = {
    **{name: A_SUCCEEDS_ALONE if name.endswith("B does_nothing") else ONLY_A_FAILS for name in SCENARIOS},
    "A fails, B does_nothing": {**A_FAILS_BY_ITSELF, "rows": []},
    "A hides_an_inner_error, B does_nothing": {**A_SUCCEEDS_ALONE, "rows": ["a", "a again"]},
    "b_uses_another_database": A_SUCCEEDS_ALONE,
    "a_tries_its_transaction_again": {**BOTH_SUCCEED, "remedy": True},
    "concurrency_is_1": BOTH_SUCCEED,
    "a_runs_out_of_time": A_FAILS_BY_ITSELF,
    "a_leaves_autocommit_off": BOTH_SUCCEED,
    "a_is_drained": {**ONLY_A_FAILS, "dead": []},
    "a_schedule_has_the_transaction": {**ONLY_A_FAILS, "dead": []},
    "a_test_case_surrounds_harmless_jobs": BOTH_SUCCEED,
    "middleware_beside_asyncio": ONLY_A_FAILS,
    "sync_to_async": {**A_FAILS_BY_ITSELF, "warnings": 0},
    "async_unsafe": {**A_FAILS_BY_ITSELF, "warnings": 0},
}


@pytest.mark.slow
@pytest.mark.costly
@backends("lease")
def test_only_the_call_that_awaits_in_a_needed_transaction_fails(site, tmp_path):
    done = python(tmp_path, "-m", "tests.app.django_program", site.url)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == EXPECTED
