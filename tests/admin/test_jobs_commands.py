"""The `jobs` commands, and the summaries that they share with the `dead` commands."""

import json
import runpy
import signal
import subprocess
from datetime import UTC, datetime

import pytest
import trio

from actors.admin import DeadMessage
from actors.cli.summary import Summary
from settlement import FailureRecord
from tests.support.command import call, objects, sql, started
from tests.support.programs import ROOT
from tests.support.waiting import until

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

SHOP = r"""
from actors import App, Job
from links.sql import SqlBroker
from settlement import DeadLetter, RetryAfter

ORDERS = Job("orders", str, unique_key=True)
MAIL = Job("mail", str)
app = App(SqlBroker("sqlite:///shop.db"))
app.add(MAIL)

@app.handle(ORDERS, on_error=RetryAfter(3600))
async def ship(delivery):
    if delivery.message == "hopeless":
        return DeadLetter(f"order {delivery.id} is unknown")
    raise OSError(f"\x1b[2J[bold] 503 for order {delivery.id}")

async def stage():
    async with app.open(create=True) as runtime:
        await app.publish_many(ORDERS, ["red lamp", "chair", "hopeless", "hopeless"])
        await app.publish(ORDERS, "red sofa", delay=3600, unique_key="order-7")
        await app.publish(MAIL, "hello")
        await runtime.wait_for("orders", delayed=2, dead_lettered=2, within=30)
"""


@pytest.fixture(autouse=True)
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    (tmp_path / "shop.py").write_text(SHOP)
    trio.run(runpy.run_path("shop.py")["stage"])


def test_finding_hastening_and_deleting():
    assert [(each["subscription"], each["state"]) for each in objects("jobs list shop:app")] == [
        ("orders", "retrying"),
        ("orders", "retrying"),
        ("orders", "scheduled"),
        ("mail", "ready"),
    ]
    [lamp] = objects("jobs list shop:app -s orders --contains lamp --contains red")
    assert (lamp["body"], lamp["attempt"], lamp["failure"]["error_type"]) == ('"red lamp"', 2, "OSError")
    assert objects("jobs show shop:app -s orders 1") == [lamp]
    assert [each["body"] for each in objects("jobs list shop:app --unique-key order-7")] == ['"red sofa"']
    assert call("jobs run-now shop:app -s orders --id 1").stdout == "Brought forward 1 of 1 examined.\n"
    assert call("jobs delete shop:app -s orders --state ready --dry-run").stdout == "Would delete 1 of 3 examined.\n"
    assert call("jobs delete shop:app -s orders --contains red --yes").stdout == "Deleted 2 of 3 examined.\n"
    assert sql("SELECT id FROM orders") == [(2,)]


def test_a_cause_is_not_shown_after_an_attempt_that_left_no_record():
    sql("UPDATE orders SET attempt = attempt + 1 WHERE id = 1")
    assert objects("jobs show shop:app -s orders 1")[0]["failure"] is None
    [report] = objects("jobs run-now shop:app -s orders --error-type OSError", 4)
    assert (report["done"], report["undecided"]) == (1, 1)


@pytest.mark.parametrize("command", ["delete", "run-now"])
def test_a_change_warns_that_a_schedule_restores_its_tick(tmp_path, command):
    (tmp_path / "shop.py").write_text(SHOP + "app.schedule(ORDERS, 3600, 'restock')")
    assert "publishes its next tick again" in call(f"jobs {command} shop:app -s orders --yes").stderr
    assert call(f"jobs {command} shop:app -s mail --yes").stderr == ""


def test_summaries():
    def groups(line):
        return [(each["count"], each["state"], each["reason"]) for each in objects(f"{line} -s orders --summary")]

    assert groups("jobs list shop:app") == [(2, "retrying", "\x1b[2J[bold] 503 for order *"), (1, "scheduled", None)]
    assert groups("dead list shop:app") == [(2, "dead", "order * is unknown")]


