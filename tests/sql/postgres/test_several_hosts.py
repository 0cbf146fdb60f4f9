"""Of several hosts, a broker connects to the one that is writable, unless the user has asked for another."""

from urllib.parse import urlsplit

import psycopg
import pytest

from actors import connected
from links.errors import LinkRefused
from links.sql import SqlBroker
from tests.servers.postgres import running_server

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow]


@pytest.fixture(scope="module")
def ports():
    """The ports of a read-only server and a writable one."""
    with running_server() as first, running_server() as second:
        with psycopg.connect(first.url, autocommit=True) as connection:
            connection.execute("ALTER DATABASE postgres SET default_transaction_read_only = on")
        yield ",".join(str(urlsplit(each.url).port) for each in (first, second))


@pytest.mark.costly
@pytest.mark.parametrize("hosts_in", ["url", "environment", "service"])
@pytest.mark.parametrize("any_in", [None, "url", "environment", "service"])
async def test_the_default_is_read_write(hosts_in, any_in, ports, tmp_path, monkeypatch):
    places = {"url": {"user": "postgres", "dbname": "postgres"}, "environment": {}, "service": {}, None: {}}
    places[hosts_in] |= {"host": "127.0.0.1,127.0.0.1", "port": ports}
    places[any_in] |= {"target_session_attrs": "any"}
    for key, value in places["environment"].items():
        monkeypatch.setenv("PG" + key.replace("_", "").upper(), value)
    if places["service"]:
        lines = ["[shop]", *map("=".join, places["service"].items()), "[other]", "target_session_attrs=any"]
        (tmp_path / "services").write_text("\n".join(lines))
        monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
        places["url"]["service"] = "shop"

    broker = SqlBroker(" ".join(map("=".join, places["url"].items())))
    if any_in is None:
        async with connected(broker), broker.transaction() as connection:
            assert await connection.fetch("SHOW port") == [(ports.partition(",")[2],)]
    else:
        with pytest.raises(LinkRefused, match="read-only"):
            async with connected(broker):
                pass
