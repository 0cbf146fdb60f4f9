"""`check` tests the permissions that the runtime needs, and its findings do not depend on the logging configuration."""

import logging
import uuid
from urllib.parse import urlsplit

import pytest

from actors import Subscription
from actors.admin import check
from links.abc import log
from links.amqp import AmqpBroker, EmbeddedBroker
from links.memory import MemoryBroker
from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.connections.wire import CREATE_TOPIC
from links.sql import SqlBroker
from settlement import Backoff, Policy, Stored
from tests.support.dead_letter_app import ack, on, subscribe
from tests.support.pubsub_fixtures import create_subscription, full_name
from tests.support.sql_databases import run_script, url_of
from tests.support.sql_variants import Backend, backends

# --- logging

SILENCERS = {
    "disabled": lambda patch: patch.setattr(log, "disabled", True),  # as by dictConfig and fileConfig
    "level": lambda _: log.setLevel(logging.CRITICAL),
    "logging.disable": lambda _: logging.disable(logging.CRITICAL),
    "filter": lambda patch: patch.setattr(log, "filters", [lambda _: False, *log.filters]),
}


def unsafe():
    return Subscription(MemoryBroker().queue("orders"), ack, policy=Policy(dead_letter="dead"))


@pytest.mark.parametrize("how", SILENCERS)
async def test_the_findings_do_not_depend_on_the_logging_configuration(how, monkeypatch, caplog):
    expected, level = await check(unsafe()), log.level
    assert [each.level for each in expected] == ["warning"]
    log.warning("audible")
    try:
        SILENCERS[how](monkeypatch)
        assert await check(unsafe()) == expected
        log.warning("silent")
    finally:
        logging.disable(logging.NOTSET)
        log.setLevel(level)
    assert caplog.messages == ["audible"]


# --- Pub/Sub


@pytest.fixture
async def pubsub():
    """An embedded service with the subscriptions "jobs" and "dead", and an open broker."""
    service = EmbeddedPubSub()
    async with service.serve() as address:
        broker = PubSubBroker("shop", emulator=address)
        async with broker.connect():
            for name in ("jobs", "dead"):
                await create_subscription(broker, name)
            yield service, broker


async def findings(source, dead_letter):
    policy = Policy(max_attempts=5, dead_letter=dead_letter, on_error=Backoff())
    return [f"{each.level}: {each.text}" for each in await check(Subscription(source, ack, policy=policy))]


@pytest.mark.pubsub
@pytest.mark.slow
async def test_a_pubsub_publisher_needs_only_the_permission_to_publish(pubsub):
    service, broker = pubsub
    source = MemoryBroker().queue("jobs")
    service.faults.denied |= {"GetTopic", "ListTopicSubscriptions", "GetSubscription"}
    assert await findings(source, broker.publisher("dead")) == []
    (missing,) = await findings(source, broker.publisher("absent"))
    assert missing.startswith("error: cannot publish dead letters to 'absent'")
    service.faults.denied.add("Publish")
    (denied,) = await findings(source, broker.publisher("dead"))
    assert denied.startswith("error: cannot publish dead letters to 'dead'")
    assert "roles/pubsub.publisher" in denied
    service.faults.denied.add("TestIamPermissions")
    assert await findings(source, broker.publisher("dead")) == []


@on("pubsub", "emulator")
async def test_the_topic_of_a_pubsub_publisher_must_exist_and_have_a_subscription(site):
    source, broker, lonely = MemoryBroker().queue("jobs"), site.broker, f"lonely_{site.dead.name}"
    assert await findings(source, broker.publisher(site.dead.name)) == []
    (missing,) = await findings(source, broker.publisher(lonely))
    assert missing.startswith("error: cannot publish dead letters")
    await broker.connection.call(CREATE_TOPIC, CREATE_TOPIC.request(name=full_name("topic", lonely)))
    (discards,) = await findings(source, broker.publisher(lonely))
    assert discards.startswith("error: ")
    assert "has no subscription" in discards


@pytest.mark.pubsub
@pytest.mark.slow
@pytest.mark.parametrize(
    ("denied", "in_force", "expected"),
    [
        ("StreamingPull", False, "error: this account cannot receive from"),
        ("UpdateSubscription", False, "error: this account cannot set the dead-letter policy"),
        ("UpdateSubscription", True, None),
        ("Publish", True, "warning: this account cannot publish to dead-letter topic"),
    ],
)
async def test_the_permissions_of_a_pubsub_subscription(pubsub, denied, in_force, expected):
    service, broker = pubsub
    policy = {"dead_letter_topic": full_name("topic", "dead"), "max_delivery_attempts": 5}
    await create_subscription(broker, "orders", dead_letter_policy=policy if in_force else None)
    assert await findings(broker.subscription("orders"), "dead") == []
    service.faults.denied.add(denied)
    found = await findings(broker.subscription("orders"), "dead")
    assert [each[: len(expected)] for each in found] == ([expected] if expected else [])


@pytest.mark.pubsub
@pytest.mark.slow
async def test_what_the_runtime_would_create_on_pubsub_is_no_error(pubsub):
    (warning,) = await findings(pubsub[1].subscription("new", create_with_topic="new"), "new_dead")
    assert warning.startswith("warning: Pub/Sub subscription 'new' does not exist yet")


# --- tables


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request).create()


@pytest.fixture
def worker(backend):
    """The name and URL of a PostgreSQL role that may consume from the table `jobs`, but not insert anywhere."""
    role, at = f"worker_{uuid.uuid4().hex}", urlsplit(url_of(backend))
    run_script(backend, f"CREATE ROLE {role} LOGIN PASSWORD 'secret'; GRANT SELECT, UPDATE, DELETE ON jobs TO {role}")
    yield role, at._replace(netloc=f"{role}:secret@{at.hostname}:{at.port}").geturl()
    run_script(backend, f"DROP OWNED BY {role}; DROP ROLE {role}")


async def errors(subscription):
    return [each.text for each in await check(subscription) if each.level == "error"]


@pytest.mark.amqp
@backends("postgres lease", long=())
async def test_stored_delays_need_the_privilege_to_insert(backend, worker):
    role, url = worker
    async with EmbeddedBroker().serve() as amqp_url:
        source = AmqpBroker(amqp_url).queue("orders", delays=Stored(SqlBroker(url).queue(backend.table())))
        (error,) = await errors(subscribe(source, "dead"))
        assert error.startswith("cannot store delayed retries in 'jobs'")
        assert "permission denied" in error
        assert "secret" not in error
        backend.run(f"GRANT INSERT ON jobs TO {role}")
        assert await errors(subscribe(source, "dead")) == []
    assert backend.rows() == []


@backends("postgres lease", long=())
async def test_a_dead_letter_table_that_is_named_needs_the_privilege_to_insert(backend, worker):
    role, url = worker
    backend.run(f"GRANT SELECT ON dead TO {role}")
    (error,) = await errors(subscribe(SqlBroker(url).queue(backend.table()), "dead"))
    assert "permission denied" in error
