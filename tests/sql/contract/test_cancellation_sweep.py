"""Cancel a runtime at each scheduler step, from connecting to closing, and compare its ledger with the tables.

SQLite covers the engine in worker threads. PostgreSQL adds the engine in trio, dedicated connections and row locks.
Threads and servers make step numbers approximate, so reproduce a failure with a range: SETTLEMENT_STEP=90-110.
"""

import gc
from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path

import pytest
import trio

from actors import Runtime, Subscription
from actors.events import Recorded
from links.sql import transaction
from settlement import Ack, Delivery, FinalStatus, Outcome, Policy, Retry, RetryAfter
from settlement.ledger import Ended
from tests.faults.schedule import chosen, steps
from tests.support.postgres_tables import reusing_connections
from tests.support.sql_databases import sessions
from tests.support.sql_variants import Backend, backends
from tests.support.virtual_clock import VirtualClock
from tests.support.waiting import until

pytestmark = pytest.mark.slow

OUTCOMES = {b"first": Ack(), b"failing": Retry(), b"later": RetryAfter(86_400), b"last": Ack()}
FINAL = {
    b"first": FinalStatus.ACKED,
    b"failing": FinalStatus.DEAD_LETTERED,
    b"later": FinalStatus.DELAYED,
    b"last": FinalStatus.ACKED,
}
MAX_STEPS = 5000


@pytest.fixture
def clock(variant: str, monkeypatch: pytest.MonkeyPatch) -> VirtualClock | None:
    return VirtualClock(monkeypatch) if "sqlite" in variant else None


@pytest.fixture
def backend(variant: str, request: pytest.FixtureRequest) -> Generator[Backend]:
    with reusing_connections():
        created = Backend.of(variant, 1, request).create()
        gc.disable()  # the collector would close leaked connections
        yield created
        gc.enable()


def open_handles(backend: Backend) -> set[object]:
    """Return the library's server sessions, or its open database and lock files. Every lock needs one of them."""
    if backend.postgres:
        return {*sessions(backend)}
    found = set[object]()
    for descriptor in Path("/proc/self/fd").iterdir():
        try:
            target = descriptor.readlink()
        except FileNotFoundError:  # closed since the listing
            continue
        if target.parent == backend.tables.path.resolve().parent:
            found.add(target)
    return found


class Run:
    """A runtime that settles each message in `OUTCOMES` and then drains."""

    def __init__(self, backend: Backend, *, writes: bool) -> None:
        self.backend, self.writes = backend, writes
        self.statuses: dict[bytes, list[FinalStatus]] = {body: [] for body in OUTCOMES}
        subscription = Subscription(
            backend.tables.broker(1.0).queue(backend.table(), claim=backend.claim),
            self.handle,
            policy=Policy(max_attempts=2, dead_letter="dead"),
            concurrency=2,
        )
        self.runtime = Runtime(subscription, observers=[self.observe], close_timeout=30.0)

    async def handle(self, delivery: Delivery[bytes]) -> Outcome:
        if self.writes:
            async with transaction(delivery) as connection:
                await self.backend.execute(connection, "INSERT INTO notes VALUES (?)", delivery.body.decode())
        await trio.lowlevel.checkpoint()
        return OUTCOMES[delivery.body]

    def observe(self, event: object) -> None:
        if isinstance(event, Recorded) and isinstance(event.entry, Ended):
            for delivery in event.deliveries:
                self.statuses[delivery.body].append(event.entry.line)
            if all(status in self.statuses[body] for body, status in FINAL.items()):
                assert open_handles(self.backend), "the leak check must be able to see connections"
                self.runtime.drain()

    async def cancel_at(self, step: int) -> bool:
        """Run on refilled tables, and return whether `step` was reached."""
        for statement in ("DELETE FROM jobs", "DELETE FROM dead", "DELETE FROM notes"):
            self.backend.run(statement)
        self.backend.add(*OUTCOMES)
        with trio.fail_after(90), trio.CancelScope() as scope:
            counter = steps(step, scope.cancel)
            counter.start()
            trio.lowlevel.add_instrument(counter)
            try:
                await self.runtime.run()
            finally:
                trio.lowlevel.remove_instrument(counter)
        return scope.cancel_called

    async def check(self) -> None:
        backend, ledger = self.backend, self.runtime.ledger("jobs")
        await until(lambda: not open_handles(backend))
        recorded = Counter(status.value for statuses in self.statuses.values() for status in statuses)
        assert ledger.balanced
        assert Counter(dict(ledger.deliveries.right)) == recorded
        assert (ledger.unknown, ledger.superseded) == (0, 0), "the database was reachable throughout"

        def ended(status: FinalStatus) -> list[bytes]:
            return [body for body, statuses in self.statuses.items() for each in statuses if each is status]

        rows, acked, dead = backend.rows(), ended(FinalStatus.ACKED), ended(FinalStatus.DEAD_LETTERED)
        assert sorted([row["payload"] for row in rows] + acked + dead) == sorted(OUTCOMES)
        assert backend.payloads("dead") == dead
        assert [row["payload"] for row in rows if backend.to_seconds(row["retry_after"]) > 1e9] == ended(
            FinalStatus.DELAYED
        )
        assert sorted(body.encode() for (body,) in backend.run("SELECT body FROM notes")) == acked * self.writes
        for row in rows:
            assert row.get("locked_until") is None
            statuses = self.statuses[row["payload"]]
            assert row["attempt"] > len(statuses) - sum(
                map(statuses.count, (FinalStatus.RELEASED, FinalStatus.UNSETTLED))
            )


