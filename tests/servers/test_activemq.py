"""The settings of the ActiveMQ servers that other tests rely on, checked with proton's client."""

import time
from contextlib import closing

import pytest

from tests.servers import activemq
from tests.support.availability import skip_if_unavailable

proton = pytest.importorskip("proton")
utils = pytest.importorskip("proton.utils")
pytestmark = [pytest.mark.amqp, pytest.mark.servers, pytest.mark.long]


def wait_for_counts(server, queue, *expected):
    deadline = time.monotonic() + 60
    while (counts := activemq.counts(server.counts_url, queue)) != expected:
        assert time.monotonic() < deadline, counts
        time.sleep(0.02)


class Queue(pytest.importorskip("proton.reactor").LinkOption):
    """Makes Artemis create a queue instead of a topic."""

    def apply(self, link):
        (link.target if link.is_sender else link.source).capabilities.put_symbol("queue")


@pytest.mark.parametrize("kind", activemq.KINDS)
def test_broker_checks_the_login_persists_and_dead_letters(kind):
    with skip_if_unavailable(kind), activemq.running_server(kind) as server:
        with pytest.raises(proton.ConnectionException, match="unauthorized"):
            utils.BlockingConnection(server.url.replace(":guest", ":wrong"))
        with closing(utils.BlockingConnection(server.url)) as connection:
            connection.create_sender("orders", options=Queue()).send(proton.Message("one", durable=True))
        for crash in (True, False):
            server.stop(crash=crash)
            server.start()
            wait_for_counts(server, "orders", 1, 0, 0)
        with closing(utils.BlockingConnection(server.url)) as connection:
            receiver = connection.create_receiver("orders", options=Queue())
            assert receiver.receive().body == "one"
            wait_for_counts(server, "orders", 1, 1, 1)
            receiver.reject()
            receiver.close()
            del receiver  # its finalizer needs the connection
        wait_for_counts(server, activemq.DEAD_LETTER_QUEUES[kind], 1, 0, 0)
