"""The manual's recipe for Sentry. It runs in a process of its own, because the SDK patches the standard library."""

import pytest

from tests.docs.processes import succeed
from tests.support.manual_pages import Page

PRINT_INSTEAD_OF_SENDING = """
import functools, sentry_sdk

class Printing(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            error = event["exception"]["values"][-1]["type"]
            print(event["extra"]["subscription"], error, event.get("user", {}).get("id"))

sentry_sdk.init = functools.partial(
    sentry_sdk.init, dsn="", transport=Printing(), spotlight=False, release="1", auto_enabling_integrations=False
)
"""
SERVICE = """
import asyncio, threading, anyio, trio
from actors import App, Job
from links.memory import MemoryBroker

sentry_sdk.set_tag("service", "shop")
MESSAGES = ["raises", "wrong", "anonymous", "fine"]
all_have_begun = threading.Barrier(len(MESSAGES), timeout=60)

def begin(message):
    if message != "anonymous":
        sentry_sdk.set_user({"id": message})

def end(message):
    return {"wrong": 42, "fine": None}[message]

def in_thread(delivery):
    begin(delivery.message)
    all_have_begun.wait()
    return end(delivery.message)

async def on_loop(delivery):
    begin(delivery.message)
    await anyio.to_thread.run_sync(all_have_begun.wait)
    return end(delivery.message)

async def main(name, handler, loop="trio"):
    app = App(MemoryBroker(), loop=loop)
    job = Job(name, str)
    app.handle(job, concurrency=len(MESSAGES), max_attempts=1, middleware=[sentry_scope])(handler)
    async with app.open() as runtime:
        await app.publish_many(job, MESSAGES)
        await runtime.wait_for(name, acked=1, dead_lettered=3, within=60)

trio.run(main, "trio", on_loop)
trio.run(main, "def", in_thread)
asyncio.run(main("asyncio", on_loop, loop="asyncio"))
"""


@pytest.mark.servers
def test_each_failure_is_one_event_with_its_own_user(tmp_path):
    (recipe,) = (block for block in Page("monitoring").blocks("python") if "sentry_sdk" in block)
    events = succeed(tmp_path, "-c", PRINT_INSTEAD_OF_SENDING + recipe + SERVICE).splitlines()
    failures = ["KeyError None", "KeyError raises", "TypeError wrong"]
    assert sorted(events) == [f"{kind} {failure}" for kind in ("asyncio", "def", "trio") for failure in failures]
