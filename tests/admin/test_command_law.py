"""One law for the commands that change jobs and dead letters, on every database.

A command changes exactly the rows that its arguments name, which are those of its `--dry-run`. It reports their number.
If it asks, it has first counted them, and it changes no row that a publisher has added since. If its selection is
wider than its arguments say and it cannot ask, it is refused.

Each option has a row in `OPTIONS`, which says what its ordinary, empty and repeated forms select. The law tries each
form alone, and seeded combinations of them. On servers, the single forms need `--long`, which also adds every pair of
accepted forms on SQLite.
"""

# ruff: noqa: S608 -- the SQL is built from test constants

import itertools
import json
import re
import runpy
from collections.abc import Callable
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from random import Random
from typing import NamedTuple

import attrs
import click
import pytest
import trio

from actors.cli.commands import command
from actors.cli.terminal import Terminal
from settlement import DeadLetter, RetryAfter
from tests.support.command import Keyboard, invoke
from tests.support.own_tables import Site
from tests.support.sql_databases import MARKS, SERVERS
from tests.support.sql_variants import Backend

pytestmark = pytest.mark.slow

CHANGING = ["jobs delete", "jobs run-now", "dead delete", "dead replay"]
SELECTING_NO_ROWS = {"run", "create", "publish", "pause", "resume", "cancel-ticks"}
"""The other commands that change something. They have no filter, and their own tests try their arguments."""
READING = {"check", "stats", "jobs list", "jobs show", "dead list", "dead show"}

SHOP = """
from actors import App, Job
from links.sql import SqlBroker, Table
from settlement import DeadLetter, RetryAfter

broker = SqlBroker({url!r}, poll_interval=0.05)
app = App(broker)
ORDERS = Job("orders", str, unique_key=True, member=True)
MAIL = Job("mail", str)
app.add(MAIL)
dead_orders = broker.queue(Table.standard("orders", unique_key=True, member=True).renamed("dead_orders"))

errors = {{}}
outcomes = {{}}

def decide(delivery, error):
    return RetryAfter(3600) if "retrying" in str(error) else DeadLetter()

@app.handle(ORDERS, on_error=decide)
async def ship(delivery):
    if delivery.message in outcomes:
        return outcomes[delivery.message]
    raise errors[delivery.message]
"""
FIRST_ID = 1_000_000
"""The staged rows have even ids from here on, so that later rows can have ids between them, as random ids would."""
COLUMNS = "body, headers, partition_key, attempt, due, locked_until, member_of"


@attrs.frozen
class Row:
    """A staged job or dead letter."""

    text: str
    state: str
    key: str
    tenant: str
    error: type | None = None
    unique_key: str | None = None
    hours_waited: int = 0

    @property
    def has_failed(self):
        """Whether a handler has failed this row, by raising `error` or by returning an outcome."""
        return self.state in ("retrying", "dead")

    @property
    def member_of(self):
        """Some rows are in no set, and the names of the two sets differ only in case."""
        if "lamp" in self.text:
            return "album" if "red" in self.text else "ALBUM"
        return None

    @property
    def id(self):
        return FIRST_ID + 2 * (ROWS.index(self) + 1)


TICK = "nightly@2020-01-01T03:00:00+00:00"
ROWS = [
    Row("red lamp", "retrying", "ada", "acme", KeyError),
    Row("blue lamp", "retrying", "bob", "globex", OSError),
    Row("red lamp!", "dead", "ada", "acme", KeyError),
    Row("red sofa", "dead", "bob", "acme", OSError),
    Row("blue lamp!", "dead", "ada", "globex", OSError),
    Row("green desk", "retrying", "bob", "acme"),
    Row("green desk!", "dead", "bob", "globex"),
    Row("old red lamp", "ready", "ada", "acme", hours_waited=5),
    Row("new red sofa", "ready", "bob", "acme", unique_key="order-7"),
    Row("tick", "ready", "bob", "globex", unique_key=TICK, hours_waited=4),
    Row("no tick", "ready", "ada", "globex", unique_key="nightly@home"),
    Row("later red lamp", "scheduled", "ada", "acme"),
    Row("busy red lamp", "running", "ada", "acme"),
]
SOME_IDS = [ROWS[index].id for index in (0, 2, -2, -1)]
OTHER_IDS = [ROWS[index].id for index in (1, 3)]


class Form(NamedTuple):
    """One way to write an option, and the rows that it selects. Without `selects`, it names no rows."""

    words: str
    selects: Callable[[Row], bool] | None = None
    is_refused: bool = False


def refused(words):
    return Form(words, is_refused=True)


def nothing(words):
    return Form(words, lambda _: False)


