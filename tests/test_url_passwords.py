"""No part of a password appears in a broker's name or repr, in a log, or in an error or its chained exceptions."""

import itertools
import logging
import random
import socket
from pathlib import Path
from urllib.parse import quote, urlsplit

import pytest
from sqlalchemy import URL

from links.errors import LinkError
from links.sql import SqlBroker
from links.sql.mysql import url as mysql_url
from links.sql.postgres import url as postgres_url
from tests.faults.schedule import sized

pytestmark = pytest.mark.slow

WORDS = ["tulip", "20319"]
"""Every password is made of these and of delimiters. The first is a valid host name, the second a valid port."""
DELIMITERS = [*"@/?#:[]%&=,;+ '\"\\\n\0é℀\udc80", "://", "%ff", "%00", "%40", "[::1]"]
TEMPLATES = [
    "app:{}@127.0.0.1/shop",
    ":{}@[::1]:7/shop",
    "app@corp:{}@127.0.0.1:7/shop",
    "app:{}@/shop?host=127.0.0.1",
    "app:{}@127.0.0.1",
    "app@127.0.0.1/shop?password={}",
    "127.0.0.1/shop?user=app&sslpassword={}",
    "127.0.0.1?dbname=shop&password={}",
    "127.0.0.1/shop?pwd={}",
    "app:{}@//run/db/shop",
]
MISTYPED_QUERY = "127.0.0.1/shop&password={}"
"""Only for databases: an AMQP URL has no query, so there this names a virtual host."""


def passwords():
    """Yield every pair of URL delimiters between words, and then seeded random mixtures."""
    for word, first, second in itertools.product(WORDS, "@/?#:[", "@/?#:]"):
        yield f"{word}{first}{word}{second}{word}"
    # Each of these has a part that can be taken for the name of a parameter.
    yield from ("a&tulip=b", "a@b?tulip=c", "1/a?tulip=b", "1/a?tulip&pool=", "1/a?tulip=b&password=c")
    # Each of these ends in a parameter that is ignored or corrected, which must not make the URL look valid.
    yield from ("20319/tulip?supa=", "20319/tulip?options=a=b")
    generator = random.Random(1)  # noqa: S311 -- not a secret
    for _ in range(sized(fast=30, full=150, long=20_000)):
        kinds = generator.choices([WORDS, DELIMITERS, "@/?#"], [3, 2, 1], k=generator.randint(1, 7))
        yield "".join(map(generator.choice, kinds))


def describe(error):
    """Return all that an error reporter could print, including a suppressed context."""
    if error is None:
        return ""
    related = {error.__cause__, error.__context__, *getattr(error, "exceptions", ())}
    return " ".join([str(error), repr(error), *map(describe, related)])


def has_password(text):
    return any(word in text.lower() for word in WORDS)


def amqp_broker(url):
    return pytest.importorskip("links.amqp").AmqpBroker(url)


def direct_broker(url):
    return SqlBroker("postgresql://127.0.0.1/shop", direct_url=url)


@pytest.mark.parametrize(
    ("make", "prefix"),
    [
        *((SqlBroker, prefix) for prefix in ("postgresql://", "mysql://", "sqlite://", "oracle://", "mysql:", "")),
        *((amqp_broker, prefix) for prefix in ("amqp://", "stomp://", "")),
        (direct_broker, "postgres://"),
        *((SqlBroker, f"{scheme}+a_b://") for scheme in ("postgresql", "mysql", "sqlite")),
        (lambda url: SqlBroker(Path(url)), "postgresql://"),
    ],
)
def test_parsing_shows_no_password(make, prefix):
    templates = TEMPLATES if make is amqp_broker else [*TEMPLATES, MISTYPED_QUERY]
    for template, password in itertools.product(templates, passwords()):
        url = prefix + template.format(password)
        try:
            broker = make(url)
            shown = f"{broker.name} {broker!r}"
        except ValueError as error:
            shown = describe(error)
        assert not has_password(shown), ascii(url)


