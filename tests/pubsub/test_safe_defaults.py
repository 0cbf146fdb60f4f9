"""Dead letters, order, streams and publishes survive routine Pub/Sub failures."""

import json
from datetime import UTC, datetime

import pytest
import trio
from google.auth.credentials import Credentials
from google.auth.exceptions import RefreshError

from actors import Subscription, connected, open_runtime
from actors.events import GivenUp
from actors.testing import make_delivery
from links.errors import LinkRefused
from links.pubsub import PubSubBroker, publish_time
from links.pubsub.connections.ack_results import AckResult, Failure, results_for
from links.pubsub.connections.wire import PUBLISH
from settlement import FinalStatus, Policy, Retry
from tests.support.pubsub_fixtures import PROJECT, Handler, create_subscription, full_name, new_name, publish_numbers
from tests.support.waiting import until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

LIMITED = Policy(max_attempts=5, dead_letter="dead")
DEAD = full_name("subscription", "dead")


@pytest.fixture
def broker(address):
    return PubSubBroker(PROJECT, emulator=address)


def orders(broker, **options):
    return broker.subscription("orders", create_with_topic="orders", **options)


@pytest.mark.parametrize("record_failure", [None, False])
async def test_retry_at_the_limit_is_kept_logged_and_counted(embedded, broker, caplog, record_failure):
    policy = Policy(max_attempts=5, dead_letter="dead", record_failure=record_failure)
    async with open_runtime(Subscription(orders(broker), Handler({b"x": [Retry()] * 5}), policy=policy)) as runtime:
        await broker.publisher("orders").publish(b"x")
        await until(lambda: embedded.size(DEAD))
    assert (runtime.ledger("orders").retried, runtime.ledger("orders").dead_lettered) == (4, 1)
    assert "retry limit (max_attempts) reached" in caplog.text
    assert embedded.service.store.subscription(DEAD).config.HasField("expiration_policy")


@pytest.mark.parametrize(("denied", "attempts"), [(set(), 1), ({"Publish"}, 5)])
async def test_dead_letter_is_reported_once_whoever_moves_it(embedded, broker, denied, attempts):
    events, subscription = [], Subscription(orders(broker), Handler(), decode=json.loads, policy=LIMITED)
    async with connected(broker):
        await create_subscription(broker, "orders")
        await broker.publisher("orders").publish(b"{")
        embedded.faults.denied |= denied
        async with open_runtime(subscription, observers=[events.append]) as runtime:
            await until(lambda: runtime.ledger("orders").dead_lettered and embedded.size(DEAD))
    (given_up,) = [event for event in events if isinstance(event, GivenUp)]
    assert (given_up.delivery.attempt, given_up.line) == (attempts, FinalStatus.DEAD_LETTERED)
    assert given_up.why.startswith("JSONDecodeError")
    assert (runtime.ledger("orders").retried, runtime.ledger("orders").dead_lettered) == (attempts - 1, 1)


async def test_dead_letter_keeps_its_attributes(broker):
    dead, attributes = Handler(), {"partition-key": "eu", "googclient_schemaname": "order"}
    policy = Policy(max_attempts=5, dead_letter="dead", record_failure=False)
    async with open_runtime(
        Subscription(orders(broker), Handler(), decode=json.loads, policy=policy),
        Subscription(broker.subscription("dead", create_with_topic="dead"), dead),
    ):
        messages = [{"data": b"{", "attributes": attributes}]
        await broker.connection.call(PUBLISH, PUBLISH.request(topic=full_name("topic", "orders"), messages=messages))
        await dead.wait_for_calls(1)
    assert dead.seen[0].headers == {name: value.encode() for name, value in attributes.items()}


@pytest.mark.parametrize("code", ["UNAVAILABLE", "RESOURCE_EXHAUSTED"])
async def test_publish_is_retried(embedded, broker, code):
    async with connected(broker):
        await create_subscription(broker, "orders")
        embedded.faults.fail("Publish", code, times=2)
        await broker.publisher("orders").publish(b"x")
    assert embedded.size(full_name("subscription", "orders")) == 1


