"""The operator tools connect as the runtime does, and `check` tests the permissions that the runtime needs."""

import socket
import uuid

import pytest
import trio

from actors import Subscription, open_runtime
from actors.admin import DeadLetters, check, depth
from links.amqp import AT_MOST_ONCE, AmqpBroker, Raw, Topic
from links.errors import ConnectionBroken, LinkRefused
from settlement import Backoff, Breaker, Copies, DeadLetter, Drop, Hold, Policy, Retry, RetryAfter, Scheduled, Stored
from tests.servers import activemq, shared
from tests.support.amqp_fixtures import Handler
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import manage, shapes
from tests.support.sqlite_fixtures import Database
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

quorum = shapes(kind="quorum")


@pytest.fixture
def down():
    """The URLs of two nodes that are down: their ports are reserved, but nothing listens."""
    with socket.socket() as first, socket.socket() as second:
        for each in (first, second):
            each.bind(("127.0.0.1", 0))
        yield [f"amqp://guest:secret@127.0.0.1:{each.getsockname()[1]}" for each in (first, second)]


def subscribe(source, dead_letter=None, breaker_on=None, **options):
    options = {"max_attempts": 3, **options}
    if dead_letter is None and options["max_attempts"] is not None:
        dead_letter = Drop()
    policy = Policy(**options, dead_letter=dead_letter)
    return Subscription(source, Handler(), policy=policy, breaker=breaker_on and Breaker(on=breaker_on))


async def errors(*subscriptions):
    return [each.text for each in await check(*subscriptions) if each.level == "error"]


async def about_copies(subscription):
    return [each.level for each in await check(subscription) if "cannot publish retry copies" in each.text]


def allow(rabbit, *, read, write):
    rights = {"configure": "", "read": f"^({'|'.join(read)})$", "write": f"^({'|'.join(write)})$"}
    manage(rabbit.node, "PUT", f"permissions/%2F/{rabbit.user}", rights)


# --- several URLs


@quorum
async def test_the_tools_reach_the_last_url(rabbit, down):
    name, dead = await rabbit.queue(), await rabbit.queue()

    def app():  # new brokers each time, as in each run of a command
        own, other = (AmqpBroker([*down, rabbit.url]) for _ in range(2))
        return subscribe(own.queue(name, delays=Hold(1)), other.publisher(dead))

    assert (await depth(app().source)).ready == 0
    assert await DeadLetters(app()).count() == 0
    assert await errors(app()) == []


async def test_the_error_names_every_url_that_is_down(down):
    with trio.fail_after(PATIENCE), pytest.raises(ConnectionBroken) as caught:
        await depth(AmqpBroker(down).queue("orders"))
    assert [str(caught.value).count(url.rpartition("@")[2]) > 0 for url in down] == [True, True]
    assert "secret" not in str(caught.value)


@quorum
async def test_a_wrong_password_at_one_url_does_not_decide_for_the_next(rabbit):
    wrong = rabbit.url.replace("@", "x@")
    assert (await depth(AmqpBroker([wrong, rabbit.url]).queue(await rabbit.queue()))).ready == 0


# --- permissions


@quorum
async def test_check_accepts_the_least_permissions_with_which_the_runtime_works(rabbit):
    name, dead = await rabbit.queue(), await rabbit.queue()
    allow(rabbit, read=[name], write=["amq.default"])
    broker, policy = AmqpBroker(rabbit.url), Policy(max_attempts=3, dead_letter=dead)
    handler = Handler({b"m": [Retry(), DeadLetter()]})
    subscription = Subscription(broker.queue(name, count="copies"), handler, policy=policy)
    assert await errors(subscription) == []
    await rabbit.until_depth(name, 0)
    await rabbit.until_depth(dead, 0)
    async with open_runtime(subscription) as runtime:
        await broker.publisher(name).publish(b"m")
        await runtime.wait_for(name, dead_lettered=1, within=PATIENCE)


@quorum
@pytest.mark.parametrize("to", ["name", "publisher", "exchange"])
async def test_check_reports_a_dead_letter_destination_that_refuses_the_user(rabbit, to):
    name, dead = await rabbit.queue(), await rabbit.queue()
    allow(rabbit, read=[name, dead], write=[])
    other = AmqpBroker(rabbit.url)
    destinations = {"name": dead, "publisher": other.publisher(dead), "exchange": other.publisher(Topic("amq.topic"))}
    [error] = await errors(subscribe(AmqpBroker(rabbit.url).queue(name, delays=Hold(1)), destinations[to]))
    assert "cannot publish dead letters" in error
    assert "write access" in error
    assert f":{rabbit.user}@" not in error


@quorum
async def test_check_tests_the_amqp_dead_letter_destination_of_a_table(rabbit, tmp_path):
    dead, database = await rabbit.queue(), Database(tmp_path / "jobs.db").create()
    subscription = subscribe(database.queue(), AmqpBroker(rabbit.url).publisher(dead))
    allow(rabbit, read=[], write=["amq.default"])
    assert await errors(subscription) == []
    allow(rabbit, read=[dead], write=[])
    assert ["write access" in each for each in await errors(subscription)] == [True]


