"""The records of an application under `run --json`."""

import json
import re

import pytest

from tests.support.programs import python

SERVICE = """
import contextlib, decimal, logging, os, signal
from actors import App, Job
from links.memory import MemoryBroker

class Unprintable:
    def __repr__(self):
        raise ValueError

cycle = []
cycle.append(cycle)
EXTRA = {
    "customer": {"id": 42}, "price": decimal.Decimal("1.50"), "ratio": float("nan"), "limits": [float("inf")],
    "pairs": {(1, 2): 3}, "cycle": cycle, "broken": Unprintable(), "text": "\\n\\ud800", (4,): 5,
    "level": "gold", "time": 0, "subscription": "premium", "extra": 1, "self": 2,
}
log = logging.getLogger("shop.billing")
JOBS = [Job(name, int) for name in ("on_loop", "in_thread", "batch")]
ended = []

@contextlib.asynccontextmanager
async def lifespan():
    for job in JOBS:
        await app.publish_many(job, [1, 2])
    yield
    log.warning("outside")

def stop_at_the_end(delivery, cause):
    ended.append(delivery)
    if ended[5:] and ended[5] is delivery:
        os.kill(os.getpid(), signal.SIGTERM)

def handle(argument):
    about = ["batch", None, None] if isinstance(argument, list) else [argument.source, argument.id, 1]
    log.warning("%s", about, extra=EXTRA)
    raise KeyError

async def handle_on_loop(argument):
    handle(argument)

app = App(MemoryBroker(), lifespan=lifespan, loop=LOOP)
options = {"max_attempts": 1, "on_dead_letter": stop_at_the_end}
app.handle(JOBS[0], **options)(handle_on_loop)
app.handle(JOBS[1], **options)(handle)
app.handle(JOBS[2], size=2, isolate_failures=False, **options)(handle_on_loop)
"""
EXPECTED = {
    "customer": {"id": 42},
    "price": "1.50",
    "ratio": "nan",
    "limits": "[inf]",
    "pairs": "{(1, 2): 3}",
    "cycle": "[[...]]",
    "broken": "<unprintable Unprintable>",
    "text": "\n\ud800",
    "(4,)": 5,
    "level": "gold",
    "time": 0,
    "subscription": "premium",
    "extra": 1,
    "self": 2,
}


@pytest.mark.servers
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
def test_a_record_keeps_its_fields_and_names_its_delivery(loop, tmp_path):
    (tmp_path / "service.py").write_text(SERVICE.replace("LOOP", repr(loop)))
    result = python(tmp_path, "-m", "actors.cli", "run", "service:app", "--json")
    assert result.returncode == 0, result.stderr
    records = [json.loads(line, parse_constant=pytest.fail) for line in result.stderr.splitlines()]
    *in_handlers, outside = (each for each in records if each["logger"] == "shop.billing")
    assert len(in_handlers) == 5
    for record in in_handlers:
        assert record["message"] == str([record["subscription"], record["delivery_id"], record["attempt"]])
        assert (record["level"], record["extra"]) == ("warning", EXPECTED)
        assert re.search(r":\d\d\.\d{3}\+00:00$", record["time"])
    assert (outside["subscription"], outside["delivery_id"]) == (None, None)
    errors = [each for each in records if each["level"] == "error"]
    assert {each["subscription"] for each in errors} == {"on_loop", "in_thread", "batch"}
    assert not any("extra" in each for each in [outside, *errors])