@pytest.mark.parametrize(
    "form",
    [
        "host=db password={} dbname=shop".format,
        "service=shop password='{}'".format,
        "host=db dbname= password={}".format,
        "host=db;Password={}".format,
        "dbname=postgresql://app:{}@db/shop".format,
        "URL=mysql://app:{}@db/shop".format,
        *(
            lambda text, to=to: URL.create(to, "app", text, "::1", 7, "shop")
            for to in ("postgresql", "mysql", "sqlite")
        ),
    ],
)
def test_connection_strings_and_url_objects_show_no_password(form):
    for password in passwords():
        try:
            shown = repr(SqlBroker(form(password)))
        except ValueError as error:
            shown = describe(error)
        assert not has_password(shown), ascii(password)


@pytest.mark.parametrize("name", ["sslmode", "host", "options", "application_name"])
@pytest.mark.parametrize("separator", "?; ")
def test_a_password_after_a_wrong_separator_is_not_passed_on_in_another_value(name, separator):
    with pytest.raises(ValueError, match=f"the value of '{name}' is malformed") as caught:
        SqlBroker(f"postgresql://127.0.0.1/shop?{name}=a{separator}password=tulip")
    assert not has_password(describe(caught.value))


def test_ssl_true_does_not_lower_sslmode():
    assert postgres_url.parse("postgres://db/a?sslmode=verify-full&ssl=true").parameters["sslmode"] == "verify-full"


def test_an_encoded_password_is_decoded_and_hides_nothing():
    for password in passwords():
        if "\0" not in password and "\udc80" not in password:
            rest = f"://app:{quote(password, safe='')}@db:7/shop"
            postgres, mysql = postgres_url.parse(f"postgresql{rest}"), mysql_url.parse(f"mysql{rest}")
            assert postgres.parameters["password"] == mysql.password.decode() == password
            assert (postgres.name, mysql.name) == ("postgresql://db:7/shop", "mysql://db:7/shop")
            assert not has_password(f"{postgres!r} {mysql!r}")


@pytest.mark.parametrize(
    ("url", "name"),
    [
        ("postgres://app:a#b?c[d]@db/shop", "postgresql://db/shop"),
        ("postgresql://db:7/shop?user=app@corp&password=a@b", "postgresql://db:7/shop"),
        ("postgresql://app@one:7,[::1]:8/shop", "postgresql://one:7,[::1]:8/shop"),
        ("postgresql://?dbname=shop&host=/run/a@b", "postgresql:///shop"),
        ("postgresql://app@db/shop@1", "postgresql://db/shop%401"),
        ("postgresql://app:x@db/shop@1", "postgresql://<hidden>"),
        ("mysql://app@corp:a@b@db/shop?ssl_ca=/a@b.pem", "mysql://db/shop"),
        ("mysql://app:x@db/shop%401", "mysql://db/shop%401"),
        ("mysql://app:x@db/shop@1", "mysql://<hidden>"),
    ],
)
def test_unusual_valid_urls_are_accepted(url, name):
    assert SqlBroker(url).name == name


async def failure_of(url):
    with pytest.raises((LinkError, ValueError, ExceptionGroup)) as caught:
        async with SqlBroker(url).connect():
            pass
    return describe(caught.value)


@pytest.mark.parametrize("scheme", ["postgresql", "mysql"])
@pytest.mark.parametrize("password", ["tulip", "tulip@tulip", "tulip@tulip/tulip", "20319/tulip", "20319/a#tulip"])
async def test_a_failed_name_lookup_shows_no_password(scheme, password, monkeypatch, caplog):
    def unknown(host, port, *_, **__):
        raise socket.gaierror(socket.EAI_NONAME, f"cannot resolve {host}:{port}")

    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    caplog.set_level(logging.DEBUG)
    shown = await failure_of(f"{scheme}://app:{password}@db.invalid/shop")
    assert "cannot resolve" in shown or "percent-encode" in shown
    assert not has_password(shown + caplog.text)


async def check_unknown_database(url, caplog):
    """The server's error quotes the name of the database, which here is the end of a password."""
    caplog.set_level(logging.DEBUG)
    shown = await failure_of(urlsplit(url)._replace(path="/tulip@db/shop").geturl())
    assert "LinkRefused" in shown
    assert "percent-encode" in shown
    assert not has_password(shown + caplog.text)


@pytest.mark.servers
@pytest.mark.postgres
async def test_an_error_from_postgres_shows_no_password(postgres, caplog):
    await check_unknown_database(postgres, caplog)


@pytest.mark.servers
@pytest.mark.mysql
async def test_an_error_from_mysql_shows_no_password(mysql_database, caplog):
    await check_unknown_database(mysql_database, caplog)
