"""`handle(job, lease=…)`: where it is refused, and how an app that uses it runs in a test."""

import math
from datetime import timedelta

import pytest

from actors import App, Job
from links.abc import Broker
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table
from settlement.sql import AdvisoryLock, Lease
from tests.support.waiting import until

MAIL = Job("mail", str)
UNLEASED = Table("mail", id="id", payload="body", attempt="attempt")


async def handle(_delivery):
    return None


def database(tmp_path, name="real"):
    return SqlBroker(f"sqlite:///{tmp_path}/{name}.db")


class ReleasedBroker(Broker):
    """A transport from before the option existed. Its `job_queue` ignores the options that it does not know."""

    job_options = frozenset({"ordered"})
    run = publisher = None

    def job_queue(self, name, source, **_options):
        return MemoryBroker().job_queue(name, source)


@pytest.mark.parametrize("lease", [0, -1, timedelta(0), math.inf, math.nan, "120", True, Lease(120), [120]], ids=repr)
def test_an_invalid_lease_is_refused(lease):
    with pytest.raises(ValueError, match="job 'mail': lease must be a finite number of seconds above 0"):
        App(MemoryBroker()).handle(MAIL, lease=lease)(handle)


def test_a_transport_that_does_not_declare_the_option_refuses_it():
    with pytest.raises(ValueError, match=r"lease=120, because ReleasedBroker has no lease.*remove the option"):
        App(ReleasedBroker("released")).handle(MAIL, lease=120)(handle)


@pytest.mark.amqp
def test_amqp_refuses_a_lease():
    pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    from links.amqp import AmqpBroker  # noqa: PLC0415 -- it needs that package

    with pytest.raises(ValueError, match="lease=120, because AmqpBroker has no lease"):
        App(AmqpBroker("amqp://127.0.0.1:1")).handle(MAIL, lease=120)(handle)


@pytest.mark.sqlite
@pytest.mark.parametrize(
    ("source", "reason"),
    [
        (lambda broker: broker.queue(UNLEASED, claim=AdvisoryLock("{id}")), "claimed with locks; remove the option"),
        (lambda broker: broker.queue(MAIL, claim=Lease(30)), r"claim=Lease\(30\); remove one or the other"),
        (lambda _: MemoryBroker().queue("mail", lease=5), r"its source decides that; pass it to broker\.queue"),
    ],
    ids=["locks", "chosen", "memory"],
)
def test_a_source_that_decides_the_lease_refuses_another(source, reason, tmp_path):
    app = App(database(tmp_path))
    job = Job("mail", str, source=source(app.broker))
    with pytest.raises(ValueError, match=f"job 'mail' cannot have lease=120, because .*{reason}"):
        app.handle(job, lease=120)(handle)


@pytest.mark.sqlite
def test_a_source_with_the_default_lease_is_not_changed_for_its_other_users(tmp_path):
    app = App(database(tmp_path))
    job = Job("mail", str, source=app.broker.queue(MAIL, limit=3))
    app.handle(job, lease=120)(handle)
    assert app.subscription(job).source.lease == 120
    assert app.subscription(job).source.limit(1) == 3
    assert job.source.lease == 30


@pytest.mark.slow
@pytest.mark.sqlite
@pytest.mark.parametrize("stand_in", ["testing", "MemoryBroker", "SqlBroker", "SqlBroker with a source"])
async def test_an_app_with_a_lease_runs_in_a_test(stand_in, tmp_path):
    app = App(database(tmp_path))
    job = Job("mail", str, source=app.broker.queue(MAIL)) if "source" in stand_in else MAIL
    handled = []

    @app.handle(job, lease=120)
    async def note(delivery):
        handled.append(delivery.message)

    broker = MemoryBroker() if stand_in == "MemoryBroker" else database(tmp_path, "test")
    async with app.testing() if stand_in == "testing" else app.open(broker=broker, create=True):
        await app.publish(job, "Ada")
        await until(lambda: handled)
        lease = app.subscription(job).source.lease

    assert handled == ["Ada"]
    assert lease == (None if stand_in == "testing" else 120)
    assert not (tmp_path / "real.db").exists()
