"""Judge whether an existing queue, which someone else may have made, keeps what a job sends to its name.

Artemis confirms a message even if no queue takes it, so only the queue's settings show that messages would be lost.
"""

from __future__ import annotations

from links.amqp.vendors.artemis import ArtemisQueue

__all__ = ["dead_letter_problem", "loss_warning", "sharing_problem", "stream_warning"]


def sharing_problem(name: str, queue: ArtemisQueue) -> str | None:
    """Return an error text if `name` is no queue, but an address whose messages take turns between several queues."""
    if queue.exists or len(queue.siblings) <= 1:
        return None
    return (
        f"{name!r} is an address that divides its messages among the queues {', '.join(map(repr, queue.siblings))}, "
        f"so a worker gets only some of the jobs; rename the job, or pass Job(…, source=broker.queue('{name}::QUEUE'))"
    )


def dead_letter_problem(name: str, queue: ArtemisQueue) -> str | None:
    """Return an error text if Artemis would discard every dead letter that is sent to `name`."""
    if not queue.receives(name):
        return None
    if not queue.enabled:
        cause = "is disabled"
    elif queue.purged and not queue.consumers:
        cause = "has purge-on-no-consumers, and no consumer"
    else:
        return None
    return f"Artemis would discard the dead letters, because queue {name!r} {cause}; change that, or choose another"


def loss_warning(name: str, queue: ArtemisQueue, *, durable: bool) -> str | None:
    """Return a warning if Artemis can discard what is sent to `name`. `durable` messages are to survive a restart."""
    if not queue.receives(name):
        return None
    losses: list[str] = []
    if queue.filter:
        losses.append(f"if they do not match its filter {queue.filter!r}")
    if queue.purged:
        losses.append("whenever it has no consumer (purge-on-no-consumers)")
    if durable and not queue.durable:
        losses.append("when the broker restarts, because the queue is not durable")
    if not losses:
        return None
    return f"Artemis discards the messages of queue {name!r} {', and '.join(losses)}"


def stream_warning(name: str) -> str:
    """Return the warning for a RabbitMQ stream that has the name of a queue that is needed."""
    return (
        f"{name!r} is a RabbitMQ stream, which takes messages, but which neither a worker nor the dead-letter tools "
        "can read; choose another name, unless a stream client reads it"
    )
