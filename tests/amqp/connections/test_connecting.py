"""Several URLs, `password` and `connect` functions, and which failures end a start-up."""

import logging
import traceback
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import permutations
from urllib.parse import urlsplit

import attrs
import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, connected, open_runtime
from actors.admin import depth
from links.amqp import AmqpBroker, EmbeddedBroker
from links.amqp.engine.events import Condition
from links.amqp.wire.values import LIST, MAP, compound, string
from links.errors import ConnectionBroken, LinkRefused
from tests.servers.rabbitmq_oauth import token
from tests.support.amqp_fixtures import Handler
from tests.support.amqp_peers import PASSWORD, USER, closes_at_once, listening, read_until_eof, replies
from tests.support.faulty_network import faulty_network
from tests.support.waiting import until

pytestmark = [pytest.mark.amqp, pytest.mark.slow]


async def failure_of(broker):
    with trio.fail_after(100), pytest.raises((ConnectionBroken, LinkRefused)) as failed:
        async with broker.connect():
            pass
    return failed.value


# --- several URLs


@asynccontextmanager
async def nodes():
    """Yield URLs by what they do."""
    async with AsyncExitStack() as stack:
        url = await stack.enter_async_context(EmbeddedBroker(users={USER: PASSWORD}).serve())
        cut = await stack.enter_async_context(listening(closes_at_once))
        http = await stack.enter_async_context(listening(replies(b"HTTP/1.1 400 Bad Request\r\n\r\n")))
        yield {
            "works": url.replace("//", f"//{USER}:{PASSWORD}@"),
            "denies": url.replace("//", f"//{USER}:wrong@"),
            "cuts": f"amqps://127.0.0.1:{cut}",
            "http": f"amqp://127.0.0.1:{http}",
        }


@pytest.mark.parametrize("order", list(permutations(["works", "denies", "cuts"])), ids="-".join)
async def test_one_working_url_is_enough_for_a_runtime_and_for_the_tools(order, caplog):
    async with nodes() as urls:
        chosen = [urls[each] for each in order]
        async with open_runtime(Subscription(AmqpBroker(chosen).queue("orders"), Handler())):
            assert caplog.text.count("connected to another URL instead") == order.index("works")
        await depth(AmqpBroker(chosen).queue("orders"))


@pytest.mark.parametrize(
    ("order", "kind"),
    [(["denies", "http"], LinkRefused), (["denies", "cuts"], ConnectionBroken), (["cuts", "http"], ConnectionBroken)],
)
async def test_error_gives_each_reason_and_is_a_refusal_only_if_all_refuse(order, kind):
    reasons = {"denies": "authentication failed", "http": "speaks HTTP", "cuts": "during the TLS handshake"}
    async with nodes() as urls:
        with pytest.raises(kind) as failed:
            await depth(AmqpBroker([urls[each] for each in order]).queue("orders"))
        for each in order:
            assert f"{urlsplit(urls[each]).port}: " in str(failed.value)
            assert reasons[each] in str(failed.value)


async def test_cut_tls_handshake_is_transient():
    async with listening(closes_at_once) as port:
        assert type(await failure_of(AmqpBroker(f"amqps://127.0.0.1:{port}"))) is ConnectionBroken


async def test_cut_does_not_suggest_tls_for_a_url_that_has_worked(caplog):
    async with (
        EmbeddedBroker().serve() as url,
        faulty_network("127.0.0.1", urlsplit(url).port) as network,
        connected(AmqpBroker(network.url(url))),
    ):
        network.to_server.on_data = network.cut
        network.cut()
        await until(lambda: caplog.text.count("trying again") >= 3)
    assert "TLS" not in caplog.text


# --- what the peer says


def frame(code, *fields, sasl=False):
    body = bytes((0, 0x53, code)) + compound(LIST, len(fields), b"".join(fields))
    return (len(body) + 8).to_bytes(4) + bytes((2, sasl, 0, 0)) + body


def symbol(name):
    return bytes((0xA3, len(name))) + name.encode()


def after_login(outcome, rest=b"", *, stays=True):
    async def peer(stream):
        await stream.receive_some()
        await stream.send_all(b"AMQP\x03\x01\x00\x00" + frame(0x40, symbol("ANONYMOUS"), sasl=True))
        await stream.receive_some()
        await stream.send_all(frame(0x44, bytes((0x50, outcome)), sasl=True) + rest)
        await (read_until_eof(stream) if stays else stream.receive_some())

    return peer


def closes_with(condition):
    properties = compound(MAP, 2, symbol("amqp:connection-establishment-failed") + b"\x41")
    opening = frame(0x10, string(b"peer"), *[b"\x40"] * 8, properties)
    closing = frame(0x18, b"\x00\x53\x1d" + compound(LIST, 1, symbol(condition)))
    return after_login(0, b"AMQP\x00\x01\x00\x00" + opening + closing)


