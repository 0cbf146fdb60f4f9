"""In ordinary trouble, one `App` loses, dead-letters and holds up no healthy job, on any transport.

The evidence is the handlers' journal and the server's counts. No scenario waits for a lease or a long backoff: the
server is made to expire the leases, and the delays that the default `Backoff` has chosen are scaled or replaced.
"""

import math
import os
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager
from itertools import pairwise

import pytest
import trio

from actors import App, Job
from settlement import Backoff, RetryAfter
from tests.promises import limits
from tests.promises.application import CONCURRENCY, FAILS, FAILS_ONCE, HEALTHY, KILLS, MAX_ATTEMPTS, Task
from tests.support.availability import IMPOSSIBLE
from tests.support.programs import ROOT
from tests.support.rabbitmq_fixtures import version_marks
from tests.support.sql_databases import MARKS
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.servers, pytest.mark.every_case]

TRANSPORTS = {
    "memory": [pytest.mark.memory],
    **MARKS,
    **{
        f"rabbitmq {version} {kind}": [pytest.mark.amqp, *version_marks(version)]
        for version in ("4.3", "4.2")
        for kind in ("quorum", "classic")
    },
    "artemis": [pytest.mark.amqp],
    "pubsub": [pytest.mark.pubsub],
}
DEPLOYS = 10
SLOW = 1.0
"""The seconds that a job takes at first, so that the same healthy jobs are in flight at each crash."""
QUICK = 0.01
"""The same from when they are handled one at a time."""
SOON = 0.01
"""Scales the first backoff to at most 50 ms."""
TO_HOURS = 3600
"""Scales it to hours."""
DELAYS = {"near": 0.5, "far": 3 * 3600}
"""By the group of a task, the seconds for which it waits. The near ones come due among the deploys."""
ROUNDING = 0.01
"""The seconds by which a server's clock may shorten a delay."""


def on_every_transport(*, long=()):
    """Parametrize `transport`. MySQL, for which MariaDB stands in, and what `long` names run only under `--long`."""
    marks = dict(TRANSPORTS)
    for name in ("mysql", *long):
        marks[name] = [*marks[name], pytest.mark.long]
    return pytest.mark.parametrize("transport", [pytest.param(name, marks=marks[name]) for name in marks])


def tasks(group, count, kind=HEALTHY):
    return [Task(f"{group}-{number}", kind) for number in range(count)]


def names(some_tasks):
    return [task.name for task in some_tasks]


def group_of(task):
    return task.name.partition("-")[0]


def scale_backoff(monkeypatch, factor):
    unscaled = Backoff.__call__
    monkeypatch.setattr(Backoff, "__call__", lambda *arguments: RetryAfter(unscaled(*arguments).delay * factor))


async def create_and_publish(shop, *, mails, images, postings):
    """Make a backlog. Each group of postings has a key."""
    async with shop.app.open(consume=False, create=True):
        await shop.app.publish_many(shop.mails, mails)
        await shop.app.publish_many(shop.images, images)
        await shop.app.publish_many(shop.postings, postings, key=group_of)


def unfinished(shop, some_tasks):
    return set(names(some_tasks)) - set(shop.journal.subjects("finished"))


def stored(server, shop):
    """Return how many messages wait in all of the app's queues, and how many are dead letters."""
    return {
        "waiting": sum(server.count(job.name) for job in shop.jobs),
        "dead": sum(server.dead_letters(job) for job in shop.jobs),
    }


async def check_stored(server, shop, **expected):
    """A broker may still be taking back the messages of a closed connection, so wait for the counts."""
    await until(lambda: stored(server, shop) == expected, explain=lambda: stored(server, shop))


async def work_off(server, shop, some_tasks):
    """Run the app until it has finished these tasks, and check that it finished each once."""
    async with shop.app.open() as runtime:
        await until(lambda: not unfinished(shop, some_tasks), explain=lambda: (stored(server, shop), runtime.health()))
        health = runtime.health()
    assert not unfinished(shop, some_tasks), (stored(server, shop), health)
    assert sorted(shop.journal.subjects("finished")) == sorted(names(some_tasks))


@pytest.mark.long
@on_every_transport()
async def test_ten_deploys_during_a_backlog_of_slow_jobs(server, shop, monkeypatch):
    """Afterwards each job fails once, which shows that the deploys have left it more than a last attempt."""
    scale_backoff(monkeypatch, SOON)
    mails = tasks("mail", 4, FAILS_ONCE)
    images = tasks("image", 3 * CONCURRENCY, FAILS_ONCE)
    postings = tasks("posting", 1, FAILS_ONCE)
    await create_and_publish(shop, mails=mails, images=images, postings=postings)

    shop.seconds_of_work = math.inf
    busy_handlers = 1 + CONCURRENCY + len(postings)
    for deploy in range(DEPLOYS):
        async with shop.app.open():
            await until(
                lambda: shop.running == busy_handlers,
                explain=lambda deploy=deploy: (deploy, shop.running, stored(server, shop)),
            )
    assert set(shop.journal.subjects("attempt")) == {"1"}

    shop.seconds_of_work = 0
    await work_off(server, shop, mails + images + postings)
    await check_stored(server, shop, waiting=0, dead=0)


