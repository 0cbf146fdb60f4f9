"""RabbitMQ and ActiveMQ Artemis. Their messages are read with Qpid Proton's own client."""

import json
import os
import signal
import sqlite3
import time
from contextlib import ExitStack, closing, contextmanager, suppress
from types import MappingProxyType
from urllib.parse import urlsplit

import trio
from proton import Message, Timeout
from proton.reactor import ReceiverOption
from proton.utils import BlockingConnection

from tests.chaos.app.amqp import DELAYS, delays_file, jobs
from tests.chaos.backends.base import Backend
from tests.chaos.backends.tables import create_limits, side_session
from tests.chaos.history import Leftovers
from tests.chaos.messages import HEADER, id_in
from tests.servers import activemq, rabbitmq
from tests.servers.processes import check_port
from tests.support.rabbitmq_fixtures import DEFAULT_VERSION, Node, manage

READ_TIMEOUT = 60.0
QUEUE_LIMIT = 3


class AsQueue(ReceiverOption):
    """Makes Artemis create a missing address as a queue."""

    def apply(self, receiver):
        receiver.source.capabilities.put_symbol("queue")


class Amqp(Backend):
    transport = "amqp"
    impossible = MappingProxyType({"read-only": "The broker has no read-only mode."})

    def count(self, queue):
        """Return the number of messages in a queue, including those in flight, or None if it is unknown."""
        raise NotImplementedError

    def source(self, queue):
        return queue

    def create_delays_table(self):
        with closing(sqlite3.connect(delays_file(self.folder))) as connection:
            connection.executescript("PRAGMA journal_mode = WAL;" + DELAYS.ddl("sqlite"))

    def stored(self, configuration):
        if configuration.delays != "Stored":
            return []
        with closing(sqlite3.connect(delays_file(self.folder), timeout=30)) as connection:
            return [(id_in(body), None) for (body,) in connection.execute("SELECT body FROM delays")]

    def empty(self, names):
        chosen = (self.configurations[name] for name in names)
        return {each.name for each in chosen if self._is_empty(each)}

    def _is_empty(self, configuration):
        return not self.stored(configuration) and all(self.count(queue) == 0 for queue in configuration.queues)

    def all_queues(self):
        """Return the names of the queues that the workers consume."""
        return [queue for each in self.configurations.values() for queue in each.queues]

    def take_all(self, queue):
        """Empty a queue, and return the id and the header of each message."""
        taken = []
        with closing(BlockingConnection(self.url, timeout=30, allowed_mechs="PLAIN")) as connection:
            receiver = connection.create_receiver(self.source(queue), credit=100, options=AsQueue())
            deadline = time.monotonic() + READ_TIMEOUT
            while time.monotonic() < deadline:
                try:
                    message = receiver.receive(timeout=0.3)
                except Timeout:
                    if self.count(queue) == 0:
                        return taken
                else:
                    header = (message.properties or {}).get(HEADER)
                    taken.append((id_in(message.body), header.decode() if isinstance(header, bytes) else header))
                    receiver.accept()
        raise AssertionError(f"{queue} does not become empty")

    def dead_letters(self, configuration):
        return [each for queue in configuration.dead_letter_queues for each in self.take_all(queue)]

    def leftovers(self, configuration):
        waiting = [each for queue in configuration.queues for each in self.take_all(queue)]
        waiting += self.stored(configuration)
        return Leftovers.of(waiting, self.dead_letters(configuration), *self.read_inbox(configuration))

    def is_up(self):
        with suppress(OSError):
            check_port(urlsplit(self.url).port)
            return True
        return False

    @contextmanager
    def slow_commits(self, _seconds):
        """Stop the broker's process, so that every confirmation waits."""
        os.kill(self.server.process, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self.server.process, signal.SIGCONT)