def test_a_summary_of_many_distinct_reasons_is_short_and_counts_all():
    summary = Summary()
    rare = [chr(0x4E00 + number) for number in range(1500)]
    for reason in [*rare[:500], *["common"] * 30, *rare[500:]]:
        failure = FailureRecord("OSError", reason, 5, "orders", datetime.now(UTC))
        summary.add(DeadMessage("1", b"", {}, None, failure, None, None))
    counts = [(group.count, group.reason) for group in summary.groups()]
    assert counts[:2] == [(1482, "(other reasons)"), (30, "common")]
    assert sum(count for count, _ in counts) == 1530


def test_bodies_and_causes_stay_text():
    sql("UPDATE orders SET body = ? WHERE id = 2", b"\x1b[2J[/nope]\xff")
    for line in ("list shop:app", "list shop:app --summary", "show shop:app -s orders 2"):
        output = call(f"jobs {line}").output
        assert r"\x1b[2J[bold] 503" in output
        assert "summary" in line or r"\x1b[2J[/nope]\xff" in output
        assert output.replace("\n", "").isprintable()
    assert [*objects("jobs show shop:app -s orders 2")[0]["body"]] == ["base64"]


def test_mistakes_change_nothing():
    before = sql("SELECT * FROM orders")
    for line, code, text in [
        ("delete shop:app --yes", 2, "one of: orders, mail"),
        ("delete shop:app -s orders", 2, "delete ALL jobs of 'orders' (3 at present)"),
        ("delete shop:app -s orders --contains red", 2, "(2 at present)"),
        ("delete shop:app -s orders --yes --contains ''", 2, "empty"),
        ("delete shop:app -s orders --yes --id 1 --id 2x", 2, "'2x' cannot be an id"),
        (f"delete shop:app -s orders --yes --id {2**70}", 2, "cannot be an id"),
        ("delete shop:app -s orders --yes --key \udcff", 2, "cannot be a key"),
        ("delete shop:app -s orders --yes --state running", 2, "--running"),
        ("delete shop:app -s orders --yes --id 99", 1, "--id"),
        ("delete shop:app -s mail --yes --unique-key order-7", 2, "no unique_key column"),
        ("run-now shop:app -s orders", 2, "--yes"),
        ("list shop:app --id x", 2, "cannot be an id"),
        ("show shop:app -s orders 3", 1, "finished or become a dead letter"),
    ]:
        assert text in call(f"jobs {line}", code).stderr
    assert sql("SELECT * FROM orders") == before


def test_an_early_interrupt_says_that_nothing_was_changed(tmp_path, monkeypatch):
    async def interrupt(*_):
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    monkeypatch.setattr("links.sql.admin.queue_admin.TableAdmin.browse_jobs", interrupt)
    (tmp_path / "slow_shop.py").write_text("raise KeyboardInterrupt")
    for module in ("shop", "slow_shop"):
        assert "before anything was changed" in call(f"jobs delete {module}:app -s mail --yes", 130).stderr


@pytest.mark.parametrize(("group", "table"), [("jobs", "mail"), ("dead", "dead_mail")])
async def test_an_interrupted_deletion_reports_exactly_what_it_did(group, table):
    def count():
        return sql(f"SELECT count(*) FROM {table}")[0][0]  # noqa: S608 -- a constant

    sql(f"INSERT INTO {table} (body) SELECT x'00' FROM json_each(?)", json.dumps([0] * 5000))  # noqa: S608 -- the same
    before = count()
    with started(f"{group} delete shop:app -s mail --yes --json --rate 100", stdout=subprocess.PIPE) as process:
        await until(lambda: count() < before)
        process.send_signal(signal.SIGINT)
        report = json.loads(process.stdout.read())
        assert process.wait() == 130
    assert report["done"] == before - count()
    assert "run the command again" in report["incomplete"]


@pytest.mark.parametrize(
    "options", ["-s mail", "--state ready --state retrying", "--unique-key a --unique-key order-7"]
)
def test_an_option_with_one_value_cannot_be_repeated(options):
    assert "only once" in call(f"jobs delete shop:app --yes {options} -s orders", 2).output
    assert sql("SELECT count(*) FROM orders") == [(3,)]


def test_no_dead_letter_is_deleted_by_only_the_last_of_two_ages():
    assert "only once" in call("dead delete shop:app --yes --before 30d --before 0s", 2).output
    assert len(objects("dead list shop:app")) == 2