@backends("sqlite", "postgres")
@pytest.mark.parametrize("writes", [False, True], ids=["plain", "transaction"])
@pytest.mark.parametrize(
    "every_step", [pytest.param(False, id="sample"), pytest.param(True, id="all", marks=pytest.mark.long)]
)
async def test_the_ledger_matches_the_tables_after_cancellation_at_any_step(
    backend: Backend,
    clock: VirtualClock | None,
    report_measurement: Callable[[str], None],
    *,
    writes: bool,
    every_step: bool,
) -> None:
    backend.run("CREATE TABLE notes (body text)")
    stride = 1 if every_step else 9 if backend.sqlite else 41
    for step in chosen("SETTLEMENT_STEP", range(stride, MAX_STEPS + stride, stride)):
        assert step < MAX_STEPS, "the scenario never finishes"
        run = Run(backend, writes=writes)
        try:
            cancelled = await run.cancel_at(step)
            await run.check()
        except Exception as error:
            error.add_note(f"cancelled before step {step}; final statuses: {run.statuses}")
            raise
        if not cancelled:
            assert {body: statuses[-1] for body, statuses in run.statuses.items()} == FINAL
            report_measurement(f"cancelled at {(step - 1) // stride} of about {step} steps")
            break


@backends("sqlite")
@pytest.mark.parametrize("returns", [False, True], ids=["cancelled in its block", "returns when cancelled"])
@pytest.mark.usefixtures("clock")
async def test_a_cancelled_transaction_does_not_hold_up_a_settlement_that_needs_its_lock(backend, returns) -> None:
    backend.run("CREATE TABLE notes (body text)")
    backend.add(b"finishes", b"writes")
    started, locked = trio.Event(), trio.Event()

    async def handle(delivery):
        if delivery.body == b"finishes":
            started.set()
            await locked.wait()
            return
        await started.wait()
        async with transaction(delivery) as connection:
            await backend.execute(connection, "INSERT INTO notes VALUES ('written')")
            locked.set()
            await trio.sleep(1)  # The clock moves only once the other delivery's ack is waiting for the lock.
            scope.cancel()
            if not returns:
                await trio.sleep_forever()

    source = backend.tables.broker(1.0).queue(backend.table(), claim=backend.claim)
    runtime = Runtime(Subscription(source, handle, concurrency=2))
    with trio.CancelScope() as scope:
        await runtime.run()

    ledger = runtime.ledger("jobs")
    assert (ledger.acked, ledger.unsettled, ledger.unknown) == (1, 1, 0)
    assert backend.payloads("jobs") == [b"writes"]
    assert backend.run("SELECT body FROM notes") == []
