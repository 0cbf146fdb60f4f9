"""The conformance suite on Pub/Sub: the embedded service, and Google's emulator."""

from __future__ import annotations

import attrs
import pytest
import trio

from links.abc import Broker
from links.pubsub import PubSubBroker, PubSubSource
from links.testing import CHECKS, Capabilities, Check, Harness, RetryLimitSupport
from tests.support.pubsub_clock import SPEED, FastClock
from tests.support.pubsub_fixtures import PROJECT, make

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

CAN = Capabilities(
    lease=10.0,
    counts=False,  # but under a dead-letter policy
    counts_redeliveries=False,
    caps=RetryLimitSupport.BOTH,
    least_cap=5,
    moves_at_cap=True,
    refuses_late=False,
    ordered=False,
    byte_headers=False,
    patience=25.0,
    quiet=0.2,
)


@attrs.define
class PubSubHarness(Harness):
    """Topics with a subscription each."""

    address: str
    ordered: bool = False
    """The subscriptions keep the order of each key."""
    exact: bool = False
    """They deliver exactly once."""
    capabilities: Capabilities = CAN

    def broker(self) -> PubSubBroker:
        return PubSubBroker(PROJECT, emulator=self.address)

    def source(self, broker: Broker, name: str, *, lease: float | None = None) -> PubSubSource:
        assert isinstance(broker, PubSubBroker)
        return broker.subscription(name, ack_deadline=int(lease or 60))

    async def prepare(self, name: str) -> None:
        broker = self.broker()
        async with broker.connect():
            await make(broker, name, enable_message_ordering=self.ordered, enable_exactly_once_delivery=self.exact)


EXACT = attrs.evolve(CAN, refuses_late=True, patience=75.0)
LEASE_CHECKS = [check for check in CHECKS if {"L-3", "L-4"} & {*check.rules}]
EXACTLY_ONCE = pytest.param("exactly once", marks=pytest.mark.long)


def harness(address: str, kind: str, *, clock_speed: float = 1.0) -> PubSubHarness:
    exact = kind == "exactly once"
    can = EXACT if exact else CAN
    can = attrs.evolve(can, patience=max(can.patience, CAN.patience * clock_speed))
    return PubSubHarness(address, ordered=kind == "ordered", exact=exact, capabilities=can)


@pytest.mark.parametrize("check", CHECKS, ids=str)
@pytest.mark.parametrize("kind", ["plain", pytest.param("ordered", marks=pytest.mark.long), EXACTLY_ONCE])
async def test_the_embedded_service_conforms(address: str, kind: str, check: Check, fast_clock: FastClock) -> None:
    await check(harness(address, kind, clock_speed=SPEED))


@pytest.mark.parametrize("bridge_mode", ["thread"], indirect=True)
@pytest.mark.parametrize(
    "check",
    [pytest.param(check, marks=() if check.rules[0].startswith("L-") else pytest.mark.long) for check in CHECKS],
    ids=str,
)
async def test_the_loop_in_a_thread_conforms(
    bridge_mode: str, address: str, check: Check, fast_clock: FastClock
) -> None:
    """The checks of the link always run; those of the runtime above it run under --long."""
    await check(harness(address, "plain", clock_speed=SPEED))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", EXACTLY_ONCE])
async def test_the_emulator_conforms(emulator: str, kind: str) -> None:
    """The emulator runs in real time, so the other checks run while the lease checks wait. An error names its check."""
    others = (check for check in CHECKS if check not in LEASE_CHECKS)

    async def run_others() -> None:
        for check in others:
            await check(harness(emulator, kind))

    async with trio.open_nursery() as nursery:
        for check in LEASE_CHECKS:
            nursery.start_soon(check, harness(emulator, kind))
        for _ in range(2):
            nursery.start_soon(run_others)
