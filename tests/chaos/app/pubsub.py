"""The route of a configuration through a Pub/Sub topic and its subscription."""

from urllib.parse import urlsplit

from links.pubsub import PubSubBroker
from tests.chaos.app.jobs import Jobs
from tests.chaos.app.process import Route
from tests.chaos.configurations import LEASE

PROJECT = "lab"


def broker_at(url):
    return PubSubBroker(PROJECT, emulator=urlsplit(url).netloc)


def jobs(configuration, url):
    return Jobs(configuration, broker_at(url), lease=LEASE)


def route(configuration, url, _folder):
    if configuration.app_jobs:
        return Route(None, jobs(configuration, url))
    broker = broker_at(url)
    source = broker.subscription(configuration.queue, ack_deadline=int(LEASE))
    return Route(source, broker.publisher(configuration.queue), key="key" if configuration.ordered else None)