def unset(name):
    """Return the form of an option whose value is a shell variable that is neither set nor quoted."""
    return refused(f"{name} --dry-run")


def flag(name):
    return [Form(name), refused(f"{name}="), Form(f"{name} {name}")]


def once(name, value, selects=None):
    """Return the forms of an option that takes one value."""
    repeated = refused(f"{name} {value} {name} {value}1")
    return [Form(f"{name} {value}", selects), refused(f"{name} ''"), unset(name), repeated]


def ids(numbers):
    return " ".join(f"--id {number}" for number in numbers)


OPTIONS = {
    "--all": flag("--all"),
    "--any-origin": flag("--any-origin"),
    "--before": once("--before", "2100-01-01", lambda row: row.has_failed),
    "--contains": [
        Form("--contains lamp", lambda row: "lamp" in row.text),
        refused("--contains ''"),
        unset("--contains"),
        Form("--contains red --contains lamp", lambda row: "red lamp" in row.text),
    ],
    "--debug": flag("--debug"),
    "--dry-run": flag("--dry-run"),
    "--due-before": once("--due-before", "3h", lambda row: row.hours_waited > 3),
    "--due-since": once("--due-since", "3h", lambda row: row.hours_waited < 3),
    "--error-type": once("--error-type", "OSError", lambda row: row.error is OSError),
    "--even-running": flag("--even-running"),
    "--from": once("--from", "shop:dead_orders"),
    "--header": [
        Form("--header tenant=acme", lambda row: row.tenant == "acme"),
        refused("--header ''"),
        refused("--header tenant="),
        refused("--header tenant=acme --header tenant=globex"),
        nothing("--header region=eu --header tenant=acme"),
    ],
    "--id": [
        Form(ids(SOME_IDS[:1]), lambda row: row.id == SOME_IDS[0]),
        refused("--id ''"),
        unset("--id"),
        Form(ids(SOME_IDS), lambda row: row.id in SOME_IDS),
    ],
    "--idle": once("--idle", "1"),
    "--ids-from": [
        Form("--ids-from some.txt", lambda row: row.id in SOME_IDS),
        nothing("--ids-from none.txt"),
        refused("--ids-from ''"),
        Form("--ids-from some.txt --ids-from others.txt", lambda row: row.id in SOME_IDS + OTHER_IDS),
    ],
    "--json": flag("--json"),
    "--key": once("--key", "ada", lambda row: row.key == "ada"),
    "--limit": once("--limit", "2"),
    "--max-held": once("--max-held", "1"),
    "--member-of": once("--member-of", "album", lambda row: row.member_of == "album"),
    "--rate": once("--rate", "10000"),
    "--reason": once("--reason", "blue", lambda row: row.error is not None and "blue" in row.text),
    "--schedule": once("--schedule", "nightly", lambda row: row.unique_key == TICK),
    "--since": once("--since", "2h", lambda row: row.has_failed),
    "--state": [
        *once("--state", "ready", lambda row: row.state == "ready"),
        Form("--state scheduled", lambda row: row.state == "scheduled"),
        Form("--state running", lambda row: row.state == "running"),
        nothing("--state parked"),
        refused("--state finished"),
        refused("--state cancelled"),
        refused("--state failed"),
    ],
    "--subscription": [refused("-s ''"), refused("-s mail")],  # Every command line also has `-s orders`.
    "--ticket": [  # The job is not tracked, so a ticket must not select all its rows.
        refused("--ticket 01a2e74a-1e9e-7b6f-abba-cf62589b7f90"),
        refused("--ticket ''"),
        unset("--ticket"),
    ],
    "--unique-key": once("--unique-key", "order-7", lambda row: row.unique_key == "order-7"),
    "--yes": flag("--yes"),
}


def commands(group=command, prefix=""):
    for name, child in group.commands.items():
        if isinstance(child, click.Group):
            yield from commands(child, f"{name} ")
        else:
            yield prefix + name, child


def options_of(name):
    return [each.opts[-1] for each in dict(commands())[name].params if isinstance(each, click.Option)]


def test_every_command_and_option_has_a_row():
    assert {name for name, _ in commands()} <= {*CHANGING, *SELECTING_NO_ROWS, *READING}
    assert {option for name in CHANGING for option in options_of(name)} == {*OPTIONS}


