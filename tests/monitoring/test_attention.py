"""What the status page puts first: the rules alone, and then in an app."""

import shlex

import pytest
import trio

from actors import App, Job, Statistics, Subscription
from actors.monitoring.attention import JobFacts, needing_attention
from actors.monitoring.history import Reading, Totals
from actors.monitoring.sampler import Sample
from actors.monitoring.status import StatusApp
from actors.reporting.health import Problem, RunningCall
from links.abc import Depth
from links.memory import MemoryBroker
from links.sql import SqlBroker
from settlement import Ack, DeadLetter
from tests.actors.doubles import answers
from tests.monitoring.test_status import mounted
from tests.support.waiting import until

MINUTES = 10


def job(
    *,
    succeeded=(0,),
    failed=(0,),
    postponed=(0,),
    dead_lettered=(0,),
    ready=(0,),
    dead=(None,),
    oldest_age=None,
    count_age=0,
    name="q",
    stuck_after=300,
    listable=True,
    call_age=None,
    call_id="17",
    **state,
):
    """Each list has a figure for each of the latest minutes. Its first one also applies to the minutes before."""
    series = (succeeded, failed, postponed, dead_lettered, ready, dead)
    padded = [[each[0]] * (MINUTES - len(each)) + list(each) for each in series]
    readings = [Reading(0)]
    for good, bad, later, rejected, *counts in zip(*padded, strict=True):
        step = Totals(good, bad, good + bad + later + rejected, rejected)
        totals = Totals(*map(sum, zip(readings[-1].totals, step, strict=True)))
        readings.append(Reading(readings[-1].time + 60, totals, *counts))
    statistics = Statistics(attached=True, degraded=(), in_flight=0, waiting=0, restarts=0, **state)
    queue = Sample(Depth(ready[-1], oldest_age=oldest_age), count_age)
    dead_letters = Sample(Depth(dead[-1]), count_age)
    calls = [] if call_age is None else [RunningCall((call_id,), 1, call_age)]
    return JobFacts(name, readings, statistics, queue, dead_letters, stuck_after, listable, calls)


CASES = {
    "idle": (job(), None),
    "a bad deploy after many successes": (job(succeeded=[1000, 0], failed=[0, 20]), "failing"),
    "a repair after many failures": (job(succeeded=[0, 20], failed=[1000, 0]), None),
    "a rare job that always fails": (job(failed=[0, 1, 0, 1, 0, 1, 0, 0]), "failing"),
    "failures, and then nothing for four minutes": (job(failed=[0, 5, 0, 0, 0, 0]), "failing"),
    "failures, and then nothing for five minutes": (job(failed=[0, 5, 0, 0, 0, 0, 0]), None),
    "failures, and then a success": (job(failed=[0, 5, 0], succeeded=[0, 0, 1]), None),
    "two failures": (job(failed=[0, 2]), None),
    "half fail": (job(succeeded=[10], failed=[10]), None),
    "most fail": (job(succeeded=[10], failed=[11]), "failing"),
    "most ask to be called later": (job(postponed=[100], failed=[5]), None),
    "a long call": (job(call_age=299), None),
    "a stuck call": (job(call_age=30, stuck_after=30), "stuck"),
    "calls may take any time": (job(call_age=9999, stuck_after=None), None),
    "a large but young backlog": (job(ready=[100_000], oldest_age=299), None),
    "an old backlog": (job(ready=[1], oldest_age=301), "backlog"),
    "no ages, and growing": (job(ready=[5, 6, 7]), "backlog"),
    "no ages, and new": (job(ready=[0, 6, 7]), None),
    "no ages, and consumed elsewhere": (job(ready=[5, 9, 7]), None),
    "no ages, and keeping up": (job(ready=[5], succeeded=[100]), None),
    "no ages, and one old count": (job(ready=[5], count_age=400), None),
    "old dead letters": (job(dead=[None, 500, 500]), None),
    "another worker's dead letter": (job(dead=[500, 501]), "dead_letters"),
    "a dead letter without counts": (job(dead_lettered=[0, 1, 0]), "dead_letters"),
    "a dead letter since the count": (job(dead_lettered=[0, 1], dead=[0], count_age=10), "dead_letters"),
    "dead letters were replayed": (job(dead_lettered=[0, 4, 0], dead=[0, 4, 0], count_age=10), None),
    "a dead letter after a purge": (job(dead=[500, 0, 1]), "dead_letters"),
    "a pause": (job(paused=True), "paused"),
}


@pytest.mark.parametrize(("facts", "kind"), CASES.values(), ids=CASES)
def test_a_job_needs_attention_only_for_a_reason(facts, kind):
    assert [each.kind for each in needing_attention([facts], [])] == ([kind] if kind else [])


def troubled(**options):
    return job(failed=[9], call_age=400, ready=[1], oldest_age=400, dead=[0, 1], paused=True, **options)


def test_the_most_urgent_comes_first_and_a_name_is_one_argument_of_its_command():
    name = "Tom's $orders; all"
    assert [shlex.split(each.command) for each in needing_attention([troubled(name=name)], [], "shop:app")] == [
        ["trio-settlement", "jobs", "list", "shop:app", "-s", name, "--summary"],
        ["trio-settlement", "jobs", "show", "shop:app", "-s", name, "17"],
        ["trio-settlement", "jobs", "list", "shop:app", "-s", name, "--state", "ready"],
        ["trio-settlement", "dead", "list", "shop:app", "-s", name, "--summary"],
        ["trio-settlement", "resume", "shop:app", "-s", name],
    ]


