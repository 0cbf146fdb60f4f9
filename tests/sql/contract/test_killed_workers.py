"""Three processes that are killed in turn keep each key's order, and publish no tick twice."""

import time
from collections import defaultdict

import pytest
import trio

from settlement import OutgoingMessage
from tests.support.killed_workers import WORK, killing
from tests.support.sql_variants import backends

DEPTH, KILLS, TICKS = 4, 4, 60

pytestmark = [
    pytest.mark.slow,
    backends("lease", long=("postgres", "mariadb", "mysql")),
]


def run(site, role, journal, is_enough, lines_per_kill=50):
    """Kill workers until there is enough, at least `KILLS` times, and return the journal's lines as lists of words.

    A larger backlog needs more lines per kill. Otherwise, a busy machine spends its time on starting workers.
    """
    journal.touch()
    deadline, kills = time.monotonic() + 100, 0
    with killing(role, site.url, str(journal), lifetime=3) as replace_one:
        while kills < KILLS or not is_enough():
            assert time.monotonic() < deadline
            text = journal.read_text()
            if text and (kills < KILLS or text.split("killed")[-1].count("\n") > lines_per_kill):
                replace_one()
                kills += 1
            time.sleep(0.05)
    return [line.split() for line in journal.read_text().splitlines()]


@pytest.mark.parametrize("keys", [100, pytest.param(1000, marks=pytest.mark.long)])
def test_keys_show_no_overlap_and_no_reordering(site, tmp_path, keys):
    async def fill():
        broker = site.broker()
        await broker.create(WORK)
        messages = [OutgoingMessage(b"k%d %d" % (key, n), key=f"k{key}") for n in range(DEPTH) for key in range(keys)]
        async with broker.connect():
            await broker.publisher(WORK).publish_many(messages)

    trio.run(fill)

    def is_empty():
        return not site.run("SELECT id FROM work LIMIT 1")

    lines = run(site, "keys", tmp_path / "journal", is_empty, lines_per_kill=keys // 2)
    running, latest, done = {}, defaultdict(int), set()
    for event, process, *rest in lines:
        if event == "killed":
            running = {key: holder for key, holder in running.items() if holder != process}
            continue
        key, number = rest[1], int(rest[2])
        if event == "start":
            assert key not in running, f"{key} runs twice at once"
            assert number >= latest[key], f"{key} went back to {number}"
            assert number == 0 or (key, number - 1) in done, f"{key} skipped to {number}"
            running[key], latest[key] = process, number
        else:
            del running[key]
            done.update([(key, number)] * (event == "done"))
    assert len(done) == keys * DEPTH
    assert sum(event == "retry" for event, *_ in lines) > keys * DEPTH / 20
    assert site.bodies("dead_work") == []


@pytest.mark.long
def test_no_tick_is_published_twice(site, tmp_path):
    trio.run(site.create, WORK)
    journal, rows = tmp_path / "journal", defaultdict(set)
    for event, *rest in run(site, "ticks", journal, lambda: journal.read_text().count("done") >= TICKS):
        if event == "start":
            rows[rest[2]].add(rest[1])
    assert len(rows) >= TICKS - 4 * KILLS
    assert {tick: ids for tick, ids in rows.items() if len(ids) > 1} == {}