async def test_handler_can_read_the_publish_time(service):
    broker, name = PubSubBroker(PROJECT, emulator=service), new_name()
    handler, before = Handler({b"1": [Retry()]}), datetime.now(UTC).replace(microsecond=0)
    async with open_runtime(Subscription(broker.subscription(name, create_with_topic=name), handler, decode=int)):
        await broker.publisher(name).publish(b"1", {"colour": b"green"})
        after = datetime.now(UTC)
        await handler.wait_for_calls(2)
    assert before <= publish_time(handler.seen[0]) == publish_time(handler.seen[1]) <= after
    assert handler.seen[0].headers == {"colour": b"green"}


def test_other_deliveries_have_no_publish_time():
    with pytest.raises(ValueError, match="from a Pub/Sub source"):
        publish_time(make_delivery(b"x"))


async def test_failed_receipt_keeps_the_order(embedded, broker):
    handler, bodies = Handler(), [b"a", b"b", b"c"]
    async with connected(broker):
        await create_subscription(broker, "orders", enable_message_ordering=True, enable_exactly_once_delivery=True)
        for body in bodies:
            await broker.publisher("orders").publish(body, key="k")
        embedded.faults.transient = 1
        async with open_runtime(Subscription(orders(broker), handler)):
            await handler.wait_for_calls(3)
    assert handler.bodies == bodies


async def test_next_handler_call_does_not_wait_for_the_ack(embedded, broker):
    handler = Handler()
    embedded.faults.fail("Acknowledge", times=1000)
    with trio.CancelScope() as scope:
        async with open_runtime(Subscription(orders(broker), handler)) as runtime:
            await publish_numbers(broker, "orders", 2)
            await handler.wait_for_calls(2)
            assert runtime.ledger("orders").acked == 0
            scope.cancel()


async def test_mute_stream_is_replaced_without_a_restart(fast_clock, embedded, broker):
    handler = Handler()
    embedded.faults.mute.add("StreamingPull")
    async with open_runtime(Subscription(orders(broker, ack_deadline=10), handler)) as runtime:
        await broker.publisher("orders").publish(b"x")
        await trio.sleep(15)
        assert handler.seen == []
        embedded.faults.mute.clear()
        await handler.wait_for_calls(1)
        assert runtime.statistics()["orders"].restarts == 0


async def test_expired_token_and_mute_settings_call_do_not_restart_the_link(embedded, broker):
    handler = Handler()
    embedded.faults.early_headers = False
    async with open_runtime(Subscription(orders(broker, max_outstanding=10), handler)) as runtime:
        await broker.publisher("orders").publish(b"x")
        await handler.wait_for_calls(1)
        embedded.faults.mute.add("GetSubscription")
        embedded.faults.fail("StreamingPull", "UNAUTHENTICATED")
        embedded.end_streams()
        await broker.publisher("orders").publish(b"y")
        await handler.wait_for_calls(2)
        assert runtime.statistics()["orders"].restarts == 0


async def test_slow_refusal_fails_start_up(embedded, broker):
    embedded.faults.denied |= {"GetSubscription", "StreamingPull"}
    embedded.faults.latency = 0.7
    with pytest.raises(LinkRefused, match=r"roles/pubsub\.subscriber"):
        async with open_runtime(Subscription(broker.subscription("orders"), Handler())):
            pass


async def test_denied_creation_names_the_missing_role(embedded, broker):
    embedded.faults.denied.add("GetTopic")
    with pytest.raises(LinkRefused, match=r"grant roles/pubsub\.editor"):
        async with open_runtime(Subscription(orders(broker), Handler())):
            pass


class Revoked(Credentials):
    def refresh(self, _request):
        raise RefreshError("invalid_grant")


@pytest.mark.parametrize(("given", "reason"), [(Revoked(), "invalid_grant"), ("key.json", "not str")])
async def test_unusable_account_is_refused_at_start_up(address, given, reason):
    with trio.fail_after(25), pytest.raises(LinkRefused, match=reason):
        async with connected(PubSubBroker(PROJECT, endpoint=address, credentials=given)):
            pass


def test_unlisted_ack_ids_are_retried_under_a_transient_status():
    failure = Failure("UNAVAILABLE", ids={"a": "PERMANENT_FAILURE_INVALID_ACK_ID"})
    assert results_for(["a", "b"], failure) == [AckResult.REFUSED, AckResult.TRY_AGAIN]