@asynccontextmanager
async def process_manager(server, shop):
    """Yield an async function that starts a worker process. The end of the block drains the last one."""
    command = [sys.executable, "-m", "tests.promises.manager", server.url, shop.prefix, shop.journal.path]
    manager = await trio.lowlevel.open_process(command, cwd=ROOT, stdin=subprocess.PIPE, process_group=0)
    try:
        async with manager.stdin:
            yield lambda seconds_of_work: manager.stdin.send_all(f"{seconds_of_work}\n".encode())
        with trio.fail_after(PATIENCE):
            assert await manager.wait() == 0
    finally:
        if manager.returncode is None:
            os.killpg(manager.pid, signal.SIGKILL)
            with trio.move_on_after(PATIENCE, shield=True):
                await manager.wait()


@pytest.mark.costly
@pytest.mark.slow
@on_every_transport(long=["pubsub"])  # it takes 25 crashes, and half of them follow a pause of the library's
async def test_one_job_that_kills_its_process_among_a_hundred(transport, server, shop):
    if limits.ENDS_WITH_ITS_PROCESS.applies_to(transport):
        pytest.skip(IMPOSSIBLE + limits.ENDS_WITH_ITS_PROCESS.sentence)
    killer = Task("killer", KILLS)
    mails = tasks("mail", 10)
    images = tasks("image", 84)
    postings = tasks("posting", 5)
    if limits.MISSES_CRASHES.applies_to(transport):  # only the killer's own queue is safe
        images += mails + postings
        mails = []
        postings = []
    healthy = mails + images + postings
    await create_and_publish(shop, mails=mails, images=[*images[:3], killer, *images[3:]], postings=postings)
    crashes = 0

    def has_crashed():
        return len(shop.journal.subjects("exited")) > crashes

    def is_over():
        return not unfinished(shop, healthy) and server.dead_letters(shop.images) > 0

    async with process_manager(server, shop) as start_worker:
        while crashes <= server.max_crashes:
            await start_worker(SLOW if crashes < server.shared_crashes else QUICK)
            await until(
                lambda: has_crashed() or is_over(), explain=lambda: (unfinished(shop, healthy), stored(server, shop))
            )
            if not has_crashed():
                break
            crashes += 1
            await server.expire_leases(shop.jobs)

    statuses = [int(status) for status in shop.journal.subjects("exited")]
    if limits.COUNTS_NO_CRASHES.applies_to(transport):
        assert statuses == [-signal.SIGKILL] * (server.max_crashes + 1)
        await until(lambda: stored(server, shop)["waiting"] >= len(unfinished(shop, [killer, *healthy])))
        assert stored(server, shop)["dead"] == 0
        return
    assert statuses == [-signal.SIGKILL] * crashes + [0]
    await check_stored(server, shop, waiting=0, dead=1)
    (letter,) = await shop.app.dead_letters(shop.images).list(limit=1)
    assert shop.images.decode(letter.body) == killer
    if not limits.COUNTS_DEPLOYS.applies_to(transport):  # a broker that moves a message records no cause
        assert letter.failure.error_type == "HandlerCrashed"


@pytest.mark.long
@pytest.mark.parametrize("count", [pytest.param(None, id="fewer"), pytest.param(5000, marks=pytest.mark.long)])
@on_every_transport()
async def test_five_thousand_failing_jobs_ahead_of_healthy_ones(transport, server, shop, monkeypatch, caplog, *, count):
    """No retry becomes due, so a healthy job that waits for the failing ones never starts."""
    scale_backoff(monkeypatch, TO_HOURS)
    caplog.set_level("CRITICAL")  # formatting the tracebacks would cost more than the rest of the test
    failing = tasks("failing", count or server.many_retries, FAILS)
    mails = tasks("mail", 5)
    images = tasks("image", 20)
    postings = tasks("posting", 5)
    await create_and_publish(shop, mails=mails, images=failing + images, postings=postings)

    if count and limits.CANNOT_DELAY.applies_to(transport):  # health gives the reason, and the other jobs go on
        async with shop.app.open() as runtime:
            await until(lambda: "others wait in the queue" in str(runtime.health()), explain=runtime.health)
            await until(lambda: not unfinished(shop, mails + postings))
        # Where a retry is a copy at the end of the queue, only messages that are published after it are held up.
        await check_stored(server, shop, waiting=len(failing) + len(unfinished(shop, images)), dead=0)
        return
    await work_off(server, shop, mails + images + postings)
    assert sorted(shop.journal.subjects("failed")) == sorted(names(failing))
    await check_stored(server, shop, waiting=len(failing), dead=0)