@pytest.mark.parametrize(
    ("call_id", "command"),
    [
        ("$(halt) now", "jobs show APP -s q '$(halt) now'"),
        ("-1", "jobs show APP -s q -- -1"),
        ("a\x03halt\n", "jobs list APP -s q --state running"),
    ],
)
def test_the_id_of_a_stuck_call_can_be_pasted(call_id, command):
    (concern,) = needing_attention([job(call_age=400, call_id=call_id)], [])
    assert concern.command == f"trio-settlement {command}"


def test_jobs_list_is_not_advised_where_it_would_be_refused():
    concerns = needing_attention([troubled(listable=False)], [])
    assert len(concerns) == 5
    assert "trio-settlement jobs" not in str(concerns)


def test_an_outage_is_one_concern_and_comes_first():
    first, *others = needing_attention([troubled()], [Problem(name, "the link", "private") for name in "abc"])
    assert (first.names, first.summary) == (["a", "b", "c"], "the link is failing")
    assert first.command == "trio-settlement check APP"
    assert "private" not in str(first)
    assert "problem" not in [each.kind for each in others]


async def load(status):
    response = await mounted(status).get("/status.json")
    assert "private" not in response.text
    return response.json()


def found(page):
    return [(each["kind"], *each["names"]) for each in page["attention"]]


async def fail(_delivery):
    raise ConnectionError("private")


@pytest.mark.slow
@pytest.mark.parametrize("depth_interval", [15, None])
async def test_the_first_load_shows_an_incident_and_a_later_one_that_it_is_over(depth_interval, autojump_clock):
    status = StatusApp(depth_interval=depth_interval)
    app = App(MemoryBroker(), instruments=[status])
    jobs = {name: Job(name, bytes) for name in ("fine", "slow", "ignored", "hangs", "rejects", "paused")}
    app.handle(jobs["fine"])(answers())
    app.handle(jobs["slow"], within=1)(answers(taking=2))
    app.handle(jobs["ignored"], on_error=Ack())(fail)
    app.handle(jobs["hangs"], concurrency=8, stuck_after=10)(answers(taking=100))
    app.handle(jobs["rejects"])(answers(DeadLetter("private")))
    app.handle(jobs["paused"])(answers())
    async with app.open() as runtime:
        runtime.pause("paused")
        for each in jobs.values():
            await app.publish_many(each, [b"private"] * 3)
        await trio.sleep(25)
        page = await load(status)
        assert found(page) == [
            ("failing", "slow"),
            ("failing", "ignored"),
            ("stuck", "hangs"),
            ("dead_letters", "rejects"),
            ("paused", "paused"),
        ]
        histories = {each["subscription"]: each["history"] for each in page["subscriptions"]}
        assert histories["fine"] == {"seconds": 25, "succeeded": [3, 0, 0], "failed": [0, 0, 0]}
        assert histories["ignored"] == {"seconds": 25, "succeeded": [0, 0, 0], "failed": [3, 0, 0]}

        runtime.resume("paused")
        await trio.sleep(700)
        page = await load(status)
        assert {name for _, name in found(page)} <= {"slow"}  # which may still be retried
        assert {each["history"]["seconds"] for each in page["subscriptions"]} == {605}


async def test_the_longest_calls_are_listed_oldest_first(autojump_clock):
    status = StatusApp()
    app = App(MemoryBroker(), instruments=[status], grace=0)
    singles = Job("singles", str)
    batches = Job("batches", str)
    ids = {singles: [], batches: []}

    @app.handle(singles, concurrency=8)
    async def handle_one(delivery):
        ids[singles].append(delivery.id)
        await trio.sleep_forever()

    @app.handle(batches, size=7)
    async def handle_batch(batch):
        ids[batches] += [each.id for each in batch]
        await trio.sleep_forever()

    async with app.open():
        await app.publish_many(batches, ["private"] * 7)
        for _ in range(7):
            await app.publish(singles, "private")
            await trio.sleep(1)
        calls = {each["subscription"]: each["longest_calls"] for each in (await load(status))["subscriptions"]}
    assert calls["singles"] == [{"ids": [ids[singles][n]], "deliveries": 1, "age": 7 - n} for n in range(5)]
    assert calls["batches"] == [{"ids": ids[batches][:5], "deliveries": 7, "age": 7}]


async def test_a_job_without_a_handler_is_shown_and_needs_attention_only_for_its_backlog(autojump_clock):
    status = StatusApp()
    app = App(MemoryBroker(), instruments=[status])
    app.add(Job("orders", str), Subscription(app.broker.queue("orders"), answers()))
    app.schedule(Job("invoices", str, unique_key=True), 60, "private")
    async with app.open():
        await trio.sleep(200)
        page = await load(status)
        assert [each["subscription"] for each in page["subscriptions"]] == ["orders"]
        (invoices,) = page["unconsumed"]
        assert invoices["depth"]["ready"] >= 3
        assert found(page) == []

        await trio.sleep(200)
        page = await load(status)
        assert found(page) == [("backlog", "invoices")]
        assert "does not consume it" in page["attention"][0]["evidence"]


@pytest.mark.slow
@pytest.mark.sqlite
async def test_jobs_list_is_advised_for_a_table(tmp_path):
    status = StatusApp()
    app = App(SqlBroker(f"sqlite:///{tmp_path}/db"), instruments=[status])
    orders = Job("orders", int)
    app.handle(orders)(fail)
    async with app.open(create=True) as runtime:
        await app.publish_many(orders, range(3))
        await until(lambda: runtime.statistics()["orders"].failures >= 3)
        concern = (await load(status))["attention"][0]
    assert concern["command"] == "trio-settlement jobs list APP -s orders --summary"
