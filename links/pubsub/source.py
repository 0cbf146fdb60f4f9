"""A subscription as a source of deliveries: what it may hold, how long, and what the service says of it."""

from __future__ import annotations

import logging
import random
from collections.abc import AsyncGenerator, Hashable
from contextlib import asynccontextmanager
from typing import Any, Final

import attrs
import trio

from links.abc import Link, Lost, Source
from links.errors import LinkError, LinkRefused
from links.pubsub.base_broker import ConnectingBroker
from links.pubsub.connection import ConnectionLife
from links.pubsub.link import PubSubLink
from links.pubsub.names import resource_name
from links.pubsub.outstanding import Holdings
from links.pubsub.reader import Reader
from links.pubsub.topology import Declared, Known, declare, look, make
from links.pubsub.wire import STREAMING_PULL
from settlement.attempts import RETRY_HEADER
from settlement.delivery import Delivery
from settlement.groups import alone, raise_bare
from settlement.outcomes import seconds
from settlement.plans import Plan
from settlement.policy import Ending, Policy, positive
from settlement.pubsub import Facts, Verb, check, decide

__all__ = ["PubSubSource"]

_log = logging.getLogger("trio_settlement")

_DEADLINES: Final = (10, 600)
"""Seconds that the service takes for an acknowledgement deadline."""
_OPENS: Final = 0.5
"""Seconds for the service to refuse a stream; most servers do not say that they take it before there is a message."""


