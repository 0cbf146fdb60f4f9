"""The usual ways of naming a database, and rotating passwords."""

import socket
import uuid
from pathlib import Path
from urllib.parse import urlsplit

import pytest
import trio
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from sqlalchemy import make_url

from links.errors import ConnectionBroken, LinkRefused
from links.sql import SqlBroker, Table
from tests.servers.postgres import running_server
from tests.support.outbox_fixtures import BOTH, RecordTables, made

pytestmark = pytest.mark.slow

JOBS = Table.standard("jobs")
on_postgres = pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    return made(request.param, tmp_path, request)


async def connect(broker):
    async with broker.connect():
        pass


async def test_every_form_reaches_the_same_database(tables, tmp_path, monkeypatch):
    url, rest = make_url(tables.url), tables.url.partition(":")[2].partition("?")[0]
    if tables.lite:
        forms = [Path(url.database), trio.Path(url.database), f"sqlite+aiosqlite:{rest}?timeout=5"]
    elif tables.mysql:
        forms = [f"mysql+pymysql:{rest}?charset=utf8mb4&connect_timeout=60", f"mysql2:{rest}?pool=5&ssl-mode=preferred"]
    else:
        pairs = conninfo_to_dict(tables.url)
        (tmp_path / "services").write_text("\n".join(["[shop]", *map("=".join, pairs.items())]))
        monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
        forms = [
            make_conninfo(**pairs),
            "service=shop",
            "postgresql://?service=shop",
            f"postgresql+asyncpg:{rest}?ssl=prefer",
            f"postgresql+psycopg:{rest}?options=-c+work_mem%3D8MB",
            f"postgres:{rest}?schema=public&connection_limit=5&supa=base-pooler.x&charset=utf8",
            url._replace(host=None, port=None).set(query={"host": [f"{url.host}:{url.port}"] * 2}),
        ]
        with pytest.raises(LinkRefused, match=r"service=absent: .* not found"):
            await connect(SqlBroker("service=absent"))
    forms.append(f" {tables.url}\r\n")
    await SqlBroker(url).create(JOBS)
    for broker in map(SqlBroker, forms):
        async with broker.connect():
            await broker.publisher(JOBS).publish(b"a")
    assert tables.run("SELECT count(*) FROM jobs") == [(len(forms),)]


@on_postgres
async def test_prismas_schema_parameter(tables):
    tables.run('CREATE SCHEMA "My shop"')
    await SqlBroker(make_url(tables.url).set(query={"schema": "My shop"})).create(JOBS)
    assert tables.run('SELECT count(*) FROM "My shop".jobs') == [(0,)]


@on_postgres
@pytest.mark.parametrize("options", ["-csearch_path=shop", "-c search_path=shop"])
async def test_options_need_no_percent_encoding(tables, options):
    tables.run("CREATE SCHEMA shop")
    await SqlBroker(f"{tables.url.partition('?')[0]}?options={options}").create(JOBS)
    assert tables.run("SELECT count(*) FROM shop.jobs") == [(0,)]


@on_postgres
async def test_asyncpgs_ssl_parameter_is_enforced(tables):
    with pytest.raises(LinkRefused, match=r"SSL|certificate"):
        await connect(SqlBroker(make_url(tables.url).set(query={"ssl": "verify-full"})))


@on_postgres
@pytest.mark.parametrize(("balance", "expected"), [("disable", {"a.invalid"}), ("random", {"b.invalid"})])
async def test_load_balance_hosts(tables, balance, expected, monkeypatch):
    chosen, resolve = set(), trio.socket.getaddrinfo

    async def to_test_server(host, port, **options):
        chosen.add(host)
        return await resolve(urlsplit(tables.url).hostname, port, **options)

    monkeypatch.setattr("trio.socket.getaddrinfo", to_test_server)
    monkeypatch.setattr("random.shuffle", list.reverse)
    await connect(SqlBroker(make_conninfo(tables.url, host="a.invalid,b.invalid", load_balance_hosts=balance)))
    assert chosen == expected


@pytest.mark.mysql
async def test_connect_timeout_covers_a_silent_mysql_server(monkeypatch):
    monkeypatch.setattr("links.sql.model.timing.TIMING.statement", 3600)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(ConnectionBroken, match="timed out"):
        await connect(SqlBroker(f"mysql://127.0.0.1:{silent.getsockname()[1]}/shop?connect_timeout=0.05"))


@pytest.fixture(params=BOTH[1:])
def checking_passwords(request, tmp_path):
    if request.param != "postgresql":
        yield made(request.param, tmp_path, request)
        return
    with running_server() as server:  # the usual one trusts every user
        ((rules,),) = RecordTables(server.url).run("SHOW hba_file")
        server.stop()
        Path(rules).write_text("host all postgres all trust\nhost all all all scram-sha-256\n")
        server.start()
        yield RecordTables(server.url)


async def test_each_connection_asks_for_the_password(checking_passwords):
    tables = checking_passwords
    user, secrets = f"u{uuid.uuid4().hex[:12]}", {}
    url = make_url(tables.url).set(username=user, password="stale")  # noqa: S106 -- a test account
    url = url.set(database="information_schema") if tables.mysql else url
    broker = SqlBroker(url, password=lambda: secrets["tulip"])
    with pytest.raises(ConnectionBroken, match="raised KeyError") as caught:
        await connect(broker)
    assert "tulip" not in repr([caught.value, caught.value.__context__, caught.value.__cause__])
    tables.run(f"CREATE USER {user}")
    try:
        for secret in ("first", "é @/+?#%"):
            tables.run(f"ALTER USER {user} {'IDENTIFIED BY' if tables.mysql else 'PASSWORD'} '{secret}'")
            secrets["tulip"] = secret
            await connect(broker)
        await connect(SqlBroker(url.set(password=secret)))
        for secrets["tulip"], message in (("first", "denied|authentication failed"), (None, "must return a str")):
            with pytest.raises(LinkRefused, match=message):
                await connect(broker)
    finally:
        tables.run(f"DROP USER {user}")


@pytest.mark.parametrize(
    ("url", "password", "message"),
    [
        ("dbname=shop", "text", "synchronous function"),
        ("dbname=shop", trio.sleep_forever, "synchronous function"),
        ("sqlite:///a.db", lambda: "", "must be None"),
        ("sqlite:///a.db?timeout=1&mode=ro", None, "without a query string"),
        ("postgresql:///shop?ssl=verify-full&sslmode=disable", None, "only libpq parameters"),
        ("mysql:///shop?ssl-mode=VERIFY_CA&ssl-mode=REQUIRED", None, "twice"),
        ("mysql:///shop?ssl_verify_identity=1&ssl_check_hostname=false", None, "twice"),
        ("mysql:///shop?ssl-mode=DISABLED&ssl-ca=ca.pem", None, "also asks for TLS"),
        ("mysql:///shop?ssl-mode=verify", None, "must be one of"),
        ("mysql:///shop?charset=latin1", None, "utf8mb4"),
        ("mysql:///shop?connect_timeout=-1", None, "number of seconds"),
    ],
)
def test_refusals(url, password, message):
    with pytest.raises(ValueError, match=message):
        SqlBroker(url, password=password)
