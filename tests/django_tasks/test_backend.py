"""The backend in a project, through Django's commands. `project` has the tests that need Django 6 in their process."""

import pytest

from tests.django_tasks.projects import on_databases
from tests.support.programs import python

pytestmark = pytest.mark.slow

WITH_WORKERS = [
    "test_workers_run_each_task_once_as_the_settings_say",
    "test_only_the_chosen_queue_runs_and_by_priority",
    "test_a_deploy_keeps_the_outcome_of_a_task_that_outlasts_the_grace_period",
    "test_after_a_kill_no_task_stays_running_and_none_fails",
    "test_a_task_that_kills_its_worker_fails_alone",
    "test_a_renamed_task_fails_and_can_be_replayed",
    "test_a_cancelled_task_that_fails_is_not_retried",
    "test_an_app_of_ones_own_runs_the_tasks_beside_its_jobs",
]


def run_with_workers(project, name):
    project.environment["TEST_FILE"] = str(project.folder / "test.sqlite3")
    assert "Ran 1 test" in project.manage("test", f"test_with_workers.WithWorkers.{name}", "--noinput")


@pytest.mark.costly
@on_databases()
def test_djangos_runner_runs_tasks_inside_a_test_case(project):
    assert "\nOK" in project.manage("test", "shop", "--noinput")


def test_djangos_runner_works_in_parallel(project):
    assert "\nOK" in project.manage("test", "shop", "--parallel", "2")


def test_pytest_django_runs_tasks_too(project):
    done = project.python("-m", "pytest", "-p", "pytest_django.plugin", "--ds=settings", "--no-migrations", "shop")

    assert done.returncode == 0, done.stdout


@on_databases()
@pytest.mark.parametrize("name", WITH_WORKERS)
def test_with_workers(project, name):
    run_with_workers(project, name)


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "test_several_processes_share_the_tasks_and_reload_their_code",
        "test_the_tasks_of_a_module_that_fails_to_import_wait_for_the_next_deploy",
    ],
)
def test_with_workers_whose_code_changes(project, name):
    run_with_workers(project, name)


@on_databases("postgres")
def test_with_workers_in_an_outage(project):
    run_with_workers(project, "test_an_outage_fails_only_the_tasks_that_meet_it")


@pytest.mark.costly
@on_databases()
def test_migrate_creates_the_tables_that_are_missing_and_until_then_errors_say_so(project):
    use = """
from django.db import ProgrammingError
from django.tasks import default_task_backend as backend
for call in (note.using(queue_name="new").enqueue, backend.get_result):
    try:
        call("01a2e7d8-ae7d-72b8-b64d-632982b83de8")
    except ProgrammingError as error:
        print(error)
"""
    assert "'e-mail'" in project.manage("migrate")
    kept = project.shell("print(note.enqueue('a').id)").strip()
    queues = ["default", "e-mail", "new"]
    project.configure(TASKS={"default": {"BACKEND": "actors.django_tasks.Backend", "QUEUES": queues}})

    assert project.shell(use).count("'new' lacks its tables; run `manage.py migrate`") == 2
    assert "'new' lacks its tables" in project.manage("run_tasks", status=2)

    created = project.manage("migrate")
    assert "'new'" in created
    assert "'default'" not in created
    statuses = f"print(note.get_result({kept!r}).status, note.using(queue_name='new').enqueue('b').status)"
    assert project.shell(statuses) == "READY READY\n"


@pytest.mark.long
def test_the_tasks_can_be_in_a_second_database(project, tmp_path):
    files = {alias: str(tmp_path / f"{alias}.sqlite3") for alias in ("default", "queue")}
    entry = {
        "BACKEND": "actors.django_tasks.Backend",
        "QUEUES": ["default", "e-mail"],
        "OPTIONS": {"database": "queue"},
    }
    databases = {alias: {"ENGINE": "django.db.backends.sqlite3", "NAME": name} for alias, name in files.items()}
    project.configure(DATABASES=databases, TASKS={"default": entry})

    assert "task queue" not in project.manage("migrate")
    assert "migrate --database queue" in project.manage("run_tasks", status=2)
    assert "task queue" in project.manage("migrate", "--database", "queue")
    assert project.shell("print(note.get_result(note.enqueue('a').id).status)") == "READY\n"


def test_run_tasks_names_the_slip(project):
    project.manage("migrate")

    assert "'mail'" in project.manage("run_tasks", "--only", "mail", status=1)
    assert "concurrency" in project.manage("run_tasks", "--concurrency", "0", status=2)
    assert "--port" in project.manage("run_tasks", "--port", "high", status=2)
    assert "run_tasks" in project.shell("note.get_backend().run_waiting()", status=1)
    project.configure(TASKS={"default": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}})
    assert "actors.django_tasks.Backend" in project.manage("run_tasks", status=2)


def test_a_django_without_tasks_is_told_what_to_install(tmp_path):
    program = "import sys; sys.modules['django.tasks'] = None; import actors.django_tasks"

    assert '"django>=6.1"' in python(tmp_path, "-c", program).stderr
