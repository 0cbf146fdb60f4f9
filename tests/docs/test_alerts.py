"""The rules of docs/monitoring.md, under `promtool test rules`.

A history has one scrape per minute for each worker. A scrape maps series to values, and is None if the worker is down.
"""

import subprocess
from datetime import timedelta

import pytest
import trio
import yaml
from prometheus_client import CollectorRegistry

from actors import App, Job, Limit
from actors.monitoring.metrics import Metrics
from links.sql import SqlBroker, transaction
from tests.servers import postgres, promtool
from tests.support.availability import skip_if_unavailable
from tests.support.manual_pages import Page
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.servers]

[RULES] = Page("monitoring").blocks("yaml")
JOBS = [Job(name, str, unique_key=True) for name in ("orders", "emails", "reports")]
WORKERS = 3
VENDOR = Limit("vendor", concurrency=100)


class Worker:
    """An app with three jobs and a schedule, whose handlers keep using the database if the message is "busy"."""

    def __init__(self, url, limits=()):
        broker = SqlBroker(url)
        self.metrics = Metrics(CollectorRegistry(), depth_interval=0.1)
        self.app = App(broker, pauses=broker.pauses(), instruments=[self.metrics], grace=0)
        self.app.schedule(JOBS[-1], timedelta(seconds=1), "tick")
        for job in JOBS:
            self.app.handle(job, concurrency=2, limited_by=limits)(self.handle)

    async def handle(self, delivery):
        if delivery.message == "busy":
            async with transaction(delivery) as connection:
                await connection.execute("SELECT pg_sleep(60)")

    def scrape(self):
        lines = self.metrics.render()[0].decode().splitlines()
        samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
        return {series: float(value) for series, _, value in samples if series.partition("{")[0] in RULES}

    def values(self, metric):
        return [value for series, value in self.scrape().items() if series.startswith(f"trio_settlement_{metric}{{")]

    def is_healthy(self):
        problems = self.values("degraded") + self.values("schedule_degraded")
        return all(self.values("attached")) and not any(problems) and len(self.values("dead_letters")) == len(JOBS)


def input_series(history):
    for number, scrapes in enumerate(history):
        target = f'job="shop",instance="worker-{number}"'
        yield {"series": f"up{{{target}}}", "values": " ".join(str(int(each is not None)) for each in scrapes)}
        answers = [each or {} for each in scrapes]
        for series in set().union(*answers):
            values = " ".join(str(each.get(series, "stale")) for each in answers)
            yield {"series": series.replace("{", f"{{{target},"), "values": values}


def assert_alerts(folder, history, *names, minutes=None):
    """Check that exactly one alert of each name fires during the history, and no other."""
    end = f"{minutes or len(history[0]) - 1}m"
    fired = {
        "expr": f'count by(alertname) (count_over_time(ALERTS{{alertstate="firing"}}[{end}]))',
        "eval_time": end,
        "exp_samples": [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in names],
    }
    run_promtool(folder, history, promql_expr_test=[fired])


def run_promtool(folder, history, **expected):
    with skip_if_unavailable("promtool"):
        program = promtool.install()
    test = {"interval": "1m", "input_series": [*input_series(history)], **expected}
    (folder / "rules.yml").write_text(RULES)
    (folder / "test.yml").write_text(yaml.safe_dump({"rule_files": ["rules.yml"], "tests": [test]}))
    command = [program, "test", "rules", "test.yml"]
    result = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def changed(scrape, changes):
    """Return a scrape with other values for series that it has."""
    values = {f"trio_settlement_{series}": value for series, value in changes.items()}
    assert values.keys() <= scrape.keys()
    return scrape | values


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    async def scrape():
        worker = Worker(tmp_path_factory.mktemp("alerts") / "shop.db")
        async with worker.app.open(create=True):
            await until(worker.is_healthy)
            return worker.scrape()

    return trio.run(scrape)


async def scrapes_of_an_outage(server):
    worker = Worker(server.url)
    async with worker.app.open(create=True):
        for job in JOBS:
            await worker.app.publish(job, "busy")
        await until(lambda: worker.is_healthy() and all(worker.values("oldest_handler_seconds")))
        before = worker.scrape()
        server.stop(crash=True)
        await until(lambda: not any(worker.values("attached")) and all(worker.values("schedule_degraded")))
        during = worker.scrape()
        server.start()
        await until(lambda: worker.is_healthy() and any(worker.values("schedule_ticks_skipped_total")))
        return before, during, worker.scrape()


ORDERS = '{subscription="orders"}'
FAILED_CALLS = [f"handler_errors_total{ORDERS}", f"handler_duration_seconds_count{ORDERS}"]
LOST_LEASES = 'deliveries_total{status="superseded",subscription="orders"}'


@pytest.mark.postgres
def test_a_database_outage_is_one_alert(tmp_path):
    with postgres.running_server() as server:
        before, during, after = trio.run(scrapes_of_an_outage, server)
    # Handlers that use connections of their own fail before the worker notices.
    casualties = dict.fromkeys([*FAILED_CALLS, LOST_LEASES], 20)
    failing = [changed(each, casualties) for each in (before, during, after)]
    for scrapes in (
        [during] * 3 + [after] * 30,
        [during] * 9 + [after] * 30,
        [failing[0]] + [failing[1]] * 9 + [failing[2]] * 30,
        [during] * 10 + [None] * 30 + [before] * 30,  # the workers exit, and start afresh
        [during] * 10 + [None, during] * 15 + [after] * 30,
    ):
        assert_alerts(tmp_path, [[before] * 10 + scrapes] * WORKERS, "NotConsuming")


