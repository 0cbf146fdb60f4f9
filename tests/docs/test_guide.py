"""Run every Python block of the README and of the pages that are not about one transport.

A block that starts with `# NAME.py` is saved under that name, for the page's other blocks to import. A block that
defines tests runs under pytest. Any other is a program, and must print the `text` block that follows it, if any.
"""

import os
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import psycopg
import pytest

from tests.support.programs import ROOT, python

pytestmark = pytest.mark.servers

GUIDE = ("index", "tutorial", "concepts", "retries", "shutdown", "monitoring", "testing", "writing-a-transport")
PAGES = [
    "README.md",
    "docs/applications.md",
    *(f"docs/{name}.md" for name in GUIDE),
    "docs/operations.md",
    "docs/outages.md",
    "docs/dead-letters.md",
]


def blocks(page, language="python"):
    """Return the code and the expected output of each block."""
    return re.findall(rf"```{language}\n(.*?)```(?:\n\n```text\n(.*?)```)?", (ROOT / page).read_text(), re.DOTALL)


def file_name(code):
    return (match := re.match(r"# (\w+\.py)\n", code)) and match[1]


def save_files(page, folder):
    for code, _ in blocks(page):
        if name := file_name(code):
            (folder / name).write_text(code)


def runnable_blocks():
    return [
        pytest.param(page, code, output, id=f"{page}-{number}", marks=pytest.mark.amqp if "amqp" in code else ())
        for page in PAGES
        for number, (code, output) in enumerate(blocks(page), 1)
        if "def test_" in code or not file_name(code)
    ]


def run(folder, *arguments):
    result = python(folder, *arguments)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.parametrize(("page", "code", "output"), runnable_blocks())
def test_a_block_runs_as_printed(page, code, output, tmp_path, monkeypatch):
    if "amqp" in code:
        pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    save_files(page, tmp_path)
    if "def test_" in code:
        monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # importing the other plugins takes most of the time
        monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
        (tmp_path / "test_block.py").write_text(code)
        report = run(tmp_path, "-m", "pytest", "-q", "--tb=short", "-ptrio", "-otrio_mode=true", "test_block.py")
        assert re.search(r"^\d+ passed in", report, re.MULTILINE), report
    else:
        assert run(tmp_path, "-c", code) == output


def follow_the_tutorial(folder):
    save_files("docs/tutorial.md", folder)
    run(folder, "publish.py", "lamp", "sofa", "unicorn", "piano")
    command, environment = [sys.executable, "service.py"], {**os.environ, "PYTHONPATH": str(ROOT)}
    with subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True) as service:
        try:
            assert service.stdout.readline() == "shipped lamp on attempt 1\n"
            assert service.stdout.readline() == "shipped sofa on attempt 2\n"
            service.send_signal(signal.SIGTERM)
            assert service.stdout.read() == "stopped: 2 shipped, 1 dead-lettered\n"
            assert service.wait() == 0
        finally:
            service.kill()


def assert_tables_after_the_tutorial(connection):
    assert connection.execute("SELECT body FROM orders").fetchall() == [(b'{"item": "piano"}',)]
    assert connection.execute("SELECT body FROM dead_orders").fetchall() == [(b'{"item": "unicorn"}',)]


@pytest.mark.sqlite
def test_the_tutorial_on_sqlite(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", "sqlite:///shop.db")
    follow_the_tutorial(tmp_path)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection:
        assert_tables_after_the_tutorial(connection)


@pytest.mark.postgres
def test_the_tutorial_and_a_replay_on_postgresql(database, tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", database)
    follow_the_tutorial(tmp_path)
    with psycopg.connect(database) as connection:
        assert_tables_after_the_tutorial(connection)

        ((replay, _),) = blocks("docs/retries.md", "sql")
        connection.execute("""UPDATE dead_orders SET headers = '{"h": "1"}', partition_key = 'k'""")
        connection.execute(replay)

        newest = connection.execute("SELECT body, attempt, headers, partition_key FROM orders ORDER BY id DESC")
        assert newest.fetchone() == (b'{"item": "unicorn"}', 1, {"h": "1"}, "k")
        assert connection.execute("SELECT * FROM dead_orders").fetchall() == []