@attrs.frozen
class Case:
    """A command line, and what must come of it."""

    name: str
    forms: dict[str, Form]
    has_terminal: bool

    @property
    def line(self):
        return " ".join([self.name, "shop:app -s orders", *(form.words for form in self.forms.values())])

    def has(self, words):
        return any(form.words.startswith(words) for form in self.forms.values())

    @property
    def has_filter(self):
        return any(form.selects for form in self.forms.values())

    @property
    def even_running(self):
        return self.has("--even-running")

    @property
    def is_invalid(self):
        if any(form.is_refused for form in self.forms.values()) or (self.has("--all") and self.has_filter):
            return True
        return self.name == "jobs delete" and self.has("--state running") and not self.even_running

    @property
    def selected(self):
        lists = [form.selects for option, form in self.forms.items() if option in ("--id", "--ids-from")]
        conditions = [form.selects for form in self.forms.values() if form.selects and form.selects not in lists]
        if lists:
            conditions.append(lambda row: any(selects(row) for selects in lists))
        rows = [row for row in ROWS if (row.state == "dead") == self.name.startswith("dead")]
        rows = [row for row in rows if all(selects(row) for selects in conditions)]
        return rows[:2] if self.has("--limit") else rows

    @property
    def changed_ids(self):
        return {row.id for row in self.selected if row.state != "running" or self.even_running}

    @property
    def is_wide(self):
        if not self.has_filter:
            return not self.has("--all")
        if self.name != "jobs run-now" or self.forms.keys() & {"--id", "--ids-from", "--unique-key", "--state"}:
            return False
        return any(row.state == "scheduled" for row in self.selected)

    @property
    def needs_yes(self):
        if self.has("--yes") or self.has("--dry-run"):
            return False
        return self.name.endswith("delete") or (self.name == "jobs run-now" and not self.has_filter)

    @property
    def needs_consent(self):
        return not self.has("--dry-run") and (self.needs_yes or self.is_wide)

    @property
    def can_ask(self):
        return self.has_terminal and not self.has("--yes")


class Shop:
    """The staged tables, with a publisher that adds a twin of each row whenever the command can be interrupted."""

    def __init__(self, site):
        self.site = site
        self.table = "orders"
        self.questions = 0
        self.expected_rows = set()

    def stage(self, names):
        trio.run(publish_and_fail, names)
        run = self.site.run
        for table in ("orders", "dead_orders"):
            run(f"CREATE TABLE staged_{table} AS SELECT {FIRST_ID} + 2 * id AS id, unique_key, {COLUMNS} FROM {table}")
        run(f"UPDATE staged_orders SET locked_until = due, attempt = attempt + 1 WHERE id = {ROWS[-1].id}")
        self.restore()

    def restore(self):
        for table in ("orders", "dead_orders"):
            self.site.run(f"DELETE FROM {table}")
            self.site.run(f"INSERT INTO {table} (id, unique_key, {COLUMNS}) SELECT * FROM staged_{table}")

    def publish_twins(self, offset):
        twins = f"SELECT id + {offset}, {COLUMNS} FROM staged_{self.table}"
        self.site.run(f"INSERT INTO {self.table} (id, {COLUMNS}) {twins}")
        self.expected_rows |= {row for row in self.rows(self.table) if row[0] - offset in {each.id for each in ROWS}}

    def agree(self):
        self.questions += 1
        self.publish_twins(1)
        return True

    def rows(self, table):
        return {*self.site.run(f"SELECT id, due, attempt FROM {table}")}

    def check(self, case):
        self.table = "dead_orders" if case.name.startswith("dead") else "orders"
        other_table = "orders" if case.name.startswith("dead") else "dead_orders"
        staged_rows = self.rows(self.table)
        self.expected_rows = {*staged_rows}
        other_rows = self.rows(other_table)
        self.questions = 0

        result = invoke(case.line, Keyboard() if case.has_terminal else None)
        rows = self.rows(self.table)
        changed = {row_id for row_id, *_ in rows ^ self.expected_rows}
        assert self.rows(other_table) >= other_rows
        replayed = self.rows(other_table) - other_rows
        assert len(replayed) == (len(changed) if case.name == "dead replay" else 0)
        if rows != staged_rows:
            self.restore()

        if not case.is_invalid and case.needs_consent and case.selected:
            assert re.search(rf" {len(case.selected)} (jobs?|dead letters?) of 'orders'", result.stderr), result.stderr
            assert not case.is_wide or "--all" in result.stderr or "--state scheduled" in result.stderr
        if case.is_invalid or (case.needs_consent and not case.can_ask):
            assert result.exit_code == 2, result.output
            assert not changed
            return
        assert result.exit_code in (0, 1, 4), result.output
        if case.name == "jobs run-now" and not case.has("--dry-run"):  # The oldest jobs need not overtake any.
            ready = sorted((row for row in ROWS if row.state == "ready"), key=lambda row: -row.hours_waited)
            changed.update(itertools.takewhile(case.changed_ids.__contains__, (row.id for row in ready)))
        assert changed == (set() if case.has("--dry-run") else case.changed_ids)
        assert reported(result.stdout) == len(case.changed_ids)
        assert self.questions == bool(case.needs_consent and case.selected)