class RabbitMq(Amqp):
    @contextmanager
    def running(self):
        with rabbitmq.running_server(DEFAULT_VERSION, "heartbeat = 10\n") as self.server:  # as the manual advises
            self.url = self.server.url
            self.version = self._manage("GET", "overview")["rabbitmq_version"]
            self.create_delays_table()
            self.create_inboxes()
            for each in self.configurations.values():
                if each.app_jobs:
                    self._create_app(each)
                    continue
                arguments = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": each.dead_letters}
                if each.delays == "Copies":  # an exchange would receive the rejected originals
                    arguments = {"x-delivery-limit": -1}
                self._declare(each.queue, "classic" if each.classic else "quorum", arguments)
                self._declare(each.dead_letters, "quorum", {"x-delivery-limit": -1})
            yield

    def _create_app(self, configuration):
        if configuration.classic:  # `create` makes quorum queues, and keeps a queue that exists
            for queue in configuration.queues:
                self._declare(queue, "classic", {})
        trio.run(jobs(configuration, self.url, self.folder).create)
        if configuration.is_limited:
            with side_session(configuration, self.folder) as execute:
                execute("PRAGMA journal_mode = WAL")
                create_limits(execute, "sqlite")

    @contextmanager
    def without_limits(self):
        """Hold the write lock of each file of limits."""
        with ExitStack() as stack:
            for each in self.configurations.values():
                stack.enter_context(side_session(each, self.folder))("BEGIN IMMEDIATE")
            yield

    def _manage(self, *request):
        return manage(Node(DEFAULT_VERSION, self.url, self.server.management_url), *request)

    def _declare(self, queue, kind, arguments):
        self._manage("PUT", f"queues/%2F/{queue}", {"durable": True, "arguments": {"x-queue-type": kind, **arguments}})

    def source(self, queue):
        return f"/queues/{queue}"

    def count(self, queue):
        return self._manage("GET", f"queues/%2F/{queue}?disable_stats=true&enable_queue_totals=true").get("messages")

    def limit_queues(self, *, on):
        """Set or remove a policy, which the workers cannot see."""
        pattern = f"^({'|'.join(self.all_queues())})$"
        overflow = {"overflow": "reject-publish"}  # first, or a classic queue drops its head as the limit is set
        for definition in (overflow, overflow | {"max-length": QUEUE_LIMIT}) if on else ():
            self._manage("PUT", "policies/%2F/full", {"pattern": pattern, "definition": definition})
        if not on:
            self._manage("DELETE", "policies/%2F/full")

    def set_alarm(self, *, on):
        self.server.set_alarm(on=on)

    def fill_disk(self):
        """Go below `disk_free_limit`, and wait for the alarm that blocks publishers."""
        self.disk.fill(leave=40_000_000)
        for _ in range(150):
            if self._manage("GET", "nodes")[0].get("disk_free_alarm"):
                return
            time.sleep(0.2)
        raise AssertionError("RabbitMQ raised no disk alarm")


class Artemis(Amqp):
    @contextmanager
    def running(self):
        with activemq.running_server("artemis") as self.server:
            self.url, self.version, self._given_up = self.server.url, activemq.VERSIONS["artemis"], []
            self.create_delays_table()
            self.create_inboxes()
            for each in self.configurations.values():
                if each.app_jobs:
                    trio.run(jobs(each, self.url, self.folder).create)
                else:
                    self.take_all(each.queue)  # creates it
            yield

    def count(self, queue):
        return activemq.counts(self.server.counts_url, queue).messages

    def limit_queues(self, *, on):
        """Make each address refuse messages at a limit, which on Artemis includes those in flight."""
        settings = json.dumps({"maxSizeMessages": QUEUE_LIMIT if on else 10**6, "addressFullMessagePolicy": "FAIL"})
        operation = {"_AMQ_ResourceName": "broker", "_AMQ_OperationName": "addAddressSettings"}
        with closing(BlockingConnection(self.url, timeout=30, allowed_mechs="PLAIN")) as connection:
            sender = connection.create_sender("activemq.management")
            for queue in self.all_queues():
                sender.send(Message(json.dumps([queue, settings]), properties=operation))

    def dead_letters(self, configuration):
        """Include what the broker itself gave up on, other than the originals that `Copies` rejects."""
        self._given_up += self.take_all(activemq.DEAD_LETTER_QUEUES["artemis"])
        own = [each for each in self._given_up if (each[0] or each[1] or "").startswith(f"{configuration.name}/")]
        return super().dead_letters(configuration) + ([] if configuration.delays == "Copies" else own)
