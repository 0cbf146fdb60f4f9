"""The Django handler of docs/frameworks.md. tests/sql/contract/test_frameworks.py has the page's tables."""

import pytest

from tests.support.manual_pages import Page
from tests.support.programs import python

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

PROGRAM = """
import sys, django, psycopg, trio
from django.conf import settings
from django.db import connection
from actors import Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import DeadLetter, Policy

url = psycopg.conninfo.conninfo_to_dict(sys.argv[1])
database = {{"ENGINE": "django.db.backends.postgresql", "NAME": url.pop("dbname"), "OPTIONS": url, **{options}}}
settings.configure(DATABASES={{"default": database}})
django.setup()
{recipe}

def ship(delivery):
    with connection.cursor() as cursor, psycopg.connect(sys.argv[1]) as other:
        cursor.execute("SELECT pg_backend_pid()")
        other.execute("SELECT pg_terminate_backend(%s, 60000)", cursor.fetchone())

async def main():
    broker = MemoryBroker()
    broker.fill("jobs", [b"1", b"2", b"3"])
    policy = Policy(dead_letter="dead", on_error=DeadLetter())
    async with open_runtime(Subscription(broker.queue("jobs"), django_handler(ship), policy=policy)) as runtime:
        await broker.until_empty("jobs")
    print(runtime.ledger("jobs").acked)

trio.run(main)
"""


@pytest.mark.parametrize("options", [{}, {"CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True}], ids=["default", "reused"])
def test_jobs_go_on_after_the_server_closes_djangos_connection(database, options, tmp_path):
    (recipe,) = (each for each in Page("frameworks").blocks("python") if "def django_handler" in each)
    result = python(tmp_path, "-c", PROGRAM.format(recipe=recipe, options=options), database)
    assert result.stdout == "3\n", result.stderr