@pytest.mark.parametrize(
    ("peer", "kind", "reason"),
    [
        (after_login(1), LinkRefused, "authentication failed"),
        (after_login(2), ConnectionBroken, "SASL outcome sys)"),
        (after_login(3), LinkRefused, "authentication failed"),
        (after_login(4), ConnectionBroken, "SASL outcome sys-temp"),
        (after_login(0, stays=False), ConnectionBroken, "the peer "),
        (closes_with("amqp:not-found"), LinkRefused, "amqp:not-found"),
        (closes_with("amqp:unauthorized-access"), LinkRefused, "amqp:unauthorized-access"),
        (closes_with("amqp:resource-limit-exceeded"), ConnectionBroken, "amqp:resource-limit-exceeded"),
        (closes_with("amqp:connection:forced"), ConnectionBroken, "amqp:connection:forced"),
    ],
)
async def test_failed_login_is_classified_by_what_the_peer_said(peer, kind, reason):
    async with listening(peer) as port:
        broker = AmqpBroker(f"amqp://127.0.0.1:{port}/shop")
        error = await failure_of(broker)
    assert type(error) is kind
    assert reason in str(error)
    assert "TLS" not in str(error)
    assert broker.connection_count == 0


@pytest.mark.parametrize("condition", ["amqp:internal-error", "amqp:link:detach-forced"])
async def test_start_up_retries_an_attach_for_which_the_broker_blames_itself(condition, autojump_clock):
    embedded = EmbeddedBroker()
    embedded.refuse("orders", Condition(condition))
    broker = AmqpBroker("amqp://localhost", connect=embedded.connect)
    async with embedded.running():
        with trio.move_on_after(10):
            async with open_runtime(Subscription(broker.queue("orders"), Handler())):
                pytest.fail("the link attached")


# --- the user's functions


def with_password(function):
    embedded = EmbeddedBroker(users={USER: PASSWORD})
    return embedded, AmqpBroker(f"amqp://{USER}@localhost", password=function, connect=embedded.connect)


@pytest.mark.parametrize(
    "error",
    [ConnectionError(PASSWORD), TimeoutError(), trio.TooSlowError(), ExceptionGroup("", [OSError(PASSWORD)]), None],
    ids=repr,
)
async def test_outage_of_the_password_function_is_retried(error, autojump_clock, caplog):
    calls = []

    async def password():
        calls.append(None)
        if len(calls) == 2:
            if error is None:
                await trio.sleep_forever()
            raise error
        return PASSWORD

    embedded, broker = with_password(password)
    async with embedded.running(), connected(broker):
        embedded.peers[0].sever()
        with trio.fail_after(60):
            await broker.until_up(1)
    assert len(calls) == 3
    assert "the password function" in caplog.text
    assert PASSWORD not in caplog.text


async def test_bug_in_the_password_function_is_raised():
    embedded, broker = with_password(lambda: {}["token"])
    async with embedded.running():
        with pytest.raises(KeyError):
            async with connected(broker):
                pass


async def test_error_of_the_password_function_is_not_chained():
    def password():
        raise OSError(PASSWORD)

    assert PASSWORD not in "".join(traceback.format_exception(await failure_of(with_password(password)[1])))


async def test_a_sync_password_function_may_use_trio(autojump_clock):
    def password():
        trio.current_time()  # as a cache would
        return PASSWORD

    embedded, broker = with_password(password)
    async with embedded.running(), broker.connect():
        assert broker.connection_count == 1


async def test_sync_function_may_return_a_coroutine():
    async def fetch():
        return PASSWORD

    embedded, broker = with_password(lambda: fetch())  # noqa: PLW0108 -- it hides that the function is async
    async with embedded.running(), broker.connect():
        assert broker.connection_count == 1


async def test_hanging_connect_function_is_a_transient_failure(autojump_clock):
    assert "did not return" in str(await failure_of(AmqpBroker("amqp://localhost", connect=trio.sleep_forever)))


@pytest.mark.parametrize(
    ("version", "secret", "logged"),
    [
        ("4.3.6", lambda: token(5), "returned no newer token"),
        ("4.0.5", lambda: token(5), "upgrade to RabbitMQ 4.1"),
        ("4.3.6", lambda: token(10**6), None),
        ("4.3.6", lambda: "not.a.token", None),
    ],
)
async def test_token_that_cannot_be_renewed_is_reported_once(version, secret, logged, autojump_clock, caplog):
    caplog.set_level(logging.WARNING)
    secret = secret()

    async def password():
        return secret

    embedded = EmbeddedBroker(users={USER: secret})
    embedded.settings = attrs.evolve(embedded.settings, properties={"product": "RabbitMQ", "version": version})
    broker = AmqpBroker(f"amqp://{USER}@localhost", password=password, connect=embedded.connect)
    async with embedded.running(), broker.connect():
        await trio.sleep(60)
    assert [logged in each for each in caplog.messages] == ([True] if logged else [])
