"""The order examples skip blank lines in their input."""

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from examples.orders import create_tables

ROOT = Path(__file__).parents[2]
ORDER = '{"id": "A-1", "quantity": 1, "total": 5.0, "payment": "paid", "stock": "here"}'

pytestmark = pytest.mark.servers


def run(name: str, folder: Path, *arguments: str | Path) -> str:
    """Run an example on one valid order, one invalid order and three blank lines, and return its output."""
    orders = folder / "orders.jsonl"
    orders.write_text(f"\n{ORDER}\n \t\r\nnot JSON\n\n")
    command = [sys.executable, "-m", f"examples.{name}", "--orders", orders, *arguments]
    result = subprocess.run(command, cwd=ROOT, check=False, capture_output=True, text=True, timeout=90)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


@pytest.mark.sqlite
def test_orders_skips_blank_lines_and_keeps_line_numbers(tmp_path: Path) -> None:
    assert "published 2 of 2 lines" in run("orders", tmp_path, "--folder", tmp_path)
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection:
        assert connection.execute("SELECT id FROM dead_orders").fetchall() == [("line-4",)]


@pytest.mark.sqlite
def test_a_database_that_already_holds_blank_lines_still_balances(tmp_path: Path) -> None:
    create_tables(tmp_path / "orders.db")
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection, connection:
        connection.execute("INSERT INTO dead_orders (id, body) VALUES ('line-1', x'')")
        connection.execute("INSERT INTO orders (id, body) VALUES ('line-5', x'')")
    assert "4 lines in the file = 1 rows finished + 3 rows dead" in run("orders", tmp_path, "--folder", tmp_path)


@pytest.mark.amqp
def test_amqp_orders_skips_blank_lines(tmp_path: Path) -> None:
    pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    assert "published 2 lines" in run("amqp_orders", tmp_path)


@pytest.mark.pubsub
def test_pubsub_orders_skips_blank_lines(tmp_path: Path) -> None:
    pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")
    assert "publishing 2 lines" in run("pubsub_orders", tmp_path)
