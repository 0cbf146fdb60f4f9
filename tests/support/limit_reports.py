"""An app with limits, and what each of the operators' tools says about them."""

import json
from unittest import mock

import trio
from click.testing import CliRunner
from prometheus_client import CollectorRegistry

from actors import App, Job
from actors.cli.commands import command
from actors.monitoring.metrics import Metrics
from actors.monitoring.status import StatusApp
from settlement import RetryAfter
from tests.support.keyed_jobs import NEVER, WORK, key_of

IDLE = Job("idle", str)


class Watched:
    """An app whose job `WORK` has these limits, and whose job `IDLE` shares those without keys.

    A message that ends in "slow" slows the first limit down, and is retried much later. Other calls never end.
    """

    def __init__(self, broker, *limited_by, depth_interval=0.05, **options):
        self.registry = CollectorRegistry()
        self.metrics = Metrics(self.registry, depth_interval=depth_interval)
        self.status = StatusApp(metrics=self.metrics)
        self.app = App(broker, instruments=[self.metrics, self.status], grace=0, **options)
        self.started = []

        async def handle(delivery):
            self.started.append(delivery.message)
            if delivery.message.endswith("slow"):
                return RetryAfter(NEVER, counted=False, slow_down=limited_by[0])
            return await trio.sleep_forever()

        self.app.handle(WORK, concurrency=20, limited_by=limited_by)(handle)
        self.app.handle(IDLE, limited_by=[each for each in limited_by if not each.per_key])(handle)

    async def publish(self, *texts):
        for text in texts:
            await self.app.publish(WORK, text, key=key_of(text))

    def page(self):
        return self.status._status()

    def limit(self, name, job=WORK):
        """Return what the page's data says about one limit of a job."""
        [row] = [each for each in self.page()["subscriptions"] if each["subscription"] == job.name]
        [limit] = [each for each in row["limits"] if each["name"] == name]
        return limit

    def says(self, name, **figures):
        """Return whether the page's data has these figures for a limit of `WORK`."""
        return figures.items() <= self.limit(name).items()

    def metric(self, metric, name):
        return self.registry.get_sample_value(f"trio_settlement_{metric}", {"subscription": "work", "limit": name})

    async def stats(self, *options, code=0):
        """Run the command on this app, which must not be open, and return its result."""
        with mock.patch("actors.cli.application.load", return_value=self.app):
            result = await trio.to_thread.run_sync(CliRunner().invoke, command, ["stats", "shop:app", *options])
        assert result.exit_code == code, (result.output, result.exception)
        return result

    async def rows(self, code=0):
        """Return the results of `stats --json`, by subscription."""
        lines = (await self.stats("--json", code=code)).stdout.splitlines()
        return {row["subscription"]: row for row in map(json.loads, lines)}
