"""A link that keeps its leases is asked again every second, and its subscription reports that it cannot receive."""

import logging
from itertools import pairwise

import pytest
import trio

from actors import LinkGaveUp, Subscription, open_runtime
from actors.events import Disconnected
from links.errors import ConnectionBroken, LinkBroken, LinkRefused, NotApplied, OperationFailed
from tests.actors.doubles import ScriptedBroker, ScriptedLink, ScriptedQueue, answers, ledger_counts


class Server(ScriptedBroker):
    """A server that can be away, or can refuse to deliver. `tries` has the times at which it has turned a call down."""

    def __init__(self):
        super().__init__()
        self.is_away = False
        self.refusal = None
        self.tries = []

    async def run(self, _close_timeout=5.0, *, task_status=trio.TASK_STATUS_IGNORED):
        await trio.lowlevel.checkpoint()
        if not self.is_away:
            with self.up():
                task_status.started()
                while not self.is_away:
                    await trio.sleep(0.1)
        self.tries.append(trio.current_time())
        raise ConnectionBroken("it is away")


class LeasedLink(ScriptedLink):
    keeps_leases = True

    async def receive(self, limit):
        server = self._queue.broker
        while not self._queue.messages:
            if server.is_away:
                raise ConnectionBroken("it is away")
            if server.refusal is not None:
                server.tries.append(trio.current_time())
                raise server.refusal("it refuses")
            self.degraded("the link", None)
            await trio.sleep(0.5)
        return await super().receive(limit)

    async def settle(self, settlements):
        if not self._queue.broker.is_away:
            return await super().settle(settlements)
        verdict = NotApplied("it is away")
        verdict.outage = True
        return [verdict] * len(settlements)


def subscription(server, handler, **options):
    return Subscription(ScriptedQueue(server, [b"0"], lease=600.0, link=LeasedLink, **options), handler)


def longest_pause(times):
    return max(later - earlier for earlier, later in pairwise(times))


@pytest.mark.slow
@pytest.mark.parametrize("refusal", [OperationFailed, LinkRefused, LinkBroken])
async def test_failing_to_receive_only_stops_new_deliveries(autojump_clock, refusal):
    server = Server()
    async with open_runtime(subscription(server, answers(taking=50.0))) as runtime:
        await trio.sleep(1)
        server.refusal = refusal
        await trio.sleep(100)
        health = runtime.health()
        assert ledger_counts(runtime.ledger("q")) == {"received": 1, "acked": 1}
        assert (health.ready, [str(each) for each in health.problems]) == (False, ["q: the link: it refuses"])
        assert longest_pause(server.tries) <= 1

        server.refusal = None
        await trio.sleep(1.1)
        assert (runtime.health().ready, runtime.health().problems) == (True, ())
        assert runtime.statistics()["q"].restarts == 0


async def test_a_plain_subscription_gives_up_after_the_outage_timeout(autojump_clock):
    server = Server()

    async def run():
        async with open_runtime(subscription(server, answers()), outage_timeout=100):
            server.refusal = LinkRefused
            await trio.sleep(110)

    with pytest.RaisesGroup(pytest.RaisesExc(LinkGaveUp, match=r"unable to receive for 10\d s.*it refuses")):
        await run()


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 2], ids=["no free slot", "a free slot"])
async def test_a_long_outage_is_tried_every_second_but_seldom_logged(autojump_clock, caplog, limit):
    server = Server()
    events = []
    async with open_runtime(
        subscription(server, answers(taking=5.0), limit=limit), observers=[events.append]
    ) as runtime:
        await trio.sleep(1)
        server.is_away = True
        await trio.sleep(300)
        assert (runtime.health().ready, runtime.statistics()["q"].state) == (False, "attaching")

        server.is_away = False
        await runtime.wait_for("q", acked=1, within=2)
        await trio.sleep(1.1)
        assert (runtime.health().ready, runtime.health().problems) == (True, ())
    assert longest_pause(server.tries) <= 1
    assert len([each for each in caplog.records if each.levelno >= logging.WARNING]) < 40
    assert len([each for each in events if isinstance(each, Disconnected)]) < 30


@pytest.mark.parametrize(("back_after", "status"), [(10, "acked"), (18, "acked"), (None, "unsettled")])
async def test_a_drain_reconnects_to_settle_a_finished_job_until_its_close_timeout(autojump_clock, back_after, status):
    server = Server()
    async with open_runtime(subscription(server, answers(taking=5.0))) as runtime:
        await trio.sleep(1)
        server.is_away = True
        await trio.sleep(10)
        runtime.drain()
        if back_after is not None:
            await trio.sleep(back_after)
            server.is_away = False
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, status: 1}
    assert trio.current_time() <= 11 + 15 + 2 * 5
