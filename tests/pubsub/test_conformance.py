"""The conformance suite on Pub/Sub: the embedded service, and Google's emulator."""

from __future__ import annotations

import attrs
import pytest

from links.abc import Broker
from links.pubsub import PubSubBroker, PubSubSource
from links.testing import CHECKS, Capabilities, Caps, Check, Harness
from tests.support.pubsub_kit import PROJECT, make

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

CAN = Capabilities(
    lease=10.0,
    counts=False,  # but under a dead-letter policy
    counts_redeliveries=False,
    caps=Caps.BOTH,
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


@pytest.mark.parametrize("check", CHECKS, ids=str)
@pytest.mark.parametrize("ordered", [False, pytest.param(True, marks=pytest.mark.long)], ids=["plain", "ordered"])
async def test_the_embedded_service_conforms(address: str, ordered: bool, check: Check) -> None:
    await check(PubSubHarness(address, ordered=ordered))


@pytest.mark.parametrize("check", CHECKS, ids=str)
async def test_the_emulator_conforms(emulator: str, check: Check) -> None:
    await check(PubSubHarness(emulator))


EXACT = attrs.evolve(CAN, refuses_late=True, patience=75.0)


@pytest.mark.long
@pytest.mark.parametrize("check", CHECKS, ids=str)
async def test_the_embedded_service_conforms_exactly_once(address: str, check: Check) -> None:
    await check(PubSubHarness(address, exact=True, capabilities=EXACT))


@pytest.mark.long
@pytest.mark.parametrize("check", CHECKS, ids=str)
async def test_the_emulator_conforms_exactly_once(emulator: str, check: Check) -> None:
    await check(PubSubHarness(emulator, exact=True, capabilities=EXACT))
