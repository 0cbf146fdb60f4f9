"""The configurations that run side by side on each server, and what the manual promises for each.

To add one, list it here. If it needs more than these fields say, build it in its transport's module in `app`.
"""

import zlib

import attrs

from tests.chaos.messages import BAD, DELAYED, LAST, PLAIN, POSTPONED, RETRY, THROTTLED

MAX_ATTEMPTS = 8
APP_MAX_ATTEMPTS = 5
"""The default of an `App`."""
CONCURRENCY = 4
LEASE = 10.0
"""The length of a SQL lease and of a Pub/Sub lease, in seconds."""
DEFAULT_LEASE = 30.0
"""The length of a SQL lease that an app has not chosen."""
SQL_RECOVERY = 30.0
"""How long a queue table may take to recover, beyond its lease."""
BROKER_RECOVERY = 75.0
"""How long a broker's queue may take. Artemis needs a minute to notice that a consumer has vanished."""
BREAKER_AFTER, BREAKER_WAIT, BREAKER_MAX_WAIT = 3, 0.5, 2.0
TICK = 1.0
"""The interval of the schedule that both workers run for `jobs`."""
SERVICE_RETRY = 0.5
"""The delay after a `ServiceError` under a breaker. Without the breaker, an outage of 4 s would use up all attempts."""

SQL_SERVERS = ("postgres", "mysql", "mariadb")
SQL = (*SQL_SERVERS, "sqlite")
AMQP = ("rabbitmq", "artemis")
PUBSUB = ("pubsub", "pubsub-emulator")
SERVERS = (*SQL, *AMQP, *PUBSUB)
STYLES = ("trio", "def", "asyncio")


