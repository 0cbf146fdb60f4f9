"""Calls a task, keeps the record of its attempts, and sends Django's signals."""

import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final

import trio
from django.db import InterfaceError, OperationalError, connections
from django.tasks import TaskContext, TaskResult, TaskResultStatus
from django.tasks.signals import task_finished, task_started

from actors.app.building import MAX_ATTEMPTS
from actors.django_tasks.results import describe, import_error_of, task_of
from actors.django_tasks.stored import Call, Runs, as_result
from actors.django_tasks.tables import tables_of
from actors.tracked_jobs import set_progress
from links.abc import log
from settlement import Ack, DeadLetter, Delivery, Drop, Policy, Retry, RetryAfter
from settlement.policy import Answer, positive

_OUTAGE: Final = (InterfaceError, OperationalError)
_AFTER_OUTAGE: Final = RetryAfter(1, counted=False)
_UNTIL_NEXT_IMPORT: Final = 10.0
"""The seconds for which a task waits if this worker cannot import its module."""


class Runner:
    """Runs the tasks of one queue.

    Attributes:
        options: The options of the queue's job and handler.
    """

    def __init__(self, backend: Any, queue: str, options: Mapping[str, Any]) -> None:
        self._sender = type(backend)
        self._backend: str = backend.alias
        self._database: str = backend.database
        self._queue = queue
        self.options = dict(options)
        self._max_attempts: int = options["max_attempts"]
        responses = {name: self.options.pop(name) for name in ("on_error", "failures") if name in options}
        self._policy = Policy(max_attempts=self._max_attempts, dead_letter=tables_of(queue).failed, **responses)
        # The job has spare attempts, which only a crash can reach. Otherwise one killed worker would take all of its
        # tasks past the default limit, and the next worker would stop its other threads to run each of them alone.
        # With fewer attempts than the app's other jobs, a task would fail before the message that kills its worker.
        with_crashes = max(positive("max_attempts", self._max_attempts) + 1, MAX_ATTEMPTS)
        self.options |= {"max_attempts": with_crashes, "on_error": self._respond}
        self._may_lack_database = False
        self._broken_until: dict[str, float] = {}
        """For each task whose module has failed to import, when to try that again."""

    def handle(self, delivery: Delivery[Call]) -> object:
        """Run a task in one of a worker's threads. Cancellation: raised only before the task has begun."""
        if self._may_lack_database and not self._reaches_database():
            return _AFTER_OUTAGE
        if self._is_broken(delivery.message):
            return RetryAfter(_UNTIL_NEXT_IMPORT, counted=False)

        def report(runs: Runs) -> None:
            if runs.failed_at is None:
                set_progress(delivery, runs)
            else:  # In this thread, a shutdown would make it raise, and the task would be repeated.
                trio.from_thread.run_sync(set_progress, delivery, runs)

        try:
            return self.run(delivery.ticket.id, delivery, report)
        except _OUTAGE:
            self._may_lack_database = True
            raise

    def _is_broken(self, call: Call) -> bool:
        """Return whether a task's module fails to import. A bad deploy would otherwise fail all the waiting tasks."""
        if self._broken_until and time.monotonic() < self._broken_until.get(call.path, 0):
            return True
        error = import_error_of(call)
        if error is not None:
            self._broken_until[call.path] = time.monotonic() + _UNTIL_NEXT_IMPORT
            log.error(
                "the module of the task %s cannot be imported, so its calls keep waiting, without using an attempt. "
                "Fix this error, and restart the worker",
                call.path,
                exc_info=error,
            )
        return error is not None

    def _reaches_database(self) -> bool:
        """Try Django's connection. In an outage, all the tasks that a worker has taken would otherwise fail in turn."""
        try:
            with connections[self._database].cursor() as cursor:
                cursor.execute("SELECT 1")
        except _OUTAGE:
            return False
        self._may_lack_database = False
        return True

    def run(self, result_id: str, delivery: Delivery[Call], report: Callable[[Runs], None]) -> Any:
        """Make one attempt, and return the task's result or raise its exception. `report` gets each new record.

        If the task returns a value that cannot be stored, this returns `DeadLetter`, since a retry would repeat
        finished work.
        """
        call = delivery.message
        task = task_of(call, self._backend, self._queue)
        result_with = partial(describe, task, result_id, call)
        runs = (delivery.progress or Runs()).begun(datetime.now(UTC))
        report(runs)

        def fail(error: BaseException, status: TaskResultStatus) -> None:
            """Record an exception. Call this in its `except` clause, where receivers expect the signal."""
            failed = runs.failed(error, datetime.now(UTC))
            report(failed)
            if status != TaskResultStatus.READY:
                self._announce(result_with(failed, status, finished_at=failed.failed_at))

        try:
            running = result_with(runs, TaskResultStatus.RUNNING)
            task_started.send(self._sender, task_result=running)
            context = [TaskContext(task_result=running)] if task.takes_context else []
            returned = task.call(*context, *running.args, **running.kwargs)
        except trio.Cancelled:
            raise
        except BaseException as error:
            fail(error, self.status_after(delivery, error))
            raise
        try:
            value = as_result(call, returned)
        except TypeError as error:
            fail(error, TaskResultStatus.FAILED)
            return DeadLetter(str(error))
        self._announce(result_with(runs, TaskResultStatus.SUCCESSFUL, finished_at=datetime.now(UTC), value=value))
        return value

    def _announce(self, result: TaskResult) -> None:
        task_finished.send_robust(self._sender, task_result=result)  # A receiver's error must not repeat the task.

    def _respond(self, delivery: Delivery[Call], error: Exception) -> Answer:
        """Choose the response to a task's exception, and apply the queue's `max_attempts` to it."""
        answer = self._policy.failed(delivery, error)
        is_counted = isinstance(answer, Retry) or (isinstance(answer, RetryAfter) and answer.counted)
        return DeadLetter() if is_counted and delivery.attempt >= self._max_attempts else answer

    def status_after(self, delivery: Delivery[Call], error: BaseException) -> TaskResultStatus:
        """Return what becomes of a task that has raised an exception."""
        answer = self._respond(delivery, error if isinstance(error, Exception) else RuntimeError(error))
        if isinstance(answer, Ack):
            return TaskResultStatus.SUCCESSFUL
        return TaskResultStatus.FAILED if isinstance(answer, DeadLetter | Drop) else TaskResultStatus.READY
