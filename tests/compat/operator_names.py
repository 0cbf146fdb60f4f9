"""Print the names that dashboards, probes and scripts use: metrics, routes, the command's arguments and JSON keys.

PYTHONPATH=. python tests/compat/operator_names.py > tests/compat/operator_names.txt
"""

import json
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import chdir
from functools import cache, partial

import click
import httpx  # noqa: ASYNC127 -- the client that the tests lock
import trio
from click.testing import CliRunner
from prometheus_client import CollectorRegistry

import actors
from actors import Schedule, Subscription, open_runtime
from actors.cli.commands import command
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp
from links.sql import SqlBroker, Table
from settlement import DeadLetter, Policy, RetryAfter

JOBS = Table.standard("jobs", unique_key=True)
ROUTES = ("/", "/live", "/ready", "/metrics", "/status.json")


async def reject(delivery):
    return DeadLetter("no stock")


async def stop(delivery):
    signal.raise_signal(signal.SIGTERM)


def app(handler=stop) -> Subscription:
    policy = Policy(max_attempts=2, dead_letter="dead_jobs", record_failure=True)
    return Subscription(SqlBroker("sqlite:///db").queue(JOBS), handler, policy=policy)


async def fail(delivery):
    raise KeyError("sku")


def shop():
    """Return an `App` that can be paused, and whose one job always fails."""
    broker = SqlBroker("sqlite:///db")
    application = actors.App(broker, pauses=broker.pauses())
    application.handle(orders_job(), on_error=RetryAfter(3600))(fail)
    return application


@cache
def orders_job():
    return actors.Job("orders", int)


def keys(prefix: str, value: object) -> Iterator[str]:
    if isinstance(value, list):
        for each in value:
            yield from keys(prefix, each)
    elif isinstance(value, dict):
        for key, each in value.items():
            yield f"{prefix} {key}"
            yield from keys(f"{prefix} {key}", each)


def arguments(prefix: str, parent: click.Command) -> Iterator[str]:
    for each in parent.params:
        kind = "flag" if getattr(each, "is_flag", False) else each.param_type_name
        names = [*each.opts, *each.secondary_opts] if isinstance(each, click.Option) else [each.metavar]
        yield from (f"{kind} {prefix} {name}" for name in names)
    for name, child in getattr(parent, "commands", {}).items():
        yield from arguments(f"{prefix} {name}", child)


def output(name: str, *options: str, target: str = "__main__:app") -> Iterator[str]:
    result = CliRunner().invoke(command, [*name.split(), target, "--json", *options], catch_exceptions=False)
    for prefix, text in ((name, result.stdout), ("diagnostics", result.stderr)):
        yield from keys(f"key {prefix}:", [json.loads(line) for line in text.splitlines()])


async def served(registry: CollectorRegistry, status: StatusApp) -> list[str]:
    """Return the metrics, the routes and their JSON keys, once every metric has a sample."""
    with trio.fail_after(30):
        while not all(family.samples for family in registry.collect()):  # the queues are being counted
            await trio.sleep(0.01)
    names = [
        f"{family.type} {sample.name} {sorted(sample.labels)} {sample.labels.get('status', '')}".rstrip()
        for family in registry.collect()
        for sample in family.samples
    ]
    async with httpx.AsyncClient(transport=httpx.ASGITransport(status), base_url="http://localhost") as client:
        for route in ROUTES:
            response = await client.get(route)
            kind = response.headers["content-type"].partition(";")[0]
            names.append(f"route {route} {response.status_code} {kind}")
            names += keys(f"key {route}:", response.json() if kind == "application/json" else None)
    return names


async def monitored() -> list[str]:
    registry, subscription = CollectorRegistry(), app(reject)
    metrics, publisher = Metrics(registry=registry), subscription.source.broker.publisher(JOBS)
    status = StatusApp(metrics=metrics, depth_interval=0.01)
    schedules = [Schedule("yearly", 366 * 86400, publisher)]
    async with open_runtime(subscription, schedules=schedules, instruments=[metrics, status]) as runtime:
        await publisher.publish(b"dead")
        await runtime.wait_for("jobs", dead_lettered=1, within=30)
        with trio.fail_after(30):
            while not await publisher.list_ticks(["yearly"]):  # `cancel-ticks` will need it
                await trio.sleep(0.01)
        return await served(registry, status)


