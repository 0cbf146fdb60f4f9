"""Crash points find every faulty handler of `project`, accuse no sound one, and never pass without trying something."""

import re
import shutil
from pathlib import Path

import pytest

from tests.support.child_pytest import run_pytest

pytestmark = [pytest.mark.servers, pytest.mark.sqlite, pytest.mark.every_case]

PROJECT = Path(__file__).with_name("project")
UNDER_XDIST = {"arguments": ["-p", "xdist.plugin", "-n", "2"]}
UNDER_COVERAGE = {"launcher": ["-m", "coverage", "run", "--branch", "--source=shop"]}


@pytest.fixture
def project(tmp_path):
    return Path(shutil.copytree(PROJECT, tmp_path / "project"))


def lines_at_fault():
    """Return the start of the line that a report must have for each handler in `wrong.py`."""
    lines = {}
    for number, line in enumerate((PROJECT / "shop" / "wrong.py").read_text().splitlines(), 1):
        if match := re.match(r"(?:async )?def (\w+)", line):
            name = match[1]
        elif match := re.search(r"# (ran AGAIN|NEVER ran)$", line):
            lines[name] = rf"{match[1]} +shop/wrong\.py:{number}: "
    return lines


def check_verdicts(project, arguments=(), launcher=()):
    results = run_pytest(project, "test_handlers.py", *arguments, launcher=launcher)
    by_handler = {re.search(r"\[shop\.(.*)\]", name)[1]: result for name, result in results.items()}
    expected = lines_at_fault()
    assert by_handler.keys() == {f"{module}.{name}" for module in ("right", "wrong") for name in expected}
    for name, line in expected.items():
        right = by_handler[f"right.{name}"]
        assert right.outcome == "passed", right.text
        wrong = by_handler[f"wrong.{name}"]
        assert wrong.outcome == "failure", name
        assert "assert world.charges ==" in wrong.text
        assert "DIED BEFORE" in wrong.text
        assert re.search(line, wrong.text), wrong.text


def test_every_wrong_handler_is_found_and_no_right_one_is_accused(project):
    check_verdicts(project)


@pytest.mark.long
@pytest.mark.parametrize("options", [UNDER_XDIST, UNDER_COVERAGE], ids=["xdist", "coverage"])
def test_the_verdicts_are_the_same_beside_other_tools(project, options):
    check_verdicts(project, **options)


@pytest.mark.long
def test_job_sets_take_the_same_path_in_every_run(project):
    results = run_pytest(project, "test_sets.py")

    assert [each.outcome for each in results.values()] == ["passed", "passed"], results


@pytest.mark.long
def test_a_crash_ends_the_lifespan_without_its_clean_up(project):
    results = run_pytest(project, "test_lifespans.py")

    assert results
    for name, result in results.items():
        assert result.outcome == ("failure" if "wrong" in name else "passed"), (name, result.text)
        if "wrong" in name:
            assert "DIED BEFORE" in result.text
            assert ("FileExistsError" if "start_twice" in name else "assert (") in result.text


@pytest.mark.long
def test_a_crash_forgets_the_variables_of_the_application_but_not_of_the_test(project):
    results = run_pytest(project, "test_memory.py")

    for name, result in results.items():
        assert result.outcome == ("failure" if "wrong" in name else "passed"), (name, result.text)
        assert ("DIED BEFORE" in result.text) == ("wrong" in name)
    assert "reset shop.caches.seen" in results["test_wrong_reliance_on_a_cache"].text
    assert "kept shop.caches.total" in results["test_wrong_total_is_kept"].text
    assert "kept shop.caches.SharedCache.total" in results["test_wrong_class_attribute_is_kept"].text


@pytest.mark.parametrize("which", ["not long_loop", pytest.param("long_loop", marks=pytest.mark.long)])
def test_every_pass_of_a_loop_is_tried_or_reported(project, which):
    results = run_pytest(project, "test_loops.py", "-k", which)

    assert {each.outcome for each in results.values()} == {"passed"}, results


@pytest.mark.long
def test_a_crash_keeps_the_progress_of_a_tracked_job_but_not_its_result(project):
    results = run_pytest(project, "test_tracked.py")

    assert {each.outcome for each in results.values()} == {"passed"}, results


FAILURES = {
    "test_crash_is_not_passed": "no app was given it; use app.testing(crash=crash)",
    "test_nothing_is_published": "no handler ran",
    "test_finished_is_forgotten": "has not waited for its jobs",
    "test_the_last_job_is_not_waited_for[handled]": "call test.finished() after its last publish",
    "test_the_last_job_is_not_waited_for[delayed]": "call test.finished() after its last publish",
    "test_the_last_job_is_not_waited_for[in a table]": "call test.finished() after its last publish",
    "test_the_handler_is_a_mock": "none made a call in the application's own code",
    "test_the_fixture_is_requested_too_late": "name the crash fixture as a parameter",
    "test_state_is_left_over": "Only the first came to the point in job 'pay', before shop/right.py",
    "test_a_fake_is_not_reset": "has failed when it was repeated, although nothing had crashed",
    "test_a_point_does_not_come_again": "could not be tried, because the test did not come there again",
    "test_there_are_too_many_points": "publish fewer jobs",
    "test_the_assertion_follows_the_block_in_a_loop": "charges.append(delivery.message)\nAn effect that ran again",
    "test_the_crash_uses_the_only_attempt": "The handler was not called again",
    "test_a_handler_of_the_library_crashes_before_its_acknowledgement": "DIED BEFORE  the acknowledgement",
    "test_a_fixture_makes_the_assertion": "ran AGAIN",
    "test_a_message_is_published_twice": "Call 2 had an equal message:\nE     ran AGAIN",
    "test_middleware_cleans_up[trio]": 'world.unmark("running")',
    "test_middleware_cleans_up[asyncio]": 'world.unmark("running")',
}


def test_a_test_fails_with_the_reason_unless_every_point_was_tried(project):
    results = run_pytest(project, "test_slips.py", *UNDER_XDIST["arguments"])

    assert {name for name, each in results.items() if each.outcome != "passed"} == FAILURES.keys(), results
    for name, reason in FAILURES.items():
        assert reason in results[name].text
    assert "NEVER ran" not in results["test_a_message_is_published_twice"].text
    assert (project / "expensive.log").read_text() == "set up\ntorn down\n"
