"""The admin's pages for tasks, through Django's test client. It needs the second backend, and SQLite in a file."""

# ruff: noqa: S608 -- the names are the test's own

import html
import json
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import trio
from asgiref.sync import sync_to_async
from django.contrib import admin
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.contrib.auth.models import Permission, User
from django.db import connection, transaction
from django.tasks import task_backends
from django.test import Client, TransactionTestCase, override_settings
from django.utils import timezone
from shop.tasks import echo, fail, succeed_at, wait_for

from actors.admin import DeadLetters
from actors.django_tasks import make_app
from actors.django_tasks.admin import StoredTask, changes, listing

LIST = "/admin/trio_settlement/storedtask/"
LATER = datetime(2100, 7, 1, 10, 0, tzinfo=UTC)
PLACES = ({}, {"queue_name": "e-mail"}, {"backend": "other", "queue_name": "reports"})
MARKUP = "<img src=x onerror=alert(1)>"


def run_waiting():
    for backend in task_backends.all():
        backend.run_waiting()


def failed_tasks(number, **options):
    ids = [fail.using(**options).enqueue().id for _ in range(number)]
    run_waiting()
    return ids


def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


@contextmanager
def worker():
    stop = threading.Event()

    async def work():
        async with make_app(concurrency=1).open():
            await trio.to_thread.run_sync(stop.wait)

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(trio.run, work)
        try:
            yield
        finally:
            stop.set()
            running.result()


def execute(statement, *values):
    with connection.cursor() as cursor:
        cursor.execute(statement, values)


def text_of(response):
    assert response.status_code == 200
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", response.text)).split())


def messages_of(response):
    return [str(each) for each in response.context["messages"]]