async def leave_a_retry() -> None:
    application = shop()
    async with application.open(create=True) as runtime:
        await application.publish(orders_job(), 1)
        await runtime.wait_for("orders", delayed=1, within=30)


def output_about_jobs() -> Iterator[str]:
    """Yield the JSON keys of the commands that pause a job, or that look at its waiting messages."""
    trio.run(leave_a_retry)
    for line in (
        ["pause", "-s", "orders"],
        ["stats"],
        ["resume", "-s", "orders"],
        ["jobs list"],
        ["jobs show", "1"],
        ["jobs run-now", "--id", "1"],
        ["jobs delete", "--id", "1", "--yes"],
    ):
        yield from output(*line, target="__main__:shop")


def gallery(handler=reject, instruments=()):
    """Return an `App` with a limit and the jobs of a set."""
    application = actors.App(SqlBroker("sqlite:///db"), instruments=instruments, grace=0)
    photos = actors.Job("photos", int, member=True, unique_key=True)
    application.handle(photos, limited_by=[actors.Limit("storage", concurrency=2)])(handler)
    application.handle(actors.Job("albums", int, closing=True))(reject)
    application.schedule(photos, 366 * 86400, 0)
    return application


async def monitored_during_a_limited_call() -> list[str]:
    """Dead-letter the first photo, and return what is served while the second one is being handled."""
    running = trio.Event()

    async def handler(delivery):
        if delivery.message == 2:
            running.set()
            await trio.sleep_forever()
        return await reject(delivery)

    registry = CollectorRegistry()
    metrics = Metrics(registry=registry)
    status = StatusApp(metrics=metrics, depth_interval=0.01)
    async with gallery(handler, [metrics, status]).open():
        with trio.fail_after(30):
            await running.wait()
        return await served(registry, status)


def names_of_limits_and_sets() -> Iterator[str]:
    run = partial(output, target="__main__:gallery")
    yield from run("create")
    yield from run("publish", "-s", "photos", "1", "--member-of", "album")
    yield from run("publish", "-s", "photos", "2", "--member-of", "album")
    yield from run("publish", "-s", "albums", "1", "--after", "album")
    yield from trio.run(monitored_during_a_limited_call)
    yield from run("stats")
    yield from run("jobs list")
    yield from run("jobs show", "-s", "albums", "1")
    yield from run("dead list")
    yield from run("dead show", "-s", "photos", "1")


def press(instruments=()):
    """Return an `App` with a tracked job."""
    application = actors.App(SqlBroker("sqlite:///db"), instruments=instruments)
    application.handle(reports_job(), on_error=RetryAfter(3600))(fail)
    return application


@cache
def reports_job():
    return actors.TrackedJob("reports", int)


async def fail_a_tracked_job() -> tuple[str, list[str]]:
    """Return the ticket of a job that waits for its retry, and the keys of the status page."""
    status = StatusApp(depth_interval=0.01)
    application = press([status])
    client = httpx.AsyncClient(transport=httpx.ASGITransport(status), base_url="http://localhost")
    async with application.open(create=True) as runtime, client:
        ticket = await application.publish(reports_job(), 1)
        await runtime.wait_for("reports", delayed=1, within=30)
        with trio.fail_after(30):
            while not (page := (await client.get("/status.json")).json())["subscriptions"][0]["endings"]:
                await trio.sleep(0.01)
    return ticket.id, [*keys("key /status.json: subscriptions", page["subscriptions"])]


def names_of_tracked_jobs() -> Iterator[str]:
    ticket, names = trio.run(fail_a_tracked_job)
    yield from names
    for line in (["publish", "2"], ["stats"], ["jobs show", "--ticket", ticket]):
        yield from output(*line, target="__main__:press")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        names = {*arguments("trio-settlement", command), *output("check"), *output("create"), *trio.run(monitored)}
        for line in (
            ["stats"],
            ["dead list"],
            ["dead show", "1"],
            ["dead delete", "--dry-run"],
            ["dead replay", "--id", "1"],
        ):
            names.update(output(*line))
        names.update(output("cancel-ticks", "yearly"))
        names.update(output_about_jobs())
        names.update(names_of_limits_and_sets())
        names.update(names_of_tracked_jobs())
        names.update(output("run"))  # until it handles the replayed message
    sys.stdout.writelines(f"{name}\n" for name in sorted(names))


if __name__ == "__main__":
    main()
