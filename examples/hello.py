"""Handle two messages from an in-memory queue. One is acknowledged; the other is retried, then dead-lettered."""

import trio

from actors import Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import Ack, Backoff, Delivery, Outcome, Policy, RetryAfter


async def greet(delivery: Delivery[str]) -> Outcome:
    """Return an outcome, which the library uses to settle the message."""
    print(f"Hello, {delivery.message}! (attempt {delivery.attempt})")
    if delivery.message == "Godot":  # he never answers
        return RetryAfter(0.2)  # try again in 0.2 seconds, up to max_attempts
    return Ack()


async def main() -> None:
    """Publish the messages and consume them until the queue is empty."""
    broker = MemoryBroker()
    policy = Policy(max_attempts=3, dead_letter="names.dead", on_error=Backoff())
    async with open_runtime(Subscription(broker.queue("names"), greet, decode=bytes.decode, policy=policy)):
        for body in (b"Ada", b"Godot"):
            await broker.publisher("names").publish(body)
        await broker.until_empty("names")
    print("Dead letters:", [message.body for message in broker.ready("names.dead")])


if __name__ == "__main__":
    trio.run(main)