@attrs.frozen
class Configuration:
    name: str
    servers: tuple = attrs.field(converter=tuple)
    claim: str = ""
    """On SQL: `lease`, `row lock` or `advisory lock`."""
    delays: str = ""
    """On AMQP: the name of the class that is passed as `delays`, or that an app is expected to choose."""
    transaction: bool = False
    """Whether the handler writes an effect in its handler transaction."""
    ordered: bool = False
    """Whether the messages must be handled in order, one at a time."""
    keys: int = 0
    """How many keys the messages have, if each is `ordered` on its own, or else handled with `serial_by`."""
    jobs: str = ""
    """On SQL: the call with which messages are published under their ids as unique keys, beside a schedule."""
    batch: bool = False
    """Whether it is a `BatchSubscription`, which always has `isolate_failures`."""
    breaker: str = ""
    """The name of its breaker, if its handler needs the downstream service. Equal names mean a shared breaker."""
    inbox: str = ""
    """Where an inbox writes: in the `queue`'s own transaction, or through its `pool` to another database."""
    relay: str = ""
    """`outbox` or `forward`, if the message reaches its queue that way. Either may publish it twice."""
    classic: bool = False
    """On RabbitMQ: a classic queue instead of a quorum queue."""
    app_jobs: int = 0
    """The number of jobs, if it is an `App`. Its messages are divided among them."""
    forwarding_jobs: int = 0
    """How many of them publish each of their messages to another job. They would rightly fail at a full queue."""
    style: str = ""
    """`trio`, `def` or `asyncio`, if it is one job of an app with default settings; see `JOBS`."""
    works_first: bool = False
    """Whether the handler opens its transaction only after its work."""
    slots: int | None = None
    """The `concurrency` of an app's limit."""
    rate: int | None = None
    """The `rate` of an app's limit."""
    tenants: int = 0
    """How many keys the messages have, if the limit is for each key. Otherwise the app's jobs share it."""
    limits_apart: bool = False
    """Whether the limit is in another database than the queues. One of the two is then in a SQLite file."""
    concurrency: int = 1
    """That of each job of an app, in each worker."""
    work: float = 0.02
    """The seconds that a call takes."""
    lease_length: float = LEASE
    workers: tuple = attrs.field(default=("a", "b"), converter=tuple)

    @property
    def queue(self):
        return self.name.replace("-", "_")

    @property
    def dead_letters(self):
        return f"dead_{self.queue}"

    @property
    def queues(self):
        """The names of its queues or queue tables, of which an app has one for each job."""
        if self.app_jobs:
            return [f"{self.queue}_{number}" for number in range(self.app_jobs)]
        return [self.queue]

    @property
    def dead_letter_queues(self):
        """On a broker: the names of the queues that receive its dead letters."""
        if self.app_jobs:
            return [f"{name}.dead" for name in self.queues]
        return [self.dead_letters]

    @property
    def is_limited(self):
        return bool(self.slots or self.rate)

    @property
    def max_attempts(self):
        return APP_MAX_ATTEMPTS if self.app_jobs or self.style else MAX_ATTEMPTS

    @property
    def burst(self):
        """How many messages are published at once. An app gets as many as its workers have handlers."""
        return self.app_jobs * len(self.workers) if self.app_jobs else 1

    def job_of(self, message):
        """Return the number of the app's job to which a message is published, or None if there is no app."""
        return zlib.crc32(message.encode()) % self.app_jobs if self.app_jobs else None

    def last_job_of(self, message):
        """Return the number of the app's job that concludes a message, or None if there is no app."""
        job = self.job_of(message)
        if job is not None and job < self.forwarding_jobs:
            return job + self.forwarding_jobs
        return job

    def is_relayed(self, message):
        """Return whether a message passes through another table first, so that it may be published twice."""
        return bool(self.relay) or self.job_of(message) != self.last_job_of(message)

    def key_of(self, message):
        """Return the key of a message, or None if all have that of their route."""
        keys = self.keys or self.tenants
        return f"key-{zlib.crc32(message.encode()) % keys}" if keys else None

    @property
    def lease(self):
        """How long a message stays with a worker that has stopped. It is 0 if the connection holds the message."""
        return self.lease_length if self.claim == "lease" or not (self.claim or self.delays) else 0.0

    @property
    def margin(self):
        """The longest outage that its leases must outlast, which is negative if it has none.

        A lease is renewed after a third of its length on SQL, and after at most 60% on Pub/Sub. It is given up a tenth
        before its end. The worker gets two seconds to reconnect and to renew it.
        """
        renewed_after = self.lease / 3 if self.claim else self.lease * 0.6
        return self.lease - renewed_after - self.lease / 10 - 2

    @property
    def recovery_limit(self):
        return self.lease + SQL_RECOVERY if self.claim else BROKER_RECOVERY

    @property
    def queue_is_aside(self):
        """Whether the queue is in a SQLite file, so that the server's faults hit only the inbox or the limit."""
        return bool(self.claim) and (self.inbox == "pool" or self.limits_apart)

    @property
    def refunds(self):
        """Whether a delay can leave the attempt uncounted, which on Pub/Sub it can only in an app."""
        return bool(self.claim or self.delays or self.app_jobs)

    def kind_for(self, kind):
        """Return the kind of message to publish here in place of this one."""
        if kind == BAD and not (self.batch or self.breaker or self.app_jobs):
            return PLAIN
        if kind in (THROTTLED, LAST) and not self.refunds:
            return RETRY if self.ordered else THROTTLED
        return kind

    @property
    def long_delays(self):
        """The kinds of message with `LONG_DELAY` that it gets. Only an app on a broker gives them a due time."""
        if self.claim or not self.app_jobs:
            return ()
        return (POSTPONED,) if self.classic else (POSTPONED, DELAYED)

    @property
    def stores_delays(self):
        """Whether a delayed retry waits on a server, so that it outlasts its worker."""
        return bool(self.claim) or self.delays in ("Native", "Scheduled", "Stored")