@shapes(kind="classic")
async def test_check_tests_the_dead_letters_of_an_auto_delete_queue_without_deleting_it(rabbit):
    name = f"{rabbit.user}.temporary"
    await rabbit.put(f"queues/%2F/{name}", {"durable": True, "auto_delete": True})
    [error] = await errors(subscribe(AmqpBroker(rabbit.url).queue(name), "nowhere"))
    assert "nowhere" in error
    await rabbit.until_depth(name, 0)


@quorum
@pytest.mark.parametrize(
    ("options", "policy", "expected"),
    [
        ({"delays": Hold(1)}, {"on_error": Backoff()}, []),
        ({"delays": Hold(1)}, {"on_error": RetryAfter(1, counted=False)}, ["warning"]),
        ({"delays": Hold(1)}, {"breaker_on": (ConnectionError,)}, ["warning"]),
        ({"delays": Hold(1), "count": "copies"}, {}, ["error"]),
        ({"delays": Hold(1), "count": "copies"}, {"max_attempts": None}, []),
        ({"delays": Copies()}, {}, ["error"]),
        ({"delays": Copies(), "settle": AT_MOST_ONCE}, {}, ["error"]),
        ({"delays": Copies()}, {"max_attempts": 1}, []),
        ({"delays": Scheduled("x-opt-delivery-time")}, {}, ["error"]),
        ({"delays": Stored}, {}, ["error"]),
        ({}, {"on_error": Backoff()}, []),
        ({}, {}, []),
    ],
    ids=str,
)
async def test_check_wants_to_publish_to_the_source_only_for_copies(rabbit, options, policy, expected, tmp_path):
    name = await rabbit.queue()
    allow(rabbit, read=[name], write=[])
    if options.get("delays") is Stored:
        options = {"delays": Stored(Database(tmp_path / "delays.db").create().queue())}
    assert await about_copies(subscribe(AmqpBroker(rabbit.url).queue(name, **options), **policy)) == expected


@shapes(kind="classic")
async def test_a_classic_queue_that_does_not_count_needs_copies(rabbit):
    name = await rabbit.queue()
    allow(rabbit, read=[name], write=[])
    found = await about_copies(subscribe(AmqpBroker(rabbit.url).queue(name, delays=Hold(1))))
    assert found == ([] if rabbit.node.version == "4.3" else ["error"])


@quorum
async def test_a_queue_that_rabbitmq_dead_letters_to_must_exist_but_needs_no_permission(rabbit):
    async def moving_to(dead):
        return await rabbit.queue({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": dead})

    broker, dead = AmqpBroker(rabbit.url), await rabbit.queue()
    names = [await moving_to(dead), await moving_to(dead), await moving_to("nowhere")]
    allow(rabbit, read=[*names, "nowhere"], write=[])
    [error] = await errors(*(subscribe(broker.queue(name, delays=Hold(1))) for name in names))
    assert "nowhere" in error


@quorum
async def test_a_queue_that_is_denied_does_not_fail_the_next_subscription(rabbit):
    broker, denied, allowed = AmqpBroker(rabbit.url), await rabbit.queue(), await rabbit.queue()
    allow(rabbit, read=[allowed], write=[])
    findings = await check(*(subscribe(broker.queue(name, delays=Hold(1))) for name in (denied, allowed)))
    assert {each.subscription for each in findings if each.level == "error"} == {denied}


@quorum
async def test_check_creates_no_queue_for_an_address_in_the_old_format(rabbit):
    broker, dead = AmqpBroker(rabbit.url), f"{rabbit.user}.dead"
    await check(subscribe(broker.queue(await rabbit.queue()), broker.publisher(Raw(dead))))
    with pytest.raises(LinkRefused, match="404"):
        await depth(broker.queue(dead))


@pytest.mark.parametrize(
    ("user", "delays", "expected"),
    [("guest", Copies(), []), ("reader", Copies(), ["error"]), ("reader", Hold(1), ["warning"])],
    ids=str,
)
async def test_check_tests_copies_and_dead_letters_on_artemis(user, delays, expected):
    with skip_if_unavailable("artemis"):
        url, counts_url = shared.addresses("artemis")
    name = uuid.uuid4().hex
    source = AmqpBroker(url.replace("guest:", f"{user}:")).queue(name, delays=delays)
    findings = await check(subscribe(source, f"{name}.dead"))
    assert [each.level for each in findings if "cannot publish retry copies" in each.text] == expected
    about_dead_letters = [each.level for each in findings if "cannot publish dead letters" in each.text]
    assert about_dead_letters == (["error"] if user == "reader" else [])
    assert [activemq.counts(counts_url, each).messages for each in (name, f"{name}.dead")] == [0, 0]
