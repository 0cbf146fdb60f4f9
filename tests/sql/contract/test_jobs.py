"""A `Job` on a queue table."""

import attrs
import pytest

from actors import Subscription, open_runtime
from links._job import Job
from links.sql import Table
from settlement import DeadLetter, Policy
from tests.support.outbox_fixtures import BOTH, made

pytestmark = pytest.mark.slow


@attrs.frozen
class Email:
    to: str


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    return made(request.param, tmp_path, request)


def own(**roles):
    return Table("own", id="id", payload="body", attempt="attempt", locked_until="lease", **roles)


@pytest.mark.parametrize(
    ("options", "dead", "recorded"),
    [
        ({"unique_key": True, "priority": True}, "dead_mail", True),
        ({"table": own()}, "dead_own", False),
        ({"table": own(headers="headers", group="queue")}, "own WHERE queue = 'mail.dead'", True),
        ({"table": own(headers="headers", group="queue", dead_at="died")}, "own WHERE died IS NOT NULL", True),
    ],
    ids=["standard", "no-headers", "group", "dead_at"],
)
async def test_what_is_created_for_a_job_keeps_its_dead_letters(tables, options, dead, recorded):
    async def reject(delivery):
        return DeadLetter(delivery.message.to)

    job, broker = Job("mail", Email, **options), tables.broker()
    queue = broker.job_queue(job.name, job.source, **job.options)
    policy = Policy(max_attempts=5, dead_letter=queue.dead_letter, record_failure=queue.record_failure)
    subscription = Subscription(queue.source, reject, name=job.name, decode=job.decode, policy=policy)
    for creation in broker.creations(queue.source, policy):
        await creation.run()
    async with open_runtime(subscription) as runtime:
        await queue.publisher.publish(job.encode(Email("ada")))
        await runtime.wait_for("mail", dead_lettered=1, within=60)
    assert (queue.record_failure, tables.run(f"SELECT count(*) FROM {dead}")) == (recorded, [(1,)])  # noqa: S608