async def publish_delayed(shop, some_tasks):
    """Publish each task with the delay of its group, and return the earliest time for each, by its name."""
    due = {}
    for task in some_tasks:
        delay = DELAYS[group_of(task)]
        due[task.name] = time.time() + delay
        await shop.app.publish(shop.images, task, delay=delay)
    return due


def failed_attempts(shop, task):
    return [call.attempt for call in shop.calls[task.name] if call.failed]


def early_retries(shop, task):
    """Return the calls that followed a failure too soon. One that a deploy has interrupted is repeated at once."""
    wait = DELAYS[group_of(task)] - ROUNDING
    pairs = pairwise(shop.calls[task.name])
    return [later for earlier, later in pairs if earlier.failed and later.started < earlier.failed + wait]


@pytest.mark.costly
@pytest.mark.parametrize("grace", [{"pubsub": PATIENCE}], ids=["grace"], indirect=True)
@on_every_transport()
async def test_ten_deploys_while_retries_and_delayed_jobs_wait(transport, server, shop, monkeypatch, caplog):
    """The far tasks wait through every deploy, however slow the machine is. The near ones also come to their end.

    Only on Pub/Sub do the deploys have a grace period. Without one, they could cancel the relay after its publish,
    which would then be repeated.
    """

    def delay_of_its_group(_backoff, delivery, _error=None):
        return RetryAfter(DELAYS[group_of(shop.mails.decode(delivery.body))])

    monkeypatch.setattr(Backoff, "__call__", delay_of_its_group)
    caplog.set_level("CRITICAL")
    near = tasks("near", 4, FAILS)
    far = tasks("far", 4, FAILS)
    posting = Task("far-posting", FAILS)
    delayed = [Task("near-delayed", HEALTHY), Task("far-delayed", HEALTHY)]
    await create_and_publish(shop, mails=near[:2] + far[:2], images=near[2:] + far[2:], postings=[posting])
    async with shop.app.open():
        await until(lambda: all(failed_attempts(shop, task) for task in [*near, *far, posting]))
        if limits.CANNOT_DELAY.applies_to(transport):
            with pytest.raises(ValueError, match="nothing was published"):
                await publish_delayed(shop, delayed)
            delayed = []
        due = await publish_delayed(shop, delayed)

    for deploy in range(DEPLOYS):
        await server.expire_leases(shop.jobs)  # on Pub/Sub, this also skips the pause before a redelivery
        healthy = tasks(f"deploy{deploy}", len(shop.jobs))
        async with shop.app.open() as runtime:
            for job, task in zip(shop.jobs, healthy, strict=True):
                await shop.app.publish(job, task, key=group_of(task))
            await until(lambda healthy=healthy: not unfinished(shop, healthy), explain=runtime.health)

    await server.expire_leases(shop.jobs)
    async with shop.app.open():
        await until(
            lambda: not unfinished(shop, delayed[:1]) and stored(server, shop)["dead"] >= len(near),
            explain=lambda: (stored(server, shop), shop.calls),
        )
    await check_stored(server, shop, waiting=len([*far, posting, *delayed[1:]]), dead=len(near))
    finished = shop.journal.subjects("finished")
    assert len(finished) == len(set(finished))
    for task in near:
        assert failed_attempts(shop, task) == list(range(1, MAX_ATTEMPTS + 1))
    if limits.FORGETS_ORDERED_RETRIES.applies_to(transport):
        assert set(failed_attempts(shop, posting)) == {1}
    else:
        far.append(posting)
    for task in near + far:
        assert early_retries(shop, task) == []
    for task in delayed:
        for call in shop.calls[task.name]:
            assert call.started >= due[task.name] - ROUNDING
            assert call.attempt == 1


@on_every_transport()
async def test_an_ordered_key_whose_messages_each_fail_once(transport, server, shop, monkeypatch):
    scale_backoff(monkeypatch, SOON)
    troubled = tasks("troubled", 2 * MAX_ATTEMPTS, FAILS_ONCE)
    postings = troubled + tasks("other", 5)
    mails = tasks("mail", 5)
    images = tasks("image", 5)
    await create_and_publish(shop, mails=mails, images=images, postings=postings)

    await work_off(server, shop, mails + images + postings)
    await check_stored(server, shop, waiting=0, dead=0)
    if limits.HAS_NO_ORDER.applies_to(transport):
        with pytest.raises(ValueError, match="ordered"):
            App(shop.app.broker).add(Job("postings", Task, ordered=True))
        return
    events = [(event, name) for event, name in shop.journal.events() if name in names(troubled)]
    assert events == [(event, task.name) for task in troubled for event in ("started", "failed", "started", "finished")]
