"""A retrying message of an app's job keeps its latest failure in memory, as a row does."""

from actors import App, Job
from links.memory import MemoryBroker
from settlement import Retry, RetryAfter


async def test_a_message_keeps_its_latest_failure_outside_its_headers(autojump_clock):
    broker = MemoryBroker()
    app = App(broker)
    job = Job("mail", str)
    endings = [ValueError("down\0"), RetryAfter(1, counted=False), Retry(), None]
    seen = []

    @app.handle(job)
    async def handle(delivery):
        (link,) = broker.store("mail").links
        (message,) = link.unsettled.values()
        seen.append(message.failure and (message.failure.reason, message.failure.attempts))
        assert not delivery.headers
        if isinstance(ending := endings.pop(0), Exception):
            raise ending
        return ending

    async with app.open() as runtime:
        await app.publish(job, "hi")
        await runtime.wait_for("mail", acked=1, within=600)
    assert seen == [None, ("down\\x00", 1), ("down\\x00", 1), ("the handler requested a retry", 2)]
