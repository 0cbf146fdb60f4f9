"""A Django project that writes the tasks of a dump, or reads them. Django's settings need a process of their own.

    python tests/compat/stored_tasks.py write DATABASE
    python tests/compat/stored_tasks.py read DATABASE

`read` prints the tasks' results as JSON, from before and after a worker has run the waiting ones.
"""

import json
import os
import socket
import sys
import traceback
from datetime import UTC, datetime

import django
import trio
from django.conf import settings
from django.core.management import call_command
from django.db import connection
from django.tasks import default_task_backend, task

from actors.django_tasks import make_app

ACTION, DATABASE = sys.argv[1:]
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATABASE}},
    INSTALLED_APPS=["actors.django_tasks"],
    TASKS={"default": {"BACKEND": "actors.django_tasks.Backend", "OPTIONS": {"keep": 100 * 365 * 86400}}},
)
django.setup()


@task
def greet(name, *, times):
    return {"greetings": [f"Grüße, {name}"] * times}


@task
def fail():
    raise KeyError("sku")


async def work(**counts: int) -> None:
    async with make_app().open() as runtime:
        await runtime.wait_for("tasks_default", within=120, **counts)


def write() -> None:
    # The dump should not depend on the machine that records it, and a traceback would name its folders.
    socket.gethostname, os.getpid = lambda: "worker-1", lambda: 7
    traceback.format_exception = traceback.format_exception_only

    call_command("migrate")
    results = {"successful": greet.enqueue("Ada", times=2), "failed": fail.enqueue()}
    trio.run(lambda: work(acked=1, dead_lettered=1))
    deferred = greet.using(priority=5, run_after=datetime(2020, 1, 2, tzinfo=UTC))
    results["ready"] = deferred.enqueue("Bob", times=1)
    with connection.cursor() as cursor:
        for name, result in results.items():
            cursor.execute("INSERT INTO tickets VALUES ('tasks', %s, %s)", [name, result.id])


def describe(result) -> dict:
    times = {name: getattr(result, f"{name}_at") for name in ("enqueued", "started", "last_attempted", "finished")}
    return {
        "status": result.status,
        "call": [result.task.name, result.args, result.kwargs],
        "priority": result.task.priority,
        "run_after": result.task.run_after and result.task.run_after.isoformat(),
        "years": {name: time.year for name, time in times.items() if time},
        "workers": result.worker_ids,
        "errors": [[each.exception_class_path, each.traceback] for each in result.errors],
        "value": result.return_value if result.status == "SUCCESSFUL" else None,
    }


def results() -> dict[str, dict]:
    with connection.cursor() as cursor:
        ids = cursor.execute("SELECT message, id FROM tickets WHERE job = 'tasks'").fetchall()
    return {name: describe(default_task_backend.get_result(result_id)) for name, result_id in ids}


def read() -> None:
    before = results()
    trio.run(lambda: work(acked=1))
    json.dump([before, results()], sys.stdout)


if __name__ == "__main__":
    {"write": write, "read": read}[ACTION]()
