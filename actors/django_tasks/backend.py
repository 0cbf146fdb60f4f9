"""The backend that Django's setting `TASKS` names."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cached_property
from typing import Any

import django
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.tasks import DEFAULT_TASK_QUEUE_NAME, Task, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from actors.app.app import App
from actors.django_tasks.options import check_entry, options_for
from actors.django_tasks.results import describe, from_status
from actors.django_tasks.running import Runner
from actors.django_tasks.stored import Call, Runs, declare, job_of
from actors.django_tasks.tables import explaining_missing_table, tables_of
from links.sql import SqlBroker, insert, status
from settlement.tickets import UnknownTicket
lazy from actors.django_tasks.testing import run_waiting


class Backend(BaseTaskBackend):
    """Keeps Django's tasks in one of the project's databases, from which `manage.py run_tasks` runs them.

    `enqueue` joins the current transaction on that database. Deferring, priorities, async tasks and results work. A
    task that has failed is a dead letter, and can be retried. A cancelled one is `FAILED` too, with `NoResult` as its
    last error. Of a task's exceptions, the latest 20 are kept.

    A task whose worker has died runs again, even past `max_attempts`. It fails when its worker has died on its sixth
    attempt, or two attempts past `max_attempts` if that is later.

    `task_finished` is sent after a task's last attempt, just before the result is stored. It is not sent for a task
    that was cancelled before it began, or that has killed its worker.

    The entry's `OPTIONS` can have these keys:

    * `max_attempts`, which is 1 by default, and `concurrency`, `on_error`, `failures`, `rate`, `lease` and
      `stuck_after`, as for `App.handle`. They apply to each queue.
    * `claim_ahead`, as for `App.handle`, but True by default. With False, a crash repeats only the running tasks.
    * `keep`, as for `TrackedJob`: how long results are kept. The default is seven days.
    * `queues`: a dictionary that gives some of the `QUEUES` other values for those options.
    * `database`: a key of `DATABASES`. The default is `"default"`.
    * `broker`: a dictionary of options for `SqlBroker.from_django`, such as `poll_interval`.

    Attributes:
        database: The key of its database in `DATABASES`.
    """

    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: Mapping[str, Any]) -> None:
        super().__init__(alias, params)
        if isinstance(params.get("QUEUES"), str):
            raise ImproperlyConfigured(f"TASKS[{alias!r}]['QUEUES'] must be a list of names, not a string")
        self.database: str = self.options.get("database", "default")

    @property
    def queue_names(self) -> list[str]:
        """The queues that have tables. If `QUEUES` is empty, only the default one has."""
        return sorted(self.queues) or [DEFAULT_TASK_QUEUE_NAME]

    @cached_property
    def broker(self) -> SqlBroker:
        """The broker for the backend's database, which has connections of its own."""
        return SqlBroker.from_django(self.database, **self.options.get("broker", {}))

    def enqueue(  # pyright: ignore[reportIncompatibleMethodOverride] -- Django's abstract method has an empty body
        self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult:
        """Store a call of a task, in the current transaction if there is one. `Task.enqueue` calls this.

        Raises:
            InvalidTask: The queue is not in `QUEUES`, or a worker could not import the task.
            TypeError: An argument would not arrive unchanged as JSON. Django raises `ValueError` for some bytes.
            django.db.Error: The database has refused the task, for example because `migrate` has not run.
        """
        self.validate_task(task)
        queue = task.queue_name
        refusal = f"{task.module_path} was not enqueued"
        if queue not in self.queue_names:
            raise InvalidTask(f"{refusal}, because the queue {queue!r} has no tables; list it in QUEUES, and migrate")
        _check_importable(task)
        run_after = None if task.run_after is None else _in_utc(task.run_after)
        priority = int(task.priority)
        try:
            call = Call(
                task.module_path,
                normalize_json(args),  # pyright: ignore[reportArgumentType] -- a sequence becomes a list
                normalize_json(kwargs),  # pyright: ignore[reportArgumentType] -- a mapping becomes a dict
                priority,
                run_after,
                datetime.now(UTC),
            )
            with explaining_missing_table(self.database, queue, refusal):
                # Django runs higher priorities first, and a job runs lower ones first.
                ticket = insert(connections[self.database], job_of(queue), call, priority=-priority, due=run_after)
        except TypeError as error:
            raise TypeError(
                f"{refusal}: {error}. Pass only text, finite numbers, booleans, None, lists, and dictionaries whose "
                "keys are text. For a model, pass its primary key, and for a date or a UUID, its text"
            ) from error
        result = describe(task, ticket.id, call, Runs(), TaskResultStatus.READY)
        task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Read what has become of a task. A running task can be `READY` for its first quarter of a second.

        Raises:
            TaskResultDoesNotExist: No task has this id, or its result has expired.
        """
        for queue in self.queue_names:
            try:
                ticket = job_of(queue).ticket(result_id)
            except UnknownTicket:
                break
            with explaining_missing_table(self.database, queue, "the task's result was not read"):
                found = status(connections[self.database], ticket)
            if found is not None:
                return from_status(found, self.alias, queue)
        raise TaskResultDoesNotExist(result_id)

    def handle(self, app: App[Any], **options: Any) -> None:
        """Give an app of your own a handler for each queue, so that its workers run the tasks beside its jobs.

        The tasks stay in Django's database, whatever the app's broker is. Each runs in a thread, on either event loop.

        Args:
            app: The app.
            **options: Values that replace those of `OPTIONS` for every queue. `limited_by`, `middleware` and
                `on_dead_letter` of `App.handle` work too.

        Raises:
            ImproperlyConfigured: An option is unknown, or the name of a queue is unusable.
            ValueError: An option is invalid, or the app has one of the queues already.
        """
        for queue, runner in self._runners(options).items():
            of_handler = dict(runner.options)
            of_job = {"keep": of_handler.pop("keep")} if "keep" in of_handler else {}
            app.handle(declare(queue, broker=self.broker, **of_job), **of_handler)(runner.handle)

    def run_waiting(self, *, until: datetime | None = None) -> list[TaskResult]:
        """In a test, run the waiting tasks of all queues, and then those that they enqueue.

        They run in the calling thread, and so inside the transaction of a `TestCase`. A task that fails is retried as
        in a worker, but at once. Its exception is logged and stored, and not raised here.

        Args:
            until: Tasks whose `run_after` is later keep waiting. The default is `django.utils.timezone.now()`.

        Returns:
            The result of each task, in the order in which they ran.

        Raises:
            RuntimeError: No test with a test database is running, or tasks keep enqueueing further ones.
        """
        return run_waiting(self, self._runners({}), _in_utc(until or timezone.now()))

    def _runners(self, overrides: Mapping[str, Any]) -> dict[str, Runner]:
        queues = self.queue_names
        check_entry(self.alias, queues, self.options)
        return {queue: Runner(self, queue, options_for(queue, self.options, overrides)) for queue in queues}

    def check(self, **_options: object) -> list[checks.Error]:
        """Return the problems of the backend's settings, for Django's system checks."""
        return [checks.Error(text, id="trio_settlement.E001") for text in self._problems()]

    def _problems(self) -> Iterator[str]:
        entry = f"TASKS[{self.alias!r}]"
        if not apps.is_installed("actors.django_tasks"):
            yield f"{entry} needs 'actors.django_tasks' in INSTALLED_APPS, which has its tables and run_tasks"
        if self.database not in connections:
            yield f"{entry} has the database {self.database!r}, which is not a key of DATABASES"
        try:
            self.handle(App(self.broker))
        except ImproperlyConfigured as error:
            yield str(error)
            return
        except (TypeError, ValueError) as error:
            yield f"{entry} has an invalid option: {error}"
        owners = {model._meta.db_table.lower(): model._meta.label for model in apps.get_models()}  # noqa: SLF001
        for queue in self.queue_names:
            for table in tables_of(queue):
                if owner := owners.get(table.lower()):
                    yield f"{entry}: the queue {queue!r} needs the table {table}, which {owner} has; rename the queue"
        for other in backends():
            if other.alias < self.alias and (shared := {*other.queue_names} & {*self.queue_names}):
                yield f"{entry} and TASKS[{other.alias!r}] share the queue {min(shared)!r}; give each its own QUEUES"


def backends() -> list[Backend]:
    """Return those of the project's backends that are ours."""
    return [each for each in task_backends.all() if isinstance(each, Backend)]


def make_app(**options: Any) -> App[None]:
    """Set Django up if necessary, and return an app that runs the tasks of every `Backend` in `TASKS`.

    This is what `run_tasks` runs. It also lets the commands reach the tasks, as in
    `trio-settlement dead replay actors.django_tasks:make_app`, if `DJANGO_SETTINGS_MODULE` is set.

    Args:
        **options: As for `Backend.handle`.

    Raises:
        ImproperlyConfigured: `TASKS` has no such backend, or has an unknown option.
    """
    if not apps.ready:
        django.setup()
    ours = backends()
    if not ours:
        raise ImproperlyConfigured(
            'no task can be run, because the settings lack TASKS = {"default": {"BACKEND": '
            '"actors.django_tasks.Backend"}}'
        )
    app = App(ours[0].broker)
    for backend in ours:
        backend.handle(app, **options)
    return app


def _check_importable(task: Task) -> None:
    """Raise `InvalidTask` if a worker would not find a task under its function's name."""
    try:
        is_found = import_string(task.module_path) is not task.func
    except ImportError:
        is_found = False
    if not is_found:
        raise InvalidTask(
            f"{task.module_path} was not enqueued, because a worker would find no task under that name; put @task on "
            "a function at the top level of a module"
        )


def _in_utc(time: datetime) -> datetime:
    """Convert a time, which is in the project's `TIME_ZONE` if it is naive."""
    if timezone.is_naive(time):
        time = timezone.make_aware(time, timezone.get_default_timezone())
    return time.astimezone(UTC)
