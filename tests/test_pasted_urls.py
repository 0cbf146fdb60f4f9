"""A URL as people paste it works as its clean form does, or gets an error that names the cause and a remedy."""

from pathlib import Path

import pydantic
import pytest

from actors import App, Job
from links.errors import LinkRefused
from links.sql import SqlBroker
from links.sql.mysql import url as mysql_url
from links.sql.postgres import url as postgres_url

GREET = Job("greet", str)
POSTGRES = "postgresql://app:tulip@127.0.0.1/shop"
MYSQL = "mysql://app:tulip@127.0.0.1/shop"


def amqp_broker(url):
    return pytest.importorskip("links.amqp").AmqpBroker(url)


each_broker = pytest.mark.parametrize(
    ("make", "url"),
    [
        pytest.param(SqlBroker, POSTGRES, id="postgres"),
        pytest.param(SqlBroker, MYSQL, id="mysql"),
        pytest.param(SqlBroker, "sqlite:///tulip.db", id="sqlite"),
        pytest.param(amqp_broker, "amqp://app:tulip@127.0.0.1/shop", id="amqp", marks=pytest.mark.amqp),
    ],
)
MISTAKES = [  # what makes the value from a URL, and a pattern for its cause and remedy
    (lambda _: None, "None; check"),
    (lambda _: "", "an empty string; check"),
    (lambda _: " \n", "an empty string; check"),
    (lambda _: "${DATABASE_URL}", "not expanded; pass its value"),
    ('"{}"'.format, "remove the quotes"),
    (" '{}'\n".format, "remove the quotes"),
    ("jdbc:{}".format, "remove 'jdbc:'"),
    ("DATABASE_URL={}".format, "pass only the URL"),
    ("psql '{}'".format, "pass only the URL"),
    (pydantic.AnyUrl, r"of type AnyUrl; .* str\(url\)"),
    (pydantic.SecretStr, r"of type SecretStr; .* url\.get_secret_value\(\)"),
]


@each_broker
def test_white_space_around_a_url_is_ignored(make, url):
    for form in (" {}", "{}\n", "{} ", "\t{}\r\n"):
        assert make(form.format(url)).name == make(url).name


@each_broker
def test_a_mistake_is_named_without_the_password(make, url):
    for spoil, cause in MISTAKES:
        with pytest.raises(ValueError, match=f"url must be .*{cause}") as caught:
            make(spoil(url))
        assert "tulip" not in str(caught.value)


@each_broker
def test_the_text_of_a_pydantic_url_is_accepted(make, url):
    assert make(str(pydantic.AnyUrl(url))).name == make(url).name


def test_direct_url_is_treated_as_url_is():
    SqlBroker(POSTGRES, direct_url=f" {POSTGRES}\n")
    for spoil, cause in MISTAKES[1:]:
        with pytest.raises(ValueError, match=f"direct_url must be .*{cause}"):
            SqlBroker(POSTGRES, direct_url=spoil(POSTGRES))


def test_a_libpq_string_keeps_an_escaped_space_at_its_end():
    assert SqlBroker("dbname=shop\\ ").name == "postgresql:///shop%20"


@pytest.mark.parametrize(("parse", "url"), [(postgres_url.parse, POSTGRES), (mysql_url.parse, MYSQL)])
def test_the_settings_of_other_clients_are_ignored(parse, url):
    query = "supa=base-pooler.x&prepared_statement_cache_size=0&socket_timeout=5&statement_cache_size=0&charset=utf8"
    assert parse(f"{url}?{query}") == parse(url)


@pytest.mark.parametrize("url", [POSTGRES, MYSQL])
@pytest.mark.parametrize("name", ["sslmod", "currentSchema", "sslaccept"])
def test_an_unknown_parameter_is_named(url, name):
    with pytest.raises(ValueError, match=f"'{name}'") as caught:
        SqlBroker(f"{url}?connect_timeout=5&{name}=strict&pool=5")
    assert "percent-encode" not in str(caught.value)


def test_a_password_parameter_can_end_with_an_equals_sign():
    assert postgres_url.parse("postgresql:///shop?password=dHVsaXA=").parameters["password"] == "dHVsaXA="  # noqa: S105


@pytest.mark.parametrize(
    ("parse", "scheme", "parameter"), [(postgres_url.parse, "postgres", "host"), (mysql_url.parse, "mysql", "socket")]
)
def test_a_socket_can_precede_the_database_as_in_django_environ(parse, scheme, parameter):
    socket = "/cloudsql/project:region:instance"
    pasted = parse(f"{scheme}://app:tulip@/{socket}/shop?connect_timeout=5")
    assert pasted == parse(f"{scheme}://app:tulip@/shop?{parameter}={socket}&connect_timeout=5")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """An empty working directory, which is also the home directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path


async def publish(url):
    app = App(SqlBroker(url))
    app.add(GREET)
    async with app.open(consume=False, create=True):
        await app.publish(GREET, "Ada")


def databases(folder):
    return {file.name for file in folder.iterdir() if not file.name.endswith(("-wal", "-shm"))}


@pytest.mark.sqlite
@pytest.mark.parametrize("url", ["sqlite:///shop.db\n", "sqlite:///shop.db?timeout=5\n"])
async def test_a_final_newline_makes_no_second_file(url, folder, caplog):
    await publish(url)
    assert databases(folder) == {"shop.db"}
    assert caplog.messages == []


@pytest.mark.sqlite
async def test_an_existing_file_whose_name_ends_with_a_newline_stays_in_use(folder, caplog):
    (folder / "shop.db").touch()
    (folder / "shop.db\n").touch()
    await publish("sqlite:///shop.db\n")

    assert (folder / "shop.db\n").stat().st_size > 0
    assert (folder / "shop.db").stat().st_size == 0
    (warning,) = caplog.messages
    assert r"'shop.db\n', which is therefore used instead of 'shop.db'" in warning


@pytest.mark.sqlite
async def test_percent_encoding_stays_in_a_file_name_with_a_warning_when_the_file_is_created(folder, caplog):
    await publish("sqlite:///my%20shop.db")
    await publish("sqlite:///my%20shop.db")
    assert databases(folder) == {"my%20shop.db"}
    (warning,) = caplog.messages
    assert "if you mean 'my shop.db', write that" in warning

    await publish("sqlite:///my shop.db")
    assert databases(folder) == {"my%20shop.db", "my shop.db"}


@pytest.mark.sqlite
async def test_a_tilde_is_said_not_to_be_expanded(folder):
    with pytest.raises(LinkRefused, match=r"'~' is not expanded.*expanduser"):
        await SqlBroker("sqlite:///~/shop.db").create(GREET)

    await publish(Path("~/shop.db").expanduser())  # noqa: ASYNC240 -- it only reads the environment
    assert databases(folder) == {"shop.db"}
