"""A configuration that is an `App`. Its jobs share a broker, and therefore its connections and round trips."""

import json
from typing import TypedDict

from actors import App, Job
from links.sql import Lease, SqlBroker, Table
from settlement import Retry
from tests.chaos.children import GRACE
from tests.chaos.configurations import FORWARDING_JOBS, LEASE
from tests.chaos.messages import HEADER, ServiceError


class Message(TypedDict):
    """The model of every job, with the fields that `messages.encode` writes."""

    message: str
    kind: str
    sent: float
    padding: str


class Jobs:
    """The jobs of a configuration. This object is also the publisher of its route."""

    def __init__(self, configuration, url):
        self._configuration = configuration
        self._broker = SqlBroker(url)
        # Each kill waits for a lease to end, so with the default length a run would exceed its time limit.
        self._jobs = [
            Job(name, Message, source=self._broker.queue(Table.standard(name), claim=Lease(LEASE)))
            for name in configuration.tables
        ]
        self._publishing_app = App(self._broker)

    def connected(self):
        """Return an async context manager in which `publish` works."""
        return self._publishing_app.open(consume=False)

    async def publish(self, body, headers, *, key):
        """Publish a message to the job that its id selects."""
        message = json.loads(body)
        job = self._jobs[self._configuration.job_of(message["message"])]
        await self._publishing_app.publish(job, message, headers=headers, key=key)

    def worker(self, handler, observer):
        """Return an app whose first jobs publish their messages to later ones, which have this handler."""
        app = App(self._broker, grace=GRACE, observers=[observer])

        async def forward(delivery):
            job = self._jobs[self._configuration.last_job_of(delivery.message["message"])]
            await app.publish(job, delivery.message, headers={HEADER: delivery.headers[HEADER]})

        for job in self._jobs[:FORWARDING_JOBS]:
            app.handle(job)(forward)
        for job in self._jobs[FORWARDING_JOBS:]:
            # The default backoff of a bad message would count as time to recover.
            app.handle(job, failures={ServiceError: Retry()})(handler)
        return app
