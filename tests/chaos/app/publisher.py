"""The publisher process: one steady stream of messages for each configuration, one burst at a time."""

import random
from functools import partial
from itertools import count, islice

import trio

from actors import connected
from links.errors import LinkError, PublishNotAccepted
from tests.chaos import messages
from tests.chaos.app.process import Process

INTERVAL = 1 / 3
TIMEOUT = 10.0
FLOODING_TASKS = 10
TWINS = 0.5
"""The share of an inbox's messages that are published twice."""


class Streams:
    def __init__(self, process, nursery):
        self._nursery = nursery
        self._process, self._numbers = process, count(1)
        self._fault, self._kinds, self._padding = None, (), 0
        self._flowing, self._finishing = set(), False
        self._interval = INTERVAL

    def begin(self, fault, kinds):
        self._fault, self._flowing, self._finishing = fault, set(self._process.routes), False
        self.use(kinds)

    def use(self, kinds, padding=0):
        """Choose from these kinds, and pad half of the messages. Without kinds, publish nothing."""
        self._kinds, self._padding = kinds, padding

    def slow_down(self, factor):
        """Wait this many times as long as usual between two bursts."""
        self._interval = INTERVAL * factor

    def surge(self, kinds, delay):
        """Publish a message of each of these kinds to every configuration now. `COMES_DUE` gets the delay."""
        for configuration, route in self._process.routes.items():
            self._nursery.start_soon(self._surge, configuration, route, kinds, delay)

    async def _surge(self, configuration, route, kinds, delay):
        keys = set()
        for kind in kinds:
            message = self._new_id(configuration)
            while configuration.keys and configuration.key_of(message) in keys:  # it would wait for the other
                message = self._new_id(configuration)
            keys.add(configuration.key_of(message))
            options = {"delay": delay} if kind == messages.COMES_DUE else {}
            await self._publish(configuration, route, message, kind, 0, **options)

    def postpone(self, count):
        """Publish so many messages of each of a configuration's `long_delays` now."""
        for configuration, route in self._process.routes.items():
            for kind in configuration.long_delays * count:
                delay = messages.LONG_DELAY if kind == messages.DELAYED else None
                publish = partial(self._publish, delay=delay)
                self._nursery.start_soon(publish, configuration, route, self._new_id(configuration), kind, 0)

    def flood(self, count, kind, job):
        """Publish so many messages to every configuration as fast as possible, to one `job` unless that is None."""
        for configuration, route in self._process.routes.items():
            ids = iter(partial(self._new_id, configuration), None)
            chosen = iter([*islice((each for each in ids if job in (None, configuration.job_of(each))), count)])
            for _ in range(FLOODING_TASKS):
                self._nursery.start_soon(self._flood, configuration, route, kind, chosen)

    async def _flood(self, configuration, route, kind, ids):
        for message in ids:
            await self._publish(configuration, route, message, kind, 0)

    def _new_id(self, configuration):
        return f"{configuration.name}/{self._process.name}/{next(self._numbers)}"

    def finish(self):
        """End each stream once a further plain message is confirmed."""
        self._finishing = True
        self.use([messages.PLAIN])

    def prolong(self, name):
        """Let a stream that has finished publish one more plain message."""
        self._flowing |= {each for each in self._process.routes if each.name == name}

    async def flow(self, configuration, route):
        chance = random.Random(f"{self._process.seed} {configuration.name}")  # noqa: S311
        connection = route.publisher.connected() if configuration.app_jobs else connected(route.source.broker)
        async with connection:
            self._process.journal.write("connected", configuration=configuration.name)
            while True:
                await trio.sleep(self._interval * chance.uniform(0.5, 1.5))
                if configuration in self._flowing and self._kinds:
                    fault, last = self._fault, self._finishing
                    confirmed = await self._publish_burst(configuration, route, chance)
                    if confirmed and last and fault == self._fault:
                        self._flowing.remove(configuration)
                        self._process.journal.write("finished", configuration=configuration.name, fault=fault)

    async def _publish_burst(self, configuration, route, chance):
        """Publish the configuration's next messages at the same time, and return whether all were confirmed."""
        fault = self._fault
        confirmations = []

        async def publish(message, kind, padding):
            confirmations.append(await self._publish(configuration, route, message, kind, padding))
            if configuration.inbox and chance.random() < TWINS and fault == self._fault:
                await self._publish(configuration, route, message + messages.TWIN, kind, padding)

        async with trio.open_nursery() as nursery:
            for _ in range(configuration.burst):
                kind = configuration.kind_for(chance.choice(self._kinds))
                padding = chance.choice([0, self._padding])
                nursery.start_soon(publish, self._new_id(configuration), kind, padding)
        return all(confirmations)

    async def _publish(self, configuration, route, message, kind, padding, **options):
        """Publish a message once, so that a duplicate of its id is never the lab's own doing."""
        journal = self._process.journal
        body, result, error = messages.encode(message, kind, padding), "confirmed", None
        journal.write("publishing", message=message, configuration=configuration.name, fault=self._fault, kind=kind)
        publish, key = route.publisher.publish, configuration.key_of(message) or route.key
        if configuration.jobs:
            priority = {"priority": len(body) % 2} if configuration.jobs == "replace" else {}
            publish = partial(getattr(route.publisher, configuration.jobs), message, **priority)
        try:
            with trio.fail_after(TIMEOUT):
                await publish(body, {messages.HEADER: message.encode()}, key=key, **options)
        except (LinkError, trio.TooSlowError) as failure:
            result, error = "refused" if isinstance(failure, PublishNotAccepted) else "unknown", repr(failure)[:300]
        journal.write("published", message=message, result=result, error=error)
        return result == "confirmed"


async def main(process):
    async with trio.open_nursery() as nursery:
        streams = Streams(process, nursery)
        nursery.start_soon(process.obey, streams)
        for configuration, route in process.routes.items():
            nursery.start_soon(streams.flow, configuration, route)


if __name__ == "__main__":
    Process().run(main)