CONFIGURATIONS = (
    Configuration("lease", SQL, claim="lease"),
    Configuration("lease-tx", SQL, claim="lease", transaction=True),
    Configuration("lease-batch", SQL, claim="lease", batch=True),
    Configuration("ordered", SQL, claim="lease", ordered=True, keys=4, jobs="publish_unique"),
    Configuration("serial", SQL, claim="lease", keys=4, jobs="replace"),
    Configuration("row-lock", SQL_SERVERS, claim="row lock"),
    Configuration("row-lock-tx", SQL_SERVERS, claim="row lock", transaction=True),
    Configuration("row-lock-batch", SQL_SERVERS, claim="row lock", batch=True),
    Configuration("advisory", SQL_SERVERS, claim="advisory lock"),
    Configuration("advisory-tx", SQL_SERVERS, claim="advisory lock", transaction=True),
    # SQLite's advisory locks allow only one process.
    Configuration("advisory", ("sqlite",), claim="advisory lock", workers=("a",)),
    Configuration("advisory-tx", ("sqlite",), claim="advisory lock", transaction=True, workers=("a",)),
    Configuration("outbox", SQL, claim="lease", relay="outbox"),
    Configuration("forward", SQL, claim="lease", relay="forward"),
    Configuration("inbox", SQL, claim="lease", transaction=True, inbox="queue", breaker="shared"),
    Configuration("inbox-pool", SQL, claim="lease", transaction=True, inbox="pool", breaker="own"),
    Configuration("breaker-batch", SQL_SERVERS, claim="row lock", batch=True, breaker="shared"),
    Configuration("breaker-batch", ("sqlite",), claim="lease", batch=True, breaker="shared"),
    Configuration("app", SQL, claim="lease", app_jobs=10, forwarding_jobs=2),
    # A killed worker keeps at most two slots, so a run does not wait for each share to expire.
    Configuration("limit", SQL, claim="lease", app_jobs=2, slots=3, rate=40),
    Configuration("limit-keys", SQL, claim="lease", app_jobs=1, tenants=3, slots=1, rate=10, concurrency=2),
    Configuration("hold", AMQP, delays="Hold"),
    Configuration("serial", AMQP, delays="Hold", keys=4),
    Configuration("hold-batch", AMQP, delays="Hold", batch=True),
    Configuration("hold-classic", ("rabbitmq",), delays="Hold", classic=True),
    Configuration("native", ("rabbitmq",), delays="Native"),
    Configuration("scheduled", ("artemis",), delays="Scheduled"),
    Configuration("stored", AMQP, delays="Stored"),
    Configuration("copies", AMQP, delays="Copies"),
    Configuration("inbox", ("rabbitmq",), delays="Native", transaction=True, inbox="pool", breaker="shared"),
    Configuration("inbox", ("artemis",), delays="Scheduled", transaction=True, inbox="pool", breaker="shared"),
    Configuration("breaker-batch", AMQP, delays="Hold", batch=True, breaker="shared"),
    Configuration("app", ("rabbitmq",), delays="Native", app_jobs=3),
    Configuration("app-classic", ("rabbitmq",), delays="Hold", classic=True, app_jobs=3),
    Configuration("limit", ("rabbitmq",), delays="Native", app_jobs=2, slots=3, rate=40, limits_apart=True),
    Configuration("app", ("artemis",), delays="Scheduled", app_jobs=3),
    Configuration("plain", PUBSUB),
    Configuration("serial", ("pubsub",), keys=4),
    Configuration("batch", PUBSUB, batch=True),
    Configuration("ordered", PUBSUB, ordered=True),
    Configuration("inbox", PUBSUB, transaction=True, inbox="pool", breaker="shared"),
    Configuration("breaker-batch", PUBSUB, batch=True, breaker="shared"),
    Configuration("app", ("pubsub",), app_jobs=3),
)


def _job(name, style, **fields):
    return Configuration(name, SQL_SERVERS, claim="lease", style=style, lease_length=DEFAULT_LEASE, **fields)


JOBS = (
    *(_job(f"job-{style}", style) for style in STYLES),
    *(_job(f"job-{style}-batch", style, batch=True) for style in STYLES),
    *(_job(f"job-{style}-ordered", style, ordered=True, keys=8) for style in STYLES),
    _job("job-tx", "trio", transaction=True),
    _job("job-tx-ordered", "trio", transaction=True, ordered=True, keys=8),
    _job("job-tx-last", "trio", transaction=True, works_first=True),
)
"""The jobs that meet the outages. In each worker, those on asyncio are one app, and the others are another."""


def of_server(server):
    """Return a server's configurations by name."""
    return {each.name: each for each in CONFIGURATIONS if server in each.servers}
