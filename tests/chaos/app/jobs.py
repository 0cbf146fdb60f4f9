"""The lab's apps. The jobs of an `App` share a broker, and therefore its connections and round trips."""

import json
from typing import TypedDict

from actors import App, Job, Limit
from links.sql import SqlBroker
from settlement import Retry
from tests.chaos.children import GRACE
from tests.chaos.configurations import DEFAULT_LEASE, LEASE
from tests.chaos.messages import HEADER, ServiceError

SLOTS = 8
"""The concurrency of a job that meets outages, which leaves room for further messages beside the long ones."""


class Message(TypedDict):
    """The model of every job, with the fields that `messages.encode` writes."""

    message: str
    kind: str
    sent: float
    padding: str


def limit_of(configuration):
    """Return the limit of an app's handlers, or None."""
    if not configuration.is_limited:
        return None
    numbers = {"concurrency": configuration.slots, "rate": configuration.rate}
    return Limit(configuration.name, **numbers, per_key=bool(configuration.tenants))


class Jobs:
    """The jobs of a configuration. This object is also the publisher of its route.

    `source_of` returns the source for a job's name, and `lease` is that of `App.handle`. They serve only to shorten
    leases: each kill waits for one to end, so with their default length a run would exceed its time limit. `limits` is
    that of `App`.
    """

    def __init__(self, configuration, broker, source_of=lambda _name: None, limits=None, lease=None):
        self._configuration = configuration
        self._broker = broker
        self._limits = limits
        self._lease = LEASE if configuration.tenants else lease
        if configuration.tenants:  # a fair job cannot have a source
            self._jobs = [Job(name, Message, fair=True) for name in configuration.queues]
        else:
            self._jobs = [Job(name, Message, source=source_of(name)) for name in configuration.queues]
        self._publishing_app = App(broker)
        self._publishing_app.add(*self._jobs)

    async def create(self):
        """Make what `trio-settlement create` makes."""
        async with self._publishing_app.open(consume=False, create=True):
            pass

    def connected(self):
        """Return an async context manager in which `publish` works."""
        return self._publishing_app.open(consume=False)

    async def publish(self, body, headers, *, key, delay=None):
        """Publish a message to the job that its id selects."""
        message = json.loads(body)
        job = self._jobs[self._configuration.job_of(message["message"])]
        await self._publishing_app.publish(job, message, headers=headers, key=key, delay=delay)

    def worker(self, handler, observer):
        """Return an app whose first jobs publish their messages to later ones, which have this handler."""
        app = App(self._broker, grace=GRACE, observers=[observer], limits=self._limits)
        options = {"concurrency": self._configuration.concurrency, "limited_by": limit_of(self._configuration)}
        if self._lease is not None:
            options["lease"] = self._lease

        async def forward(delivery):
            job = self._jobs[self._configuration.last_job_of(delivery.message["message"])]
            await app.publish(job, delivery.message, headers={HEADER: delivery.headers[HEADER]})

        for job in self._jobs[: self._configuration.forwarding_jobs]:
            app.handle(job)(forward)
        for job in self._jobs[self._configuration.forwarding_jobs :]:
            # The default backoff of a bad message would count as time to recover.
            app.handle(job, failures={ServiceError: Retry()}, **options)(handler)
        return app


def app_with_defaults(url, loop, handlers_of_jobs):
    """Return an app with a job for each of these `Handlers`. Its connections, leases and limits have their defaults."""
    app = App(SqlBroker(url), loop=loop)
    for handlers in handlers_of_jobs:
        configuration = handlers.configuration
        one, batch = {
            "trio": (handlers.one, handlers.batch),
            "def": (handlers.blocking_one, handlers.blocking_batch),
            "asyncio": (handlers.asyncio_one, handlers.asyncio_batch),
        }[configuration.style]
        # The default backoff of a bad message would count as time to recover.
        options = {"concurrency": SLOTS, "failures": {ServiceError: Retry()}}
        job = Job(configuration.queue, Message, ordered=configuration.ordered)
        if configuration.lease != DEFAULT_LEASE:
            options["lease"] = configuration.lease
        if configuration.batch:
            app.handle(job, size=2, wait=0.2, isolate_failures=True, **options)(batch)
        else:
            app.handle(job, **options)(one)
    return app
