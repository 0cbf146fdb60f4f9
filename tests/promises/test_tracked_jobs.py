"""A tracked job's ticket tells what has become of it, in memory and on every database."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest
import trio

from actors import App, Limit, NoResult, Ticket, TrackedJob, UnknownTicket, set_progress
from actors.admin import Filter
from links.sql import SqlBroker
from settlement import Ack, DeadLetter, Drop, Retry, RetryAfter
from tests.promises.test_job_sets import HOUR, with_sets
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow


@dataclass
class Report:
    url: str


REPORT = TrackedJob("report", int, result=Report, progress=int, unique_key=True)


@pytest.fixture
def broker(server):
    return server.broker() if server.url is None else SqlBroker(server.url, poll_interval=0.05)


async def status_when(app, ticket, condition):
    with trio.fail_after(PATIENCE):
        while not condition(status := await app.status(ticket)):  # noqa: ASYNC110
            await trio.sleep(0.01)
    return status


async def ended(app, ticket):
    return await status_when(app, ticket, lambda status: status.state not in ("waiting", "running", "cancelling"))


@with_sets
async def test_each_of_many_tickets_gets_its_own_result(broker):
    app = App(broker)

    @app.handle(REPORT, concurrency=16)
    async def build(delivery):
        set_progress(delivery, delivery.message)
        return Report(f"{delivery.message} {delivery.ticket}")

    async with app.open(create=True):
        tickets = await app.publish_many(REPORT, range(300))
        results = {}

        async def wait(ticket):
            results[ticket] = await app.result(ticket)

        async with trio.open_nursery() as nursery:
            for ticket in tickets:
                nursery.start_soon(wait, ticket)
        statuses = [await app.status(ticket) for ticket in tickets[::30]]

    assert [results[ticket] for ticket in tickets] == [Report(f"{n} {each.id}") for n, each in enumerate(tickets)]
    assert [(each.message, each.progress) for each in statuses] == [(n, n) for n in range(0, 300, 30)]


@with_sets
async def test_the_status_follows_a_job_through_a_retry(broker):
    app = App(broker)
    go_on = trio.Event()
    seen = []

    @app.handle(REPORT, on_error=RetryAfter(HOUR))
    async def build(delivery):
        seen.append(delivery.progress)
        set_progress(delivery, (delivery.progress or 0) + 1)
        await go_on.wait()
        if delivery.attempt == 1:
            set_progress(delivery, 5)
            raise KeyError("page")
        return Report("done")

    before = datetime.now(UTC) - timedelta(seconds=1)
    async with app.open(create=True):
        ticket = await app.publish(REPORT, 7, delay=HOUR)
        status = await app.status(REPORT.ticket(f" {ticket.id.upper()}\n"))
        assert (status.state, status.attempts, status.message, status.started_at) == ("waiting", 0, 7, None)

        await app.jobs(REPORT).run_now(Filter())
        status = await status_when(app, ticket, lambda status: status.progress == 1)
        assert (status.state, status.attempts, status.ended_at) == ("running", 1, None)

        go_on.set()
        status = await status_when(app, ticket, lambda status: status.state == "waiting")
        assert (status.attempts, status.progress, status.failure.error_type) == (1, 5, "KeyError")

        await app.jobs(REPORT).run_now(Filter())
        assert await app.result(ticket) == Report("done")
        status = await app.status(ticket)

    assert seen == [None, 5]
    assert (status.state, status.attempts, status.progress, status.failure) == ("finished", 2, 6, None)
    assert before <= status.published_at <= status.started_at + timedelta(seconds=1)
    assert status.started_at <= status.ended_at <= datetime.now(UTC) + timedelta(seconds=1)


@with_sets
async def test_a_job_that_ends_without_a_result_says_how(broker):
    endings = [
        (Ack(), "finished", "acknowledged"),
        (Drop(), "dropped", "dropped"),
        (DeadLetter("no such customer"), "failed", "no such customer"),
        (None, "failed", "NoneType"),
        ("text", "failed", "does not fit"),
        (Report("x" * 2**20), "failed", "1 MiB"),
    ]
    app = App(broker)
    app.handle(REPORT)(lambda delivery: endings[delivery.message][0])

    async with app.open(create=True):
        tickets = await app.publish_many(REPORT, range(len(endings)))
        for ticket, (_, state, words) in zip(tickets, endings, strict=True):
            with pytest.raises(NoResult, match=words) as raised:
                await app.result(ticket)
            assert (raised.value.status.state, raised.value.status.attempts) == (state, 1)
            assert await app.cancel(ticket) is False


@with_sets
async def test_a_replay_keeps_the_ticket_and_the_progress(broker):
    app = App(broker)

    @app.handle(REPORT, max_attempts=1)
    async def build(delivery):
        if delivery.progress is None:
            set_progress(delivery, 3)
            raise ConnectionError
        return Report(f"from {delivery.progress}")

    async with app.open(create=True):
        ticket = await app.publish(REPORT, 1)
        status = await ended(app, ticket)
        assert (status.state, status.progress, status.failure.error_type) == ("failed", 3, "ConnectionError")
        await app.dead_letters(REPORT).replay()
        assert await app.result(ticket) == Report("from 3")


@with_sets
async def test_a_skipped_message_gets_the_ticket_of_the_one_that_has_its_key(broker):
    app = App(broker)
    app.add(REPORT)

    async with app.open(create=True, consume=False):
        first = await app.publish(REPORT, 1, unique_key="monthly")
        second = await app.publish(REPORT, 2, unique_key="monthly")
        assert (bool(first), bool(second), second) == (True, False, first)
        assert (await app.status(second)).message == 1


@with_sets
@pytest.mark.parametrize("ordered", [False, True])
async def test_replacing_keeps_the_ticket_and_clears_the_progress(broker, ordered):
    job = TrackedJob("report", int, result=int, progress=int, unique_key=True, ordered=ordered)
    app = App(broker)

    @app.handle(job)
    async def build(delivery):
        if delivery.message == 2:
            return delivery.progress or 0
        set_progress(delivery, 9)
        return RetryAfter(HOUR)

    async with app.open(create=True):
        ticket = await app.publish(job, 1, unique_key="monthly", key="a")
        await status_when(app, ticket, lambda status: status.state == "waiting" and status.progress == 9)
        await broker.job_queue(job.name, None, **job.options).publisher.replace("monthly", b"2", key="a")
        assert await app.result(ticket) == 0
        assert (await app.status(ticket)).attempts == 1


@with_sets
async def test_a_ticket_that_no_job_has_is_never_waiting(broker):
    other = TrackedJob("other", int)
    app = App(broker)
    app.add(REPORT, other)

    async with app.open(create=True, consume=False):
        foreign = await app.publish(other, 1)
        ticket = REPORT.ticket(foreign.id)
        assert await app.status(ticket) is None
        for call in (app.result, app.cancel):
            with pytest.raises(UnknownTicket, match="another job"):
                await call(ticket)
        with pytest.raises(TypeError, match="Ticket"):
            await app.status(foreign.id)
        assert (await app.status(foreign)).state == "waiting"
        assert not (await app.status(foreign)).has_ended


@with_sets
async def test_values_that_a_later_release_cannot_decode_spoil_only_themselves(broker):
    app = App(broker)
    app.handle(REPORT)(lambda delivery: set_progress(delivery, 1) or [Report("a"), RetryAfter(HOUR)][delivery.message])
    later = TrackedJob("report", int, result=int, progress=list[str], unique_key=True)

    async with app.open(create=True):
        done, waiting = await app.publish_many(REPORT, [0, 1])
        await ended(app, done)
        await status_when(app, waiting, lambda status: status.state == "waiting" and status.progress)

    app = App(broker)
    app.handle(later)(lambda delivery: int(delivery.progress is None))
    async with app.open():
        with pytest.raises(ValueError, match="stored result does not fit"):
            await app.result(later.ticket(done.id))
        assert (await app.status(later.ticket(done.id))).state == "finished"
        assert (await app.status(later.ticket(done.id))).has_ended
        await app.jobs(later).run_now(Filter())
        assert await app.result(later.ticket(waiting.id)) == 1


@dataclass
class BeforeRename:
    path: str


@dataclass
class AfterRename:
    url: str = ""


@dataclass
class WithAnotherField:
    path: str
    pages: int = 0


@with_sets
async def test_a_renamed_field_of_a_result_or_a_progress_is_not_read_as_its_default(broker):
    def declared(kind, **options):
        return TrackedJob("report", int, result=kind, progress=kind, **options)

    app, job = App(broker), declared(BeforeRename)
    app.handle(job)(lambda delivery: set_progress(delivery, BeforeRename("/part")) or BeforeRename("/whole"))
    async with app.open(create=True):
        ticket = await app.publish(job, 1)
        await app.result(ticket)

        status = await app.status(declared(AfterRename).ticket(ticket.id))
        for name in ("result", "progress"):
            with pytest.raises(ValueError, match=r"unknown field `path` and lacks the field `url`"):
                getattr(status, name)
        assert await app.result(declared(WithAnotherField).ticket(ticket.id)) == WithAnotherField("/whole")
        assert await app.result(declared(AfterRename, lax=True).ticket(ticket.id)) == AfterRename()


# --- cancelling


@with_sets
async def test_a_waiting_job_is_cancelled_without_a_worker(broker):
    app = App(broker)
    app.add(REPORT)

    async with app.open(create=True, consume=False):
        ticket = await app.publish(REPORT, 1, unique_key="monthly")
        assert await app.cancel(ticket) is True
        assert await app.cancel(ticket) is True
        status = await app.status(ticket)
        assert (status.state, status.attempts, status.started_at) == ("cancelled", 0, None)
        assert not await app.jobs(REPORT).list()


@with_sets
async def test_cancel_returns_when_the_handler_and_its_children_have_cleaned_up(broker):
    app = App(broker)
    events = []

    async def child():
        try:
            await trio.sleep_forever()
        finally:
            events.append("stopping")
            with trio.CancelScope(shield=True):
                await may_end.wait()
            events.append("cleaned up")

    @app.handle(REPORT, concurrency=2)
    async def build(delivery):
        if delivery.message == 2:
            return Report("second")
        set_progress(delivery, 4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child)
        return None

    async def cancel():
        events.append(await app.cancel(ticket))

    may_end = trio.Event()
    async with app.open(create=True) as runtime:
        ticket = await app.publish(REPORT, 1, unique_key="monthly")
        await status_when(app, ticket, lambda status: status.progress == 4)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cancel)
            await until(lambda: events)
            assert (await app.status(ticket)).state == "cancelling"
            # The key is free at once, or this message would be skipped in favour of one that never runs.
            assert await app.result(await app.publish(REPORT, 2, unique_key="monthly")) == Report("second")
            may_end.set()
        status = await app.status(ticket)
        await runtime.wait_for(REPORT.name, acked=1, cancelled=1, within=PATIENCE)
        assert not runtime.health().problems

    assert events == ["stopping", "cleaned up", True]
    assert (status.state, status.attempts, status.progress) == ("cancelled", 1, 4)


@with_sets
def test_an_asyncio_handler_may_clean_up_for_longer_than_the_close_timeout(broker):
    app = App(broker, loop="asyncio", close_timeout=0.2)
    events = []

    @app.handle(REPORT)
    async def build(delivery):
        set_progress(delivery, 1)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.8)  # noqa: ASYNC102 -- asyncio cancels only once
            events.append("cleaned up")

    async def main():
        async with app.open(create=True), asyncio.timeout(PATIENCE):
            ticket = await app.publish(REPORT, 1)
            while not (await app.status(ticket)).progress:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            events.append(await app.cancel(ticket))

    asyncio.run(main())
    assert events == ["cleaned up", True]


@with_sets
@pytest.mark.parametrize("starter", ["asyncio", "def"])
def test_a_thread_that_a_cancelled_handler_has_started_stops_at_its_next_report(broker, starter):
    app = App(broker, loop="asyncio")
    began = threading.Event()
    stopped = threading.Event()

    def work(delivery):
        began.set()
        deadline = time.monotonic() + PATIENCE
        try:
            while time.monotonic() < deadline:
                set_progress(delivery, 1)
                time.sleep(0.005)
        except trio.Cancelled, asyncio.CancelledError:
            stopped.set()
            raise

    async def on_asyncio(delivery):
        await asyncio.to_thread(work, delivery)

    def with_a_pool(delivery):
        with ThreadPoolExecutor() as pool:
            pool.submit(work, delivery).result()

    app.handle(REPORT)(on_asyncio if starter == "asyncio" else with_a_pool)

    async def main():
        async with app.open(create=True):
            ticket = await app.publish(REPORT, 7)
            assert await asyncio.to_thread(began.wait, PATIENCE)
            assert await app.cancel(ticket)
            assert await asyncio.to_thread(stopped.wait, PATIENCE)

    asyncio.run(main())


@with_sets
@pytest.mark.parametrize("ending", ["reports", "succeeds", "raises", "retries", "gives up"])
async def test_a_def_handler_is_cancelled_unless_it_succeeds_first(broker, ending):
    dead_letters = []
    app = App(broker, on_dead_letter=lambda _delivery, cause: dead_letters.append(cause))
    calls = []

    @app.handle(REPORT, max_attempts=1)
    def build(delivery):
        set_progress(delivery, 1)  # This comes first, because it would raise after the cancellation.
        calls.append(delivery.message)
        with pytest.raises(trio.Cancelled):  # noqa: PT012 -- it waits for the cancellation without acting on it
            for _ in range(int(PATIENCE * 100)):
                trio.from_thread.check_cancelled()
                time.sleep(0.01)
        if ending == "reports":
            set_progress(delivery, 2)
        if ending == "raises":
            raise ConnectionError
        return {"retries": Retry(), "gives up": DeadLetter()}.get(ending, Report("done"))

    succeeds = ending == "succeeds"
    async with app.open(create=True) as runtime:
        ticket = await app.publish(REPORT, 1)
        await until(lambda: calls)
        assert await app.cancel(ticket) is not succeeds
        status = await app.status(ticket)
        await runtime.wait_for(REPORT.name, acked=int(succeeds), cancelled=int(not succeeds), within=PATIENCE)

    assert (status.state, status.result) == (("finished", Report("done")) if succeeds else ("cancelled", None))
    assert status.progress == 1
    assert (calls, dead_letters) == ([1], [])


@with_sets
async def test_every_race_of_a_cancellation_with_a_claim_or_an_ack_has_one_true_ending(broker):
    app = App(broker)
    completed = set()
    late = []
    answers = {}

    @app.handle(REPORT, concurrency=8)
    async def build(delivery):
        if answers.get(delivery.ticket):
            late.append(delivery.ticket)
        await trio.sleep(delivery.message % 4 * 0.005)
        if delivery.message % 5 == 0 and delivery.attempt == 1:
            return RetryAfter(HOUR)
        completed.add(delivery.ticket)
        return Report("done")

    async def publish_and_cancel(number):
        ticket = await app.publish(REPORT, number, unique_key=str(number))
        await trio.sleep(number % 7 * 0.01)
        answers[ticket] = await app.cancel(ticket)

    async with app.open(create=True):
        for start in range(0, 100, 10):
            async with trio.open_nursery() as nursery:
                for number in range(start, start + 10):
                    nursery.start_soon(publish_and_cancel, number)
        states = {ticket: (await app.status(ticket)).state for ticket in answers}

    assert states == {ticket: "finished" if ticket in completed else "cancelled" for ticket in answers}
    assert answers == {ticket: ticket not in completed for ticket in answers}
    assert late == []


@with_sets
async def test_a_deploy_stops_a_def_handler_at_its_next_report_and_another_worker_goes_on(broker):
    pages = []
    first_is_gone = threading.Event()

    def build(delivery):
        for page in range(delivery.progress or 0, 10_000):
            pages.append(page)
            set_progress(delivery, page + 1)
            if first_is_gone.wait(0.01):
                return Report(f"attempt {delivery.attempt}")
        return DeadLetter("it was never stopped")

    app = App(broker, grace=0)
    app.handle(REPORT)(build)
    async with app.open(create=True):
        ticket = await app.publish(REPORT, 1)
        await until(lambda: len(pages) > 3)
    last = pages[-1]
    first_is_gone.set()
    async with app.open():
        assert await app.result(ticket) == Report("attempt 1")

    assert pages == [*range(last + 1), last]  # The report of the last page was where it was stopped.


@with_sets
@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("way", ["delete", "key", "set"])
async def test_every_way_to_remove_a_job_records_a_cancellation(broker, way, is_running):
    job = TrackedJob("report", int, unique_key=True, member=True)
    app = App(broker)
    removed = trio.Event()

    @app.handle(job)
    async def build(delivery):
        await removed.wait()
        return Retry()

    async with app.open(create=True):
        ticket = await app.publish(job, 1, unique_key="k", member_of="upload", delay=None if is_running else HOUR)
        await status_when(app, ticket, lambda status: (status.state == "running") is is_running)
        if way == "delete":
            await app.jobs(job).delete(Filter(), running=True)
        elif way == "set":
            await app.job_set("upload").cancel()
        else:
            await broker.job_queue(job.name, None, **job.options).publisher.cancel("k")
            removed.set()
        assert (await ended(app, ticket)).state == "cancelled"


@with_sets
async def test_a_deleted_job_is_cancelled_even_if_its_def_handler_succeeds(broker):
    app = App(broker)
    started = threading.Event()
    deleted = threading.Event()
    app.handle(REPORT)(lambda _: started.set() or (deleted.wait(PATIENCE) and Report("late")))

    async with app.open(create=True):
        ticket = await app.publish(REPORT, 1)
        await until(started.is_set)
        await app.jobs(REPORT).delete(Filter(), running=True)
        assert (await app.status(ticket)).state == "cancelling"
        deleted.set()
        status = await ended(app, ticket)

    assert (status.state, status.result) == ("cancelled", None)


@with_sets
async def test_a_handler_cannot_wait_for_its_own_end(broker):
    app = App(broker)
    app.handle(REPORT, max_attempts=1)(lambda delivery: asyncio.run(app.cancel(delivery.ticket)))

    async with app.open(create=True):
        with pytest.raises(NoResult, match="its own ticket"):
            await app.result(await app.publish(REPORT, 1))


# --- with other features


@with_sets
async def test_members_closing_jobs_limits_and_priorities_have_tickets_too(broker):
    page = TrackedJob("page", int, result=int, member=True, fair=True)
    book = TrackedJob("book", None, result=str, closing=True, priority=True)
    app = App(broker)
    app.handle(page, concurrency=4, limited_by=Limit("tenant", concurrency=1, per_key=True))(lambda d: d.message * 2)
    app.handle(book)(lambda delivery: delivery.after)

    async with app.open(create=True):
        pages = await app.publish_many(page, [1, 2, 3], member_of="upload", key=lambda _: "tenant")
        closing = await app.publish(book, None, after="upload", priority=1)
        assert await app.result(closing) == "upload"
        assert [(await app.status(ticket)).result for ticket in pages] == [2, 4, 6]


@with_sets
async def test_the_ticks_of_a_schedule_have_tickets(broker):
    app = App(broker)
    tickets = []
    app.handle(REPORT)(lambda delivery: tickets.append(delivery.ticket) or Report("tick"))
    app.schedule(REPORT, 1, 7)

    async with app.open(create=True):
        await until(lambda: tickets)
        assert isinstance(tickets[0], Ticket)
        assert await app.result(tickets[0]) == Report("tick")


@with_sets
async def test_workers_forget_expired_jobs_but_no_dead_letter(broker):
    brief = TrackedJob("report", int, keep=0.05)
    kept = TrackedJob("kept", int)
    app = App(broker)
    for job in (brief, kept):
        app.handle(job)(lambda delivery: DeadLetter() if delivery.message else None)

    async with app.open(create=True):
        tickets = [*await app.publish_many(brief, [0, 1]), await app.publish(kept, 0)]
        for ticket in tickets:
            await status_when(app, ticket, lambda status: status is None or status.ended_at)
    await trio.sleep(brief.keep)
    async with app.open():
        await status_when(app, tickets[0], lambda status: status is None)
        assert [(await app.status(ticket)).state for ticket in tickets[1:]] == ["failed", "finished"]
