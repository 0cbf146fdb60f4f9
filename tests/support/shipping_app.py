"""The application of `tests/test_app_end_to_end.py`. `SHIPPING_BROKER` is its broker's URL.

It appends what happens to the file `journal` in the current directory, where the test also puts what is in stock.
"""

import os
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from actors import App, Job
from actors.events import Recorded
from settlement import Backoff, Delivery, FailureRecord, FinalStatus, Outcome, RetryAfter
from tests.support.broker_urls import broker_at


@dataclass
class Order:
    item: str


ORDERS = Job(os.environ["SHIPPING_JOB"], Order)


def note(line: str) -> None:
    with Path("journal").open("a") as journal:
        journal.write(f"{line}\n")


def observe(event: object) -> None:
    status = getattr(event.entry, "line", None) if isinstance(event, Recorded) else None
    if status is FinalStatus.ACKED:
        note("acked")
    if status is FinalStatus.DELAYED:
        note("delayed")


@asynccontextmanager
async def warehouse():
    yield lambda item: Path(item).exists()


async def apologize(delivery: Delivery[Order], cause: FailureRecord) -> None:
    note(f"gave up on {delivery.message.item}: {cause.reason}")


app = App(broker_at(os.environ["SHIPPING_BROKER"]), lifespan=warehouse, on_dead_letter=apologize, observers=[observe])


@app.handle(ORDERS, on_error=Backoff(0.01))
async def ship(delivery: Delivery[Order], in_stock) -> Outcome | None:
    item = delivery.message.item
    note(f"tried {item} {delivery.attempt}")
    if item == "vase" and delivery.attempt == 1:
        raise ConnectionError("the courier did not answer")
    if item == "piano" and not in_stock(item):
        return RetryAfter(2)
    if not in_stock(item):
        raise LookupError(f"no {item} in stock")
    note(f"shipped {item}")
    return None