def reported(output):
    """Return how many rows a command says that it has changed, or would change."""
    if not output.startswith("{"):
        return int(re.search(r"(\d+) of \d+ examined", output)[1])
    report = json.loads(output)
    return report["matched"] - report["failed"] if report["dry_run"] else report["done"]


async def publish_and_fail(names):
    """Publish `ROWS`, and let a worker fail those that are retrying or dead."""
    app = names["app"]
    names["errors"].update({row.text: row.error(f"{row.text} is {row.state}") for row in ROWS if row.error})
    outcomes = {"retrying": RetryAfter(3600), "dead": DeadLetter()}
    names["outcomes"].update({row.text: outcomes[row.state] for row in ROWS if row.has_failed and not row.error})

    async def publish(rows):
        for row in rows:
            hours = 24 if row.state in ("scheduled", "running") else -row.hours_waited
            await app.publish(
                names["ORDERS"],
                row.text,
                key=row.key,
                headers={"tenant": row.tenant.encode()},
                unique_key=row.unique_key,
                member_of=row.member_of,
                due=datetime.now(UTC) + timedelta(hours=hours, minutes=-1),
            )

    async with app.open(create=True) as runtime:
        await publish(row for row in ROWS if row.has_failed)
        await runtime.wait_for("orders", delayed=3, dead_lettered=4)
    async with app.open(consume=False):
        await publish(row for row in ROWS if not row.has_failed)


@pytest.fixture
def shop(database_name, request, tmp_path, monkeypatch):
    shop = Shop(Site(Backend.of(f"{database_name} lease", 1, request)))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "shop.py").write_text(SHOP.format(url=shop.site.url))
    for name, numbers in (("some", SOME_IDS), ("others", OTHER_IDS), ("none", [])):
        (tmp_path / f"{name}.txt").write_text("".join(f"{number}\n" for number in numbers))
    shop.stage(runpy.run_path("shop.py"))

    def ask(question, **_):
        click.echo(question, err=True)
        return shop.agree()

    @contextmanager
    def publishing_during_the_change(_terminal, title):
        offsets = [] if title == "Counting" else [1000]
        yield lambda _report: offsets and shop.publish_twins(offsets.pop())

    monkeypatch.setattr("click.confirm", ask)
    monkeypatch.setattr(Terminal, "progress", publishing_during_the_change)
    return shop


def check(shop, name, choices, random):
    """Check the law for some choices of forms. Each is also tried as a dry run."""
    for forms in choices:
        has_terminal = random.random() < 0.5
        if not has_terminal and random.random() < 0.8:
            forms.setdefault("--yes", Form("--yes"))
        cases = [Case(name, forms, has_terminal)]
        if not cases[0].is_invalid and "--dry-run" not in forms:
            cases.append(Case(name, {**forms, "--dry-run": Form("--dry-run")}, has_terminal))
        for case in cases:
            try:
                shop.check(case)
            except AssertionError as error:
                error.add_note(f"trio-settlement {case.line}, with has_terminal={has_terminal}")
                raise


def forms_of(name):
    return [(option, form) for option in options_of(name) for form in OPTIONS[option]]


def on(*names, long=()):
    cases = [pytest.param(name, marks=MARKS[name] + [pytest.mark.long] * (name in long)) for name in names or MARKS]
    return pytest.mark.parametrize("database_name", cases)


each_command = pytest.mark.parametrize("name", CHANGING)


@pytest.mark.costly
@on(long=SERVERS)
@each_command
def test_each_form_of_each_option(shop, name):
    choices = [{option: form} for option, form in forms_of(name)]
    check(shop, name, [*choices, {}, {}, {}, {"--yes": Form("--yes")}], Random(1))  # noqa: S311 -- seeded


@pytest.mark.costly
@on()
@each_command
@pytest.mark.parametrize("count", [20, pytest.param(100, marks=pytest.mark.long)])
def test_combinations(shop, name, count):
    random = Random(count)  # noqa: S311 -- seeded
    # One refused form decides a whole command line, so they must be rare for the others to be tried.
    weights = [0.05 if form.is_refused else 1 for _, form in forms_of(name)]
    choices = [dict(random.choices(forms_of(name), weights, k=random.randint(2, 5))) for _ in range(count)]
    check(shop, name, choices, random)


@on("sqlite")
@each_command
@pytest.mark.long
def test_every_pair_of_forms(shop, name):
    accepted = [(option, form) for option, form in forms_of(name) if not form.is_refused]
    check(shop, name, map(dict, itertools.combinations(accepted, 2)), Random(1))  # noqa: S311 -- seeded
