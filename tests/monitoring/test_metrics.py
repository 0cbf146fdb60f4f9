"""What a scrape returns."""

import re
import runpy
import sys

import pytest
import trio
from prometheus_client import CollectorRegistry
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from actors import Subscription, open_runtime
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp
from links.memory import MemoryBroker
from settlement import Breaker, Drop, Policy
from tests.monitoring.test_status import mounted
from tests.support.manual_pages import Page
from tests.support.programs import ROOT


async def test_a_scrape_has_the_ledger_and_the_handler_calls(autojump_clock):
    broker, metrics = MemoryBroker(), Metrics(CollectorRegistry(), buckets=[1, 2], depth_interval=None)
    broker.fill("q", [b"1", b"2", b"9", b"x"])

    async def handler(delivery):
        await trio.sleep(int(delivery.body))

    subscription = Subscription(broker.queue("q"), handler, within=4, policy=Policy(on_error=Drop()))
    async with open_runtime(subscription, instruments=[metrics]) as runtime:
        await trio.sleep(10)
        runtime.pause()
        await trio.sleep(1)
        body, _ = metrics.render("application/openmetrics-text; version=1.0.0")
    samples = [each for family in text_string_to_metric_families(body.decode()) for each in family.samples]
    found = {
        " ".join([each.name.removeprefix("trio_settlement_"), *each.labels.values()]): each.value for each in samples
    }
    assert {name: value for name, value in found.items() if value} == {
        "received_total q": 4,
        "deliveries_total acked q": 2,
        "deliveries_total dropped q": 2,
        "handler_errors_total q": 2,
        "handler_cancellations_total q": 1,
        "handler_duration_seconds_bucket 1.0 q": 2,
        "handler_duration_seconds_bucket 2.0 q": 3,
        "handler_duration_seconds_bucket +Inf q": 4,
        "handler_duration_seconds_count q": 4,
        "handler_duration_seconds_sum q": 7,
        "state it was paused paused q": 1,
        "paused q": 1,
    }
    offered = {each.name for each in (*samples, *metrics.describe())}
    offered |= {f"{each.name}_total" for each in metrics.describe() if each.type == "counter"}
    assert set(re.findall(r"trio_settlement_\w+", Page("monitoring").text + Page("inbox").text)) <= offered


async def test_an_open_breaker_is_exported(autojump_clock):
    async def fail(_delivery):
        await trio.lowlevel.checkpoint()
        raise ConnectionError

    broker, metrics, app = MemoryBroker(), Metrics(registry := CollectorRegistry()), StatusApp()
    broker.fill("q", [b"1"])
    subscription = Subscription(broker.queue("q"), fail, breaker=Breaker(on=ConnectionError, after=1))
    async with open_runtime(subscription, instruments=[metrics, app]):
        await trio.sleep(1)
        assert registry.get_sample_value("trio_settlement_breaker_open", {"subscription": "q"}) == 1
        (shown,) = (await mounted(app).get("/status.json")).json()["subscriptions"]
    assert (shown["state"], shown["breaker"], shown["degraded"]) == ("breaker open", "open", True)


def test_unordered_buckets_and_a_second_registration_are_refused():
    Metrics(registry := CollectorRegistry())
    with pytest.raises(ValueError, match="increasing"):
        Metrics(registry, buckets=[2, 1])
    with pytest.raises(ValueError, match="Duplicate"):
        Metrics(registry)


@pytest.mark.parametrize(("module", "package"), [("metrics", "prometheus_client"), ("tracing", "opentelemetry")])
def test_a_missing_extra_is_named(module, package, monkeypatch):
    monkeypatch.setitem(sys.modules, package, None)
    with pytest.raises(ModuleNotFoundError, match=r"extra .* Install it with"):
        runpy.run_path(str(ROOT / f"actors/monitoring/{module}.py"))