def test_a_worker_that_stays_down_is_noticed_and_hides_no_failures(healthy, tmp_path):
    failing = [changed(healthy, dict.fromkeys(FAILED_CALLS, 5 * minute)) for minute in range(7)]
    assert_alerts(tmp_path, [[healthy] * 6 + failing, [healthy] + [None] * 12], "NotConsuming", "HandlersFailing")


@pytest.mark.parametrize("failures", [[5], [1, 2, 3, 4, 5], [4, 4, 5]])
def test_the_attempts_of_one_bad_message_on_a_quiet_queue_are_no_outage(failures, healthy, tmp_path):
    counts = [0] * 6 + failures + [5] * 10
    failing = [changed(healthy, dict.fromkeys(FAILED_CALLS, count)) for count in counts]
    assert_alerts(tmp_path, [failing, [healthy] * len(counts)])


def test_workers_that_are_no_longer_scraped_are_noticed(healthy, tmp_path):
    assert_alerts(tmp_path, [[healthy] * 5] * WORKERS, "NotConsuming", minutes=20)


def test_a_deploy_raises_no_alert_and_hides_no_failures(healthy, tmp_path):
    deploy = [healthy] * 5 + [None]
    assert_alerts(tmp_path, [deploy + [healthy] * 70] * WORKERS)
    failing = [changed(healthy, dict.fromkeys(FAILED_CALLS, 5 * minute)) for minute in range(6)]
    assert_alerts(tmp_path, [deploy + failing] * WORKERS, "HandlersFailing")


@pytest.mark.parametrize(
    ("alert", "changes"),
    [
        ("Degraded", {f"degraded{ORDERS}": 1, f"breaker_open{ORDERS}": 1, f"attached{ORDERS}": 0}),
        ("Degraded", {'schedule_degraded{schedule="reports"}': 1}),
        ("HandlersFailing", dict.fromkeys(FAILED_CALLS, 5)),
        ("MessagesGivenUp", {'deliveries_total{status="dead_lettered",subscription="orders"}': 1}),
        ("DeadLettersGrowing", {f"dead_letters{ORDERS}": 200}),
        ("Backlog", {f"queue_oldest_age_seconds{ORDERS}": 400}),
        ("LeftPaused", {f"paused{ORDERS}": 1, f"attached{ORDERS}": 0}),
        ("LeasesLost", {LOST_LEASES: 1}),
        ("TicksSkipped", {'schedule_ticks_skipped_total{reason="overlap",schedule="reports"}': 1}),
    ],
)
def test_a_fault_that_all_workers_report_is_one_alert(alert, changes, healthy, tmp_path):
    assert_alerts(tmp_path, [[healthy] * 10 + [changed(healthy, changes)] * 70] * WORKERS, alert)


def test_a_limit_raises_no_alert_but_the_backlog_alert_names_one_that_holds_its_job_back(tmp_path):
    async def scrape():
        worker = Worker(tmp_path / "shop.db", [VENDOR])
        async with worker.app.open(create=True):
            await until(lambda: worker.is_healthy() and worker.values("limit_holds_back"))
            return worker.scrape()

    held_back = changed(trio.run(scrape), {'limit_holds_back{limit="vendor",subscription="orders"}': 1})
    assert_alerts(tmp_path, [[held_back] * 30] * WORKERS)

    ages = {f'queue_oldest_age_seconds{{subscription="{name}"}}': 400 for name in ("orders", "emails")}
    backlog = changed(held_back, ages)
    between_waits = changed(backlog, {'limit_holds_back{limit="vendor",subscription="orders"}': 0})
    alerts = [
        {"exp_labels": {"subscription": "orders"}, "exp_annotations": {"limits": "vendor "}},
        {"exp_labels": {"subscription": "emails"}, "exp_annotations": {"limits": ""}},
    ]
    expected = {"eval_time": "11m", "alertname": "Backlog", "exp_alerts": alerts}
    run_promtool(tmp_path, [[backlog, between_waits] * 6] * WORKERS, alert_rule_test=[expected])


@pytest.mark.parametrize(
    ("alert", "metric"), [("CallStuck", "oldest_handler_seconds"), ("DeadLettersGrowing", "dead_letters")]
)
def test_a_high_figure_on_one_worker_is_enough(alert, metric, healthy, tmp_path):
    assert_alerts(tmp_path, [[healthy] * 5, [changed(healthy, {metric + ORDERS: 20_000})] * 5], alert)


def test_drops_raise_no_alert_once_they_are_removed_from_the_rule(healthy, tmp_path, monkeypatch):
    dropping = changed(healthy, {'deliveries_total{status="dropped",subscription="orders"}': 1})
    history = [[healthy] * 5 + [dropping] * 5]
    assert_alerts(tmp_path, history, "MessagesGivenUp")
    monkeypatch.setattr(f"{__name__}.RULES", RULES.replace("|dropped", ""))
    assert_alerts(tmp_path, history)
