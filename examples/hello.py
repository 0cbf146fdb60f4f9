"""Run two jobs on an in-memory queue. One succeeds; the other is retried, and then becomes a dead letter."""

import trio

from actors import App, Job
from links.memory import MemoryBroker
from settlement import Delivery, Outcome, RetryAfter

GREETINGS = Job("greetings", str)
app = App(MemoryBroker(), on_dead_letter=lambda delivery, _cause: print("Gave up on", delivery.message))


@app.handle(GREETINGS, max_attempts=3)
async def greet(delivery: Delivery[str]) -> Outcome | None:
    """Return None when the job is done. Godot never answers, so try him again in 0.2 seconds."""
    print(f"Hello, {delivery.message}! (attempt {delivery.attempt})")
    return RetryAfter(0.2) if delivery.message == "Godot" else None


async def main() -> None:
    """Run the app in the background while this task publishes the jobs and waits for them."""
    async with app.open() as runtime:
        await app.publish(GREETINGS, "Ada")
        await app.publish(GREETINGS, "Godot")
        await runtime.wait_for("greetings", acked=1, dead_lettered=1)


if __name__ == "__main__":
    trio.run(main)
