"""Run a typed job with the installed library, on a cron expression that has a field for the seconds."""

from datetime import datetime

import trio
import trio.testing

from actors import App, Job
from links.memory import MemoryBroker


async def main():
    polls = Job("polls", datetime, unique_key=True)
    app = App(MemoryBroker())
    app.schedule(polls, "*/30 * * * * *", lambda tick: tick)
    seconds = []

    @app.handle(polls)
    async def poll(delivery):
        seconds.append(delivery.message.second)

    async with app.open() as runtime:
        await runtime.wait_for("polls", acked=2, within=120)
    assert sorted(seconds) == [0, 30]


if __name__ == "__main__":
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