class Pages(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        self.client.force_login(User.objects.create_superuser("root"))
        self.enterContext(patch.object(changes, "TIME_LIMIT", 600))  # The machine may be slow.

    def log_in_with(self, *verbs):
        user = User.objects.create_user("-".join(("may", *verbs)), is_staff=True)
        user.user_permissions.set(Permission.objects.get(codename=f"{verb}_storedtask") for verb in verbs)
        self.client.force_login(user)

    def states(self, **parameters):
        return {each.pk: each.summary.state for each in self.client.get(LIST, parameters).context["cl"].result_list}

    def walk(self, **parameters):
        """Follow the links to the last page, and return the ids on all pages."""
        ids = []
        with patch.object(admin.site.get_model_admin(StoredTask), "list_per_page", 2):
            page = self.client.get(LIST, parameters).context["cl"]
            while True:
                assert not page.queues.problems
                ids += [each.pk for each in page.result_list]
                if page.next_url is None:
                    return ids
                page = self.client.get(LIST + page.next_url).context["cl"]

    def act(self, verb, *ids, **more):
        data = {"action": f"{verb}_selected", "_selected_action": ids, "index": 0, **more}
        return self.client.post(LIST, data, follow=True)

    def test_the_pages_of_a_list_have_each_of_its_tasks_once_and_in_order(self):
        def enqueue(task, **options):
            return [task.using(**place, **options).enqueue().id for _ in range(2) for place in PLACES]

        expected = {"successful": enqueue(echo), "failed": enqueue(fail)}
        run_waiting()
        expected["cancelled"] = enqueue(echo)
        self.act("cancel", *expected["cancelled"])
        low = enqueue(echo, priority=-1)
        high = enqueue(echo, priority=7)
        last = enqueue(echo, priority=7, run_after=LATER + timedelta(microseconds=1))
        first = enqueue(echo, run_after=LATER)
        expected |= {"waiting": high + low, "deferred": first + last, "running": []}

        everything = sorted((each for ids in expected.values() for each in ids), reverse=True)
        assert self.walk() == everything
        for state, ids in expected.items():
            listed = self.walk(state=state)
            assert sorted(listed) == sorted(ids), state
            if state in ("waiting", "deferred"):
                assert {*listed[:6]} == {*ids[:6]}
            assert {*self.states(state=state).values()} <= {state}
            assert f"{state.capitalize()} ({len(ids)})" in text_of(self.client.get(LIST))
            assert sorted(self.walk(state=state, queue="reports")) == sorted(ids[2::3])
        with patch.object(listing, "MOST_SEARCHED", 5):
            assert self.walk(q="tasks.FAIL") == sorted(expected["failed"], reverse=True)
            assert "Found 0 among the first 5 tasks Search further" in text_of(self.client.get(LIST, {"q": "fail"}))
        assert self.walk(q=f" {low[2].upper()} ") == [low[2]]

    def test_counts_are_bounded(self):
        with transaction.atomic():
            for _ in range(1001):
                echo.enqueue()
        assert "Waiting (1,000+)" in text_of(self.client.get(LIST))

    def test_running_tasks_are_found_and_only_kept_from_being_retried(self):
        with TemporaryDirectory() as folder, worker():
            gate = Path(folder, "gate")
            try:
                running = wait_for.using(queue_name="e-mail", priority=-5).enqueue(str(gate), then_fail=True).id
                until(lambda: self.states(state="running") == {running: "running"})
                [message] = messages_of(self.act("cancel", running))
                assert message.startswith("1 task was already with a worker")
                assert self.states(state="running") == {running: "cancelling"}
            finally:
                gate.touch()
            until(lambda: self.states() == {running: "cancelled"})
            assert Path(f"{gate}.began").read_text() == "x"

    def test_more_running_tasks_than_the_first_look_covers_are_found(self):
        ids = [echo.enqueue().id for _ in range(9)]
        execute(
            "UPDATE tasks_default SET locked_until = due + "
            + ("3600" if connection.vendor == "sqlite" else "INTERVAL '1' HOUR")
        )
        with patch.object(listing, "LEAST_HEAD", 2), patch.object(listing, "MOST_COUNTED", 2):
            assert self.states(state="running") == dict.fromkeys(ids, "held")
        assert self.states(state="waiting") == {}

    def test_what_a_worker_has_stored_is_shown_as_text_without_credentials(self):
        secret = f"{MARKUP} postgres://ann:hunter2@db/shop"
        with worker():
            failed = fail.enqueue(secret).id
            finished = echo.enqueue(secret, "x" * 20 + "amqp://ann:hunter2" + "2" * 3000 + "@host").id
            retried = succeed_at.enqueue(9).id
            until(lambda: {failed: "failed", finished: "successful"}.items() <= self.states().items())
            until(lambda: "ConnectionError: attempt" in text_of(self.client.get(LIST, {"q": retried})))
        for url in (LIST, f"{LIST}{failed}/change/", f"{LIST}{finished}/change/"):
            response = self.client.get(url)
            assert MARKUP in text_of(response)
            assert MARKUP not in response.text
            assert "hunter2" not in response.text
        assert f"ValueError: {MARKUP}" in text_of(self.client.get(LIST))
        assert "Traceback (most recent call last)" in text_of(self.client.get(f"{LIST}{failed}/change/"))

    def test_times_are_in_the_current_zone(self):
        deferred = echo.using(run_after=LATER).enqueue().id
        for use_tz in (True, False):
            with override_settings(USE_TZ=use_tz):
                for url in (LIST, f"{LIST}{deferred}/change/"):
                    assert "Deferred until 2100-07-01 12:00:00" in text_of(self.client.get(url))
        with timezone.override("Asia/Tokyo"):
            assert "Deferred until 2100-07-01 19:00:00" in text_of(self.client.get(LIST))

    def test_large_renamed_and_unreadable_tasks_are_listed(self):
        large = echo.enqueue("x" * 500_000).id
        renamed, unreadable, *_ = failed_tasks(3)
        call = {"path": "gone.away", "args": [], "kwargs": {}, "priority": 0, "run_after": None}
        body = json.dumps({**call, "enqueued_at": LATER.isoformat()}).encode()
        execute("UPDATE dead_tasks_default SET body = %s WHERE ticket = %s", body, renamed)
        execute(
            "UPDATE dead_tasks_default SET body = %s, progress = %s, headers = '7' WHERE ticket = %s",
            *(b"\xff", b"[" * 9999, unreadable),
        )
        response = self.client.get(LIST)
        assert len(response.content) < 30_000
        for text in ("shop.tasks.echo (…)", "gone.away", "(unreadable task)", "ValueError: no stock"):
            assert text in text_of(response)
        assert len(self.client.get(f"{LIST}{large}/change/").content) < 300_000
        assert "gone.away" in text_of(self.client.get(f"{LIST}{renamed}/change/"))
        assert "Unreadable" in text_of(self.client.get(f"{LIST}{unreadable}/change/"))
        assert messages_of(self.act("delete", unreadable, post="yes")) == ["1 task was deleted."]

    def test_a_missing_table_hides_only_its_queue(self):
        other = echo.using(queue_name="e-mail").enqueue().id
        execute("ALTER TABLE done_tasks_default RENAME TO elsewhere")
        try:
            with transaction.atomic():
                assert self.states() == {other: "waiting"}
            assert "manage.py migrate" in text_of(self.client.get(LIST))
            assert "1 task was cancelled." in messages_of(self.act("cancel", other))
        finally:
            execute("ALTER TABLE elsewhere RENAME TO done_tasks_default")

    def test_wrong_parameters_do_no_harm(self):
        waiting = echo.enqueue().id
        for key in ("2", "x", f"0_999999999999_1_{waiting}", f"0_-99999999999_1_{waiting}", "0_0_0_" + "\0" * 36):
            assert self.states(state="waiting", p=key, o="1", all="") == {waiting: "waiting"}
        assert self.states(queue="'") == self.states(q="%'") == {}
        assert "exist" in text_of(self.client.get(f"{LIST}x'/change/", follow=True))
        assert "1 task was not found." in messages_of(self.act("cancel", "') OR ('1' = '1", select_across=1))
        assert self.client.post(f"{LIST}delete-failed/").status_code == 400
        assert self.states() == {waiting: "waiting"}

    def test_actions_say_and_log_what_happened_to_how_many(self):
        failed = [each for place in PLACES for each in failed_tasks(1, **place)]
        [doomed] = failed_tasks(1)
        waiting = echo.enqueue().id
        gone = "0" + "1" * 7 + waiting[8:]
        retried, unchanged, missing = messages_of(self.act("retry", *failed, waiting, gone))
        assert (retried, missing) == ("3 tasks were queued again.", "1 task was not found.")
        assert unchanged.startswith("1 task was left unchanged")
        cancelled, unchanged = messages_of(self.act("cancel", waiting, doomed))
        assert cancelled == "1 task was cancelled."
        assert unchanged.startswith("1 task was left unchanged")
        assert "Delete 1 failed task?" in text_of(self.act("delete", doomed, waiting))
        assert doomed in self.states()
        self.act("delete", doomed, waiting, post="yes")
        assert self.states() == {**dict.fromkeys(failed, "waiting"), waiting: "cancelled"}
        logged = {(each.object_id, each.action_flag) for each in LogEntry.objects.all()}
        assert logged == {(doomed, DELETION), *((each, CHANGE) for each in (*failed, waiting))}
        assert "Cancelled." in text_of(self.client.get(f"{LIST}{waiting}/history/"))
        assert f"{LIST}{waiting}/change/" in self.client.get("/admin/").text

    def test_a_task_that_someone_else_has_just_retried_is_not_counted(self):
        [failed] = failed_tasks(1)
        stale = self.client.get(LIST).context["cl"].result_list[0].summary
        self.act("retry", failed)
        result = changes.remove_failed("retry", [stale])
        assert (result.done, result.unsuitable, result.problems) == (0, 1, [])

    def test_the_selected_tasks_of_a_queue_are_changed_in_one_pass(self):
        for verb, method in (("delete", "delete"), ("retry", "replay")):
            spared, *selected = failed_tasks(4)
            with patch.object(DeadLetters, method, autospec=True, side_effect=getattr(DeadLetters, method)) as passes:
                [message] = messages_of(self.act(verb, *selected, post="yes"))
            assert passes.call_count == 1
            assert message.startswith("3 tasks were")
            assert self.states()[spared] == "failed"
            assert LogEntry.objects.filter(object_id__in=selected).count() == 3

    def test_a_task_that_has_taken_over_the_id_of_a_selected_one_is_spared(self):
        [failed] = failed_tasks(1)
        stale = self.client.get(LIST).context["cl"].result_list[0].summary
        other = "0" + "1" * 7 + failed[8:]
        execute("UPDATE dead_tasks_default SET ticket = %s", other)
        result = changes.remove_failed("delete", [stale])
        assert (result.done, result.unsuitable) == (0, 1)
        assert self.states() == {other: "failed"}

    def test_a_task_whose_retry_is_refused_is_not_logged(self):
        [refused] = failed_tasks(1)
        [retried] = failed_tasks(1, priority=5)
        waiting = echo.enqueue().id
        execute("CREATE UNIQUE INDEX one_each ON tasks_default (priority)")
        self.addCleanup(execute, f"DROP INDEX one_each{' ON tasks_default' if connection.vendor == 'mysql' else ''}")
        assert messages_of(self.act("retry", refused, retried))[0] == "1 task was queued again."
        assert self.states() == {refused: "failed", retried: "waiting", waiting: "waiting"}
        assert [each.object_id for each in LogEntry.objects.all()] == [retried]

    def test_all_failed_tasks_of_a_queue_are_changed_after_a_confirmation(self):
        ours = failed_tasks(3)
        others = failed_tasks(1, **PLACES[1]) + failed_tasks(1, **PLACES[2])
        url = f"{LIST}retry-failed/?queue=default"
        assert url in self.client.get(LIST, {"state": "failed", "queue": "default"}).text
        question = self.client.get(url)
        assert "Retry 3 failed tasks?" in text_of(question)
        answer = {"until": question.context["until"]}
        with patch.object(changes, "TIME_LIMIT", 0):
            assert "repeat it" in messages_of(self.client.post(url, answer, follow=True))[-1]
        assert messages_of(self.client.post(url, answer, follow=True)) == ["3 tasks were queued again."]
        assert self.states() == dict.fromkeys(ours, "waiting") | dict.fromkeys(others, "failed")

        with worker():
            until(lambda: len(self.states(state="failed")) == 5)
        response = self.client.post(f"{LIST}delete-failed/", answer, follow=True)
        assert messages_of(response) == ["2 tasks were deleted."]
        assert self.states() == dict.fromkeys(ours, "failed")  # They have failed since the question.
        assert LogEntry.objects.count() == 2
        assert self.client.get("/admin/").status_code == 200

    def test_each_action_needs_its_own_permission_and_that_to_view(self):
        [failed] = failed_tasks(1)
        waiting = echo.enqueue().id
        verbs = {"retry": failed, "cancel": waiting, "delete": failed}
        for granted in ((), tuple(verbs), ("view",), *(("view", verb) for verb in verbs)):
            self.log_in_with(*granted)
            pages = [self.client.get(url) for url in (LIST, f"{LIST}{failed}/change/", f"{LIST}{waiting}/change/")]
            assert {each.status_code for each in pages} == {200 if "view" in granted else 403}
            for verb, ticket in verbs.items():
                is_allowed = {"view", verb} <= {*granted}
                assert sum(f'"{verb}_selected"' in each.text for each in pages) == 2 * is_allowed
                if not is_allowed:
                    data = {"action": f"{verb}_selected", "_selected_action": ticket, "post": "yes", "until": LATER}
                    urls = [LIST, f"{LIST}{ticket}/change/"]
                    urls += [f"{LIST}{verb}-failed/"] * (verb != "cancel") + [f"{LIST}{ticket}/delete/"] * (
                        verb == "delete"
                    )
                    assert {self.client.post(url, data).status_code for url in urls} == {403}
        assert self.states() == {failed: "failed", waiting: "waiting"}

    def test_a_post_needs_a_csrf_token(self):
        [failed] = failed_tasks(1)
        client = Client(enforce_csrf_checks=True)
        client.force_login(User.objects.get())
        with self.modify_settings(MIDDLEWARE={"remove": "django.middleware.csrf.CsrfViewMiddleware"}):
            for url in (LIST, f"{LIST}{failed}/change/", f"{LIST}{failed}/delete/", f"{LIST}retry-failed/"):
                data = {"action": "retry_selected", "_selected_action": failed, "until": LATER}
                assert client.post(url, data).status_code == 403

    def test_a_site_of_the_project_links_to_its_own_pages(self):
        [failed] = failed_tasks(1)
        for page in ("?state=failed", f"{failed}/change/", f"{failed}/delete/", "retry-failed/"):
            response = self.client.get(f"/operations/trio_settlement/storedtask/{page}")
            assert "shop.tasks.fail" in text_of(response) or "Retry 1" in text_of(response)
            assert '"/admin/' not in response.text
            assert "export" not in response.text

    async def test_retrying_works_under_asgi(self):
        [failed] = await sync_to_async(failed_tasks)(1)
        await self.async_client.aforce_login(await User.objects.aget())
        response = await self.async_client.post(f"{LIST}{failed}/change/", {"action": "retry_selected"}, follow=True)
        assert "1 task was queued again." in text_of(response)
