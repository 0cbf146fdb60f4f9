"""`trio-settlement publish` reaches a job's handler on any transport that outlives the command."""

import json
import os
import sys

import pytest
import trio

from actors import App
from tests.promises.test_scenarios import TRANSPORTS, names, tasks
from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.servers
on_servers = pytest.mark.parametrize(
    "transport", [pytest.param(name, marks=marks) for name, marks in TRANSPORTS.items() if name != "memory"]
)
PROGRAM = """
from actors import App, Job
from tests.support.broker_urls import broker_at

app = App(broker_at({url!r}))
app.add(Job({name!r}, dict[str, object]))
"""


@pytest.mark.costly
@on_servers
async def test_lines_arrive_with_their_key_and_headers_but_no_earlier_attempts(server, shop, tmp_path):
    job = shop.mails
    (tmp_path / "publisher.py").write_text(PROGRAM.format(url=server.url, name=job.name))
    app = App(shop.app.broker)
    deliveries = []
    app.handle(job)(deliveries.append)
    mails = tasks("mail", 101)  # a full batch, and one message alone
    headers = ["--header", "tenant=north", "--header", "x-ruststream-retry-count=4"]

    async with app.open(create=True) as runtime:
        result = await trio.run_process(
            [sys.executable, "-m", "actors.cli", "publish", "publisher:app", "-", "--json", "--key", "ada", *headers],
            stdin=b"\n".join(map(job.encode, mails)),
            capture_stdout=True,
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        await runtime.wait_for(job.name, acked=len(mails), within=PATIENCE)

    assert json.loads(result.stdout)["confirmed"] == [[1, 101]]
    assert sorted(names(each.message for each in deliveries)) == sorted(names(mails))
    assert {(each.key, each.headers["tenant"], each.attempt) for each in deliveries} == {("ada", b"north", 1)}
