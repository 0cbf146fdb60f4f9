"""The admin's pages. The tests of the project's `admin_*.py` run under Django's runner, and one here in Chromium."""

import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from tests.django_tasks.projects import on_databases
from tests.support.chromium import open_tab
from tests.support.waiting import block_until

pytestmark = pytest.mark.servers

SETTINGS = "--settings=admin_settings"
LIST = "/admin/trio_settlement/storedtask/"
MARKUP = "<img src=x onerror=document.title=1>"
SOME_TASKS = f"""
from django.contrib.auth.models import User
User.objects.create_superuser("root", password="secret")
from admin_pages import until, worker
results = [fail.enqueue({MARKUP!r}), fail.enqueue("x" * 5000), echo.enqueue(1, colour="red")]
with worker():
    until(lambda: all(each.refresh() or each.is_finished for each in results))
"""


@pytest.mark.costly
@on_databases()
def test_the_pages(project, tmp_path):
    project.environment |= {"TEST_FILE": str(tmp_path / "test.sqlite3"), "SECOND_BACKEND": str(tmp_path / "other")}
    assert "\nOK\n" in project.manage("test", "admin_pages", "--noinput", SETTINGS)


@pytest.mark.sqlite
def test_the_model_without_a_table_disturbs_no_test_and_no_command(project):
    assert "\nOK\n" in project.manage("test", "admin_in_memory", SETTINGS)


@pytest.mark.sqlite
def test_the_model_needs_neither_the_admin_nor_auth(project):
    commands = ("migrate", "makemigrations --check", "dumpdata", "flush --noinput")
    project.shell(f"from django.core.management import call_command\nfor c in {commands}: call_command(*c.split())")


@contextmanager
def serving(project):
    """Run Django's development server, and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    def is_listening():
        with suppress(ConnectionError), socket.create_connection(("127.0.0.1", port)):
            return True
        return False

    command = [sys.executable, "manage.py", "runserver", f"127.0.0.1:{port}", "--noreload", "--insecure", SETTINGS]
    with subprocess.Popen(command, cwd=project.folder, env=project.environment) as server:
        try:
            block_until(is_listening, server)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.kill()


async def follow(tab, selector):
    """Click on something that loads another page, and wait for that."""
    await tab.evaluate(f"window.old = true; document.querySelector({selector!r}).scrollIntoView({{block: 'center'}})")
    await tab.click(selector)
    await tab.until("!window.old && document.readyState == 'complete'")
    return await tab.evaluate("document.body.innerText")


async def log_in(tab, url):
    await tab.open(url + LIST)
    await tab.evaluate("id_username.value = 'root'; id_password.value = 'secret'")
    return await follow(tab, "[type=submit]")


@pytest.mark.long
@pytest.mark.sqlite
async def test_an_operator_retries_cancels_and_deletes_in_a_browser(project, tmp_path):
    project.manage("migrate", SETTINGS)
    project.manage("shell", SETTINGS, "-c", f"from shop.tasks import *\n{SOME_TASKS}")
    with serving(project) as url:
        async with open_tab(tmp_path) as tab:
            await tab.call("Page.enable")
            note_violations = (
                "addEventListener('securitypolicyviolation', e => sessionStorage.violation = e.blockedURI)"
            )
            await tab.call("Page.addScriptToEvaluateOnNewDocument", source=note_violations)
            await tab.resize(1400, 900)
            assert f"ValueError: {MARKUP}" in await log_in(tab, url)
            assert "2 tasks" in await follow(tab, "a[href='?state=failed']")

            assert "Traceback" in await follow(tab, "#result_list tbody th a")
            await tab.resize(380, 700)
            assert await tab.evaluate("document.documentElement.scrollWidth <= innerWidth")
            await tab.resize(1400, 900)
            assert "1 task was queued again." in await follow(tab, ".task-retry")
            assert "1 task was cancelled." in await follow(tab, "button.task-cancel")
            assert "1 task" in await follow(tab, ".closelink")

            assert "Retry 1 failed task?" in await follow(tab, ".object-tools a")
            await follow(tab, ".cancel-link")
            await tab.click("#action-toggle")
            await tab.evaluate("document.querySelector('[name=action]').value = 'delete_selected'")
            assert "Delete 1 failed task?" in await follow(tab, "[name=index]")
            text = await follow(tab, "#content [type=submit]")
            assert "1 task was deleted." in text
            assert "Failed (0)" in text
            assert await tab.evaluate("sessionStorage.violation") is None
            assert tab.errors == []