class PubSubSource(Source[bytes]):
    """Made by `PubSubBroker.subscription`."""

    def __init__(
        self,
        broker: ConnectingBroker,
        name: str,
        *,
        create_with_topic: str | None = None,
        max_outstanding: int = 1000,
        max_bytes: int = 100 * 2**20,
        max_lease: float = 3600.0,
        ack_deadline: int = 60,
    ) -> None:
        least, most = _DEADLINES
        if not least <= positive("ack_deadline", ack_deadline) <= most:
            raise ValueError(
                f"ack_deadline must be {least} to {most} seconds, as the service takes it, not {ack_deadline}"
            )
        if seconds("max_lease", max_lease) < ack_deadline:
            raise ValueError(f"max_lease must be {ack_deadline} seconds (the ack_deadline) or more, not {max_lease:g}")
        self.broker = self._broker = broker
        self.name = name
        self.lease = float(ack_deadline)
        self.subscription = resource_name("subscription", name, broker.project)
        self._topic = None if create_with_topic is None else resource_name("topic", create_with_topic, broker.project)
        self._limit = positive("max_outstanding", max_outstanding)
        self._bytes = positive("max_bytes", max_bytes)
        self._facts = Facts(name, None, max_lease)
        self._unreadable = False

    def __repr__(self) -> str:
        return f"<PubSubSource {self.name!r} on {self.broker.name}>"

    @property
    def place(self) -> Hashable:
        """As `Source.place`."""
        return (self.broker.name, self.subscription)

    def renewal(self) -> float:
        """40 to 60 % of the deadline, at random, so that not all links extend at once."""
        return (self.lease or 0.0) * random.uniform(0.4, 0.6)  # noqa: S311 -- spread, not secrecy

    def limit(self, concurrency: int, size: int = 1) -> int:
        """`max_outstanding`; `ValueError` where so many handlers cannot all have a delivery, or a full batch."""
        if concurrency * size > self._limit:
            raise ValueError(
                f"max_outstanding must be {concurrency * size} (concurrency × size) or more, not {self._limit}: "
                f"{self.name!r}"
            )
        return self._limit

    def check(self, policy: Policy) -> None:
        """Refuse, by `ValueError`, half a cap, one outside 5 to 100, and a dead letter that is no topic."""
        check(self._facts, policy)
        self._declared(policy)

    def _declared(self, policy: Policy) -> Declared | None:
        if policy.max_attempts is None or not isinstance(policy.dead_letter, str):
            return None
        return Declared(policy.max_attempts, resource_name("topic", policy.dead_letter, self._broker.project))

    def decide(self, outcome: Ending, delivery: Delivery[Any], policy: Policy) -> Plan[Verb]:
        """The decision table of `settlement.pubsub`, with the cap that the service has."""
        return decide(outcome, delivery, self._facts, policy)

    @asynccontextmanager
    async def attach(
        self,
        subscription: str,
        lost: Lost,  # noqa: ARG002 -- the service takes nothing back without being asked
        close_timeout: float,
        policy: Policy = Policy(),
        *,
        limit: int = 1,
        size: int = 1,  # noqa: ARG002 -- `receive` is told how much room there is
    ) -> AsyncGenerator[Link[bytes], None]:
        """Read what the service says of the subscription, and open a stream.

        What is declared is created or set first: `create_with_topic`, and the policy's cap with its dead letter. On the
        way out what is on its way still is read, and all that is unsettled is nacked.

        Raises `LinkRefused` where there is no such subscription, or no right to it; `LinkBroken`, `ConnectionBroken`.

        Cancellation: the goodbye is shielded, within `close_timeout`.
        """
        await self._broker.until_up()
        life, declared = self._broker.life, self._declared(policy)
        with life.guest(), self._broker.declares(self.subscription, declared):
            known = await self._prepared(life, declared, subscription)
            link = self._link(life, limit, close_timeout, subscription)
            if known is not None:
                link.learn(exact=known.exact, ordered=known.ordered, backoff=known.backoff)
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(link.run)  # noqa: ASYNC113 -- `opened` tells
                    try:
                        with trio.move_on_after(_OPENS):
                            await link.reader.opened.wait()
                        link.check()
                        yield link
                    finally:
                        await link.leave()  # noqa: ASYNC102 -- it shields itself, with a deadline
            except BaseExceptionGroup as group:
                raise_bare(alone(group))

    def _link(self, life: ConnectionLife, limit: int, close_timeout: float, subscription: str) -> PubSubLink:
        lease, most = self.lease or 0.0, self._facts.max_lease
        holdings = Holdings(self.name, lease=lease, messages=limit, size=self._bytes, retry_header=RETRY_HEADER)
        first = STREAMING_PULL.request(
            subscription=self.subscription,
            stream_ack_deadline_seconds=int(lease),
            max_outstanding_messages=limit,
            max_outstanding_bytes=self._bytes,
        )

        def reader(link: PubSubLink) -> Reader:
            async def again() -> None:
                try:
                    known = await look(life, self.subscription)
                except LinkError:
                    return  # the next stream says the same
                self._learn(known, subscription)
                if known is not None:
                    link.learn(exact=known.exact, ordered=known.ordered, backoff=known.backoff)

            return Reader(
                life,
                self.subscription,
                lambda: first,
                arrived=link.arrived,
                full=lambda: holdings.full,
                again=again,
                trouble=lambda why: link.degraded("to receive messages", why),
                outage=lease,
            )

        return PubSubLink(
            life,
            self.subscription,
            holdings,
            lease=lease,
            max_lease=most,
            renewal=lambda: self.renewal() / 3,  # whoever gets it has time until the keeper's next renewal
            cap=lambda: self._facts.cap,
            close_timeout=close_timeout,
            reader=reader,
        )

    async def _prepared(self, life: ConnectionLife, declared: Declared | None, subscription: str) -> Known | None:
        """Make what is declared, and read what there is; None: that may not be read."""
        try:
            if self._topic is not None:
                await make(life, self.subscription, self._topic, declared, int(self.lease or 0))
            known = await look(life, self.subscription)
            if declared is not None and (known is None or Declared(known.cap or 0, known.dead_letter) != declared):
                await declare(life, self.subscription, declared)
                if known is not None:
                    known = attrs.evolve(known, cap=declared.cap, dead_letter=declared.dead_letter)
        except LinkRefused as error:
            raise LinkRefused(f"subscription {subscription!r} on {self.broker.name}: {error}") from error
        self._learn(known, subscription, declared)
        return known

    def _learn(self, known: Known | None, subscription: str, declared: Declared | None = None) -> None:
        """The cap, as the service has it now."""
        if known is not None:
            if self._facts.cap not in {None, known.cap} or (known.cap is None and self._facts.cap is not None):
                _log.warning(
                    "subscription %r: %r moves a message after %s attempts now, no more after %s",
                    *(subscription, self.name, known.cap, self._facts.cap),
                )
            self._facts = attrs.evolve(self._facts, cap=known.cap)
        elif declared is not None:
            self._facts = attrs.evolve(self._facts, cap=declared.cap)
        elif not self._unreadable and self._facts.cap is None:
            self._unreadable = True
            _log.warning(
                "subscription %r: the dead-letter policy of %r may not be read, so Drop always acknowledges: grant "
                "roles/pubsub.viewer on it, or declare max_attempts and dead_letter",
                *(subscription, self.name),
            )
