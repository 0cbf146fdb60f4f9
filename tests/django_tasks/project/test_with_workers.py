"""Tests in which `run_tasks`, or an app of the user's own, runs the tasks."""

import os
import signal
import subprocess
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from unittest import skipUnless
from urllib.parse import urlsplit

import pytest
from django.db import connection, transaction
from django.tasks import default_task_backend as backend
from django.tasks.exceptions import InvalidTask
from django.test import TransactionTestCase
from django.utils import timezone
from shop import tasks
from shop.models import Note
from shop.test_in_a_transaction import cancel_task, notes

from actors import App, Job, NoResult
from links.sql import SqlBroker

SHORT_LEASE = '{"TASKS": {"default": {"BACKEND": "actors.django_tasks.Backend", "QUEUES": ["default", "e-mail"], \
"OPTIONS": {"lease": 3}}}}'


def until(condition):
    for _ in range(6000):
        if condition():
            return
        time.sleep(0.02)
    raise AssertionError("The condition did not become true.")


def status_of(result):
    result.refresh()
    return result.status


def ended(result):
    until(lambda: status_of(result) in ("SUCCESSFUL", "FAILED"))
    return result


class WithWorkers(TransactionTestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.log = self.folder / "log"
        self.gate = self.folder / "gate"
        self.began = self.folder / "gate.began"
        url = urlsplit(os.environ["DATABASE_URL"])
        self.url = f"{url.scheme}://{url.netloc}/{connection.settings_dict['NAME']}"

    def start(self, *arguments, **variables):
        """Start Python on the test database, and kill it after the test."""
        log = self.enterContext(self.log.open("a"))
        environment = {**os.environ, "DATABASE_URL": self.url, "DJANGO_SETTINGS_MODULE": "settings", **variables}
        process = subprocess.Popen([sys.executable, *arguments], env=environment, stdout=log, stderr=log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def worker(self, *options, **variables):
        return self.start("manage.py", "run_tasks", *options, **variables)

    def test_workers_run_each_task_once_as_the_settings_say(self):
        with transaction.atomic():
            results = [tasks.note.enqueue(str(number)) for number in range(40)]
        results.append(tasks.note_async.enqueue("async"))
        failed = tasks.fail.enqueue()
        unstorable = tasks.give.enqueue("model")
        retried = tasks.succeed_at.enqueue(2)
        deferred = tasks.echo.using(run_after=timezone.now() + timedelta(seconds=4)).enqueue(1)

        workers = [self.worker("--concurrency", "2") for _ in range(2)]

        assert {(ended(each).status, each.attempts) for each in results} == {("SUCCESSFUL", 1)}
        assert Note.objects.count() == 41
        assert [error.exception_class for error in ended(failed).errors] == [ValueError]
        assert [error.exception_class for error in ended(unstorable).errors] == [TypeError]
        assert (ended(retried).return_value, retried.attempts, len(retried.errors)) == (retried.id, 2, 1)
        assert ended(deferred).started_at >= deferred.task.run_after
        assert int(deferred.worker_ids[0].rpartition(":")[2]) in [each.pid for each in workers]

    def test_only_the_chosen_queue_runs_and_by_priority(self):
        other = tasks.note.enqueue("other")
        results = [tasks.note.using(priority=each, queue_name="e-mail").enqueue(str(each)) for each in (-1, 1, 0)]

        self.worker("--only", "e-mail")

        assert all(map(ended, results))
        assert notes() == ["1", "0", "-1"]
        assert status_of(other) == "READY"

    def test_a_deploy_keeps_the_outcome_of_a_task_that_outlasts_the_grace_period(self):
        succeeding = tasks.wait_for.enqueue(str(self.gate))
        failing = tasks.wait_for.enqueue(str(self.gate), then_fail=True)
        waiting = tasks.note.enqueue("a")
        old = self.worker("--concurrency", "2", "--grace", "0")
        until(lambda: status_of(succeeding) == status_of(failing) == "RUNNING")
        assert status_of(waiting) == "READY"

        old.terminate()
        until(lambda: "grace period" in self.log.read_text())
        self.gate.touch()

        assert old.wait(120) == 0
        assert status_of(succeeding) == "SUCCESSFUL"
        assert (status_of(failing), failing.errors[0].exception_class) == ("FAILED", ValueError)
        self.worker()
        assert (ended(waiting).status, waiting.attempts) == ("SUCCESSFUL", 1)
        assert self.began.read_text() == "xx"

    def test_after_a_kill_no_task_stays_running_and_none_fails(self):
        running = tasks.wait_for.enqueue(str(self.gate))
        others = [tasks.note.enqueue(str(number)) for number in range(3)]
        killed = self.worker(SETTINGS=SHORT_LEASE)
        until(lambda: status_of(running) == "RUNNING")

        killed.kill()

        until(lambda: status_of(running) == "READY")
        self.worker("--concurrency", "2")
        until(lambda: status_of(running) == "RUNNING" and running.attempts == 2)
        others.append(tasks.note.enqueue("beside the repeated one"))
        assert {ended(each).status for each in others} == {"SUCCESSFUL"}
        assert status_of(running) == "RUNNING"
        self.gate.touch()
        assert ended(running).status == "SUCCESSFUL"

    def test_a_task_that_kills_its_worker_fails_alone(self):
        killer = tasks.kill_worker.enqueue()
        other = tasks.note.enqueue("a")

        for _ in range(6):  # as often as a job with its default attempts, which would otherwise outlast the other task
            assert self.worker(SETTINGS=SHORT_LEASE).wait(120) == -signal.SIGKILL
        self.worker()

        assert (ended(killer).status, killer.errors[-1].exception_class) == ("FAILED", NoResult)
        assert ended(other).status == "SUCCESSFUL"

    def test_several_processes_share_the_tasks_and_reload_their_code(self):
        results = [tasks.wait_for.enqueue(str(self.gate)) for _ in range(2)]
        parent = self.worker("--processes", "2", "--reload")
        until(lambda: {*map(status_of, results)} == {"RUNNING"})
        self.gate.touch()
        workers = {ended(each).worker_ids[0] for each in results}
        assert len(workers) == 2

        source = Path(tasks.__file__)
        edited = self.folder / "edited"
        edited.write_text(source.read_text().replace("return [args, kwargs]", "return 'edited'"))
        edited.replace(source)

        until(lambda: self.log.read_text().count("consuming from") >= 4)
        later = ended(tasks.echo.enqueue())
        assert later.return_value == "edited"
        workers.add(later.worker_ids[0])
        parent.terminate()
        assert parent.wait(120) == 0, self.log.read_text()
        for worker in workers:
            with pytest.raises(ProcessLookupError):
                os.kill(int(worker.rpartition(":")[2]), 0)

    def test_the_tasks_of_a_module_that_fails_to_import_wait_for_the_next_deploy(self):
        results = [tasks.note.enqueue(str(number)) for number in range(5)]
        source = Path(tasks.__file__)
        working = source.read_text()
        source.write_text(f"import left_out_of_the_image\n{working}")
        broken = self.worker(SETTINGS='{"DEBUG": true}')
        until(lambda: "left_out_of_the_image" in self.log.read_text())
        broken.terminate()
        assert broken.wait(120) == 0
        assert {*map(status_of, results)} == {"READY"}

        source.write_text(working)
        self.worker(SETTINGS='{"DEBUG": true}')

        assert {(ended(each).status, each.attempts) for each in results} == {("SUCCESSFUL", 1)}
        assert self.log.read_text().count("state=RUNNING") == len(results)

    def test_a_renamed_task_fails_and_can_be_replayed(self):
        result = tasks.note.enqueue("a")
        program = "import django; django.setup(); from shop import tasks; del tasks.note; "
        program += "from django.core.management import call_command; call_command('run_tasks', concurrency=2)"
        without_it = self.start("-c", program)
        assert ended(result).errors[0].exception_class is InvalidTask
        without_it.terminate()
        assert without_it.wait(120) == 0

        replay = ["dead", "replay", "actors.django_tasks:make_app", "-s", "tasks_default", "--all", "--yes"]
        assert self.start("-m", "actors.cli", *replay).wait(120) == 0, self.log.read_text()
        assert status_of(result) == "READY"
        self.worker()

        assert (ended(result).return_value, result.attempts, len(result.errors)) == ("a", 2, 1)

    def test_a_cancelled_task_that_fails_is_not_retried(self):
        result = tasks.wait_for.using(queue_name="e-mail").enqueue(str(self.gate), then_fail=True)
        self.worker()
        until(lambda: status_of(result) == "RUNNING")

        cancel_task(result)
        self.gate.touch()

        assert ended(result).errors[-1].exception_class is NoResult
        assert self.began.read_text() == "x"

    @skipUnless(connection.vendor == "postgresql", "only PostgreSQL can refuse the connections of one database")
    def test_an_outage_fails_only_the_tasks_that_meet_it(self):
        first = tasks.note_after.enqueue(str(self.gate), "first")
        others = [tasks.note.enqueue(str(number)) for number in range(5)]
        self.worker()
        until(self.began.exists)
        name = connection.settings_dict["NAME"]

        with connection._nodb_cursor() as cursor:
            cursor.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false')
            try:
                self.gate.touch()
                until(lambda: "delivery" in self.log.read_text() and first.id in self.log.read_text())
                time.sleep(1)  # Without the guard, the others fail within milliseconds.
            finally:
                cursor.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')

        assert ended(first).status == "FAILED"
        assert {(ended(each).status, each.attempts) for each in others} == {("SUCCESSFUL", 1)}

    def test_an_app_of_ones_own_runs_the_tasks_beside_its_jobs(self):
        for loop in ("trio", "asyncio"):
            nightly = Job("nightly", str)
            app = App(SqlBroker.from_django(), loop=loop)
            backend.handle(app, concurrency=4)

            @app.handle(nightly)
            def enqueue(delivery):
                tasks.note.enqueue(delivery.message)
                tasks.note_async.enqueue(f"{delivery.message}, async")

            with self.subTest(loop), app.testing(broker=app.broker) as test:
                test.publish(nightly, loop)
                retried = tasks.succeed_at.enqueue(3)
                test.finished()

                assert {loop, f"{loop}, async"} <= set(notes())
                assert (status_of(retried), len(retried.errors)) == ("SUCCESSFUL", 2)
