"""The order examples read a JSON array or one order per line, and skip blank lines."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from examples.orders import create_tables, read_lines

ROOT = Path(__file__).parents[2]
ORDER = '{"id": "A-1", "quantity": 1, "total": 5.0, "payment": "paid", "stock": "here"}'
LINES = f"\n{ORDER}\n \t\r\nnot JSON\n\n"
"""One valid order, one invalid order and three blank lines."""
ARRAY = json.dumps([json.loads(ORDER), "not an order"], indent=2)
EITHER_FORMAT = pytest.mark.parametrize("content", [LINES, ARRAY], ids=["lines", "array"])

pytestmark = pytest.mark.servers


def run(name: str, folder: Path, *arguments: str | Path, content: str = LINES) -> str:
    """Run an example on a file with this content, and return its output."""
    orders = folder / "orders.jsonl"
    orders.write_text(content)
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


@pytest.mark.sqlite
def test_orders_publishes_each_element_of_an_array_once(tmp_path: Path) -> None:
    assert "published 2 of 2 lines" in run("orders", tmp_path, "--folder", tmp_path, content=ARRAY)
    assert "published 0 of 2 lines" in run("orders", tmp_path, "--folder", tmp_path, content=ARRAY)
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection:
        assert connection.execute("SELECT id FROM orders WHERE processed_at IS NOT NULL").fetchall() == [("A-1",)]
        assert connection.execute("SELECT id, body FROM dead_orders").fetchall() == [("line-2", b'"not an order"')]


@pytest.mark.sqlite
def test_a_second_file_still_balances(tmp_path: Path) -> None:
    run("orders", tmp_path, "--folder", tmp_path)
    output = run("orders", tmp_path, "--folder", tmp_path, content=ORDER.replace("A-1", "B-1"))
    assert "3 lines in this file and earlier ones = 2 rows finished + 1 rows dead" in output


@pytest.mark.long
def test_invalid_lines_of_two_files_are_both_kept(tmp_path: Path) -> None:
    for content in ("first", "second", "second"):
        output = run("orders", tmp_path, "--folder", tmp_path, content=content)
    assert "2 lines in this file and earlier ones = 0 rows finished + 2 rows dead" in output


@pytest.mark.parametrize(
    ("content", "lines"),
    [
        (b"[]", []),
        (b'\xef\xbb\xbf [{"a": 1}, 2]\n', [b'{"a": 1}', b"2"]),
        (b'{"a": 1}\n', [b'{"a": 1}']),
        (b"[1]\n[2]\n", [b"[1]", b"[2]"]),
        (b"[\xff]", [b"[\xff]"]),
        (b"", []),
    ],
    ids=["empty array", "byte order mark", "one order", "an array on each line", "not UTF-8", "empty file"],
)
def test_only_a_whole_file_counts_as_an_array(tmp_path: Path, content: bytes, lines: list[bytes]) -> None:
    (tmp_path / "orders").write_bytes(content)
    assert read_lines(tmp_path / "orders") == lines


@pytest.mark.costly
@pytest.mark.amqp
@EITHER_FORMAT
def test_amqp_orders_reads_both_orders(tmp_path: Path, content: str) -> None:
    pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    assert "published 2 lines" in run("amqp_orders", tmp_path, content=content)


@pytest.mark.costly
@pytest.mark.pubsub
@EITHER_FORMAT
def test_pubsub_orders_reads_both_orders(tmp_path: Path, content: str) -> None:
    pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")
    assert "publishing 2 lines" in run("pubsub_orders", tmp_path, content=content)
