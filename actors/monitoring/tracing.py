"""OpenTelemetry spans that follow the messaging conventions. This module needs the `opentelemetry` extra."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import attrs

from actors.runtime import Instrument
from actors.subscription import AnyHandler, AnySubscription, BatchSubscription
from links.abc import Broker, Publisher
from links.extras import missing_extra
from settlement.delivery import NO_HEADERS, Delivery, OutgoingMessage, publishable
from settlement.outcomes import is_outcome

try:
    from opentelemetry import context, propagate, trace
    from opentelemetry.propagators.textmap import Getter, TextMapPropagator
except ModuleNotFoundError as error:
    raise missing_extra("opentelemetry", __name__, error) from error

__all__ = ["TracedPublisher", "Tracing"]

_SYSTEMS = {"pubsub": "gcp_pubsub", "amqps": "amqp", "postgres": "postgresql"}
"""The values of `messaging.system` that differ from the broker's URL scheme."""


class _HeaderGetter(Getter[Mapping[str, bytes]]):
    def get(self, carrier: Mapping[str, bytes], key: str) -> list[str] | None:
        value = carrier.get(key) or carrier.get(f"googclient_{key}")  # Google's Pub/Sub clients add this prefix
        return [value.decode(errors="replace")] if isinstance(value, bytes) else None

    def keys(self, carrier: Mapping[str, bytes]) -> list[str]:
        return list(carrier)


class Tracing(Instrument):
    """An instrument that runs each handler call in a span, which continues the trace in the message's headers.

    Args:
        provider: The tracer provider. Defaults to the global one.
        propagator: The format of the headers. Defaults to the global one, normally W3C Trace Context and Baggage.
        system: The value of `messaging.system`, such as `"rabbitmq"`. By default it follows the broker's URL scheme.
    """

    def __init__(
        self,
        provider: trace.TracerProvider | None = None,
        *,
        propagator: TextMapPropagator | None = None,
        system: str | None = None,
    ) -> None:
        self._tracer = trace.get_tracer("trio_settlement", tracer_provider=provider)
        self._propagator = propagator
        self._system = system

    def wrap(self, subscription: AnySubscription, handler: AnyHandler) -> AnyHandler:
        """Return a handler that calls `handler` in a `process` span."""
        if isinstance(subscription.policy.dead_letter, TracedPublisher):  # it hides the destination from source.check
            raise TypeError(
                f"{subscription.name}: dead_letter cannot be a traced publisher; pass broker.publisher(…) itself, "
                "since a dead letter keeps its trace context anyway"
            )
        source, batched = subscription.source, isinstance(subscription, BatchSubscription)
        name, common = f"process {source.name}", self._attributes("process", source.broker, source.name)
        common["trio_settlement.subscription"] = subscription.name

        async def traced(argument: Any) -> object:
            own: dict[str, str | int]
            if batched:
                parent = context.Context()
                own = {"messaging.batch.message_count": len(argument)}
                links = [link for each in argument for link in _links(self._extract(each.headers), _describe(each))]
            else:
                parent, own = self._extract(argument.headers), _describe(argument)
                links = _links(parent)
            span = self._tracer.start_span(name, parent, trace.SpanKind.CONSUMER, common | own, links)
            with _current(span, parent):
                result = await handler(argument)
                if result is None or is_outcome(result):
                    span.set_attribute("trio_settlement.outcome", "Ack" if result is None else type(result).__name__)
                return result

        return traced

    def publisher(self, publisher: Publisher) -> TracedPublisher:
        """Return a publisher that sends through `publisher` inside `sending`."""
        return TracedPublisher(publisher, self)

    @contextmanager
    def sending(
        self, to: Publisher, headers: Mapping[str, bytes] = NO_HEADERS
    ) -> Generator[Mapping[str, bytes], None, None]:
        """Run a `with` block in a `send` span. Use it around `insert`, `Outbox.record` or `publish_many`.

        This also works outside trio.

        Args:
            to: The destination to name in the span. Nothing is sent to it.
            headers: The message's own headers.

        Yields:
            The headers to send, with the span's context. If they already have a context, as those of a forwarded
            message do, they are unchanged and the span links to it.
        """
        links = _links(self._extract(headers))
        kind = trace.SpanKind.CLIENT if links else trace.SpanKind.PRODUCER
        attributes = self._attributes("send", to.broker, to.name)
        with _current(self._tracer.start_span(f"send {to.name}", None, kind, attributes, links)):
            if not links:
                added: dict[str, str] = {}
                (self._propagator or propagate.get_global_textmap()).inject(added)  # pyright: ignore[reportArgumentType]
                headers = {**publishable(headers), **{name: value.encode() for name, value in added.items()}}
            yield headers

    def _extract(self, headers: Mapping[str, bytes]) -> context.Context:
        return (self._propagator or propagate.get_global_textmap()).extract(headers, context.Context(), _HeaderGetter())

    def _attributes(self, operation: str, broker: Broker, destination: str) -> dict[str, str | int]:
        scheme = broker.name.partition(":")[0]
        return {
            "messaging.system": self._system or _SYSTEMS.get(scheme, scheme),
            "messaging.operation.name": operation,
            "messaging.operation.type": operation,
            "messaging.destination.name": destination,
        }


class TracedPublisher(Publisher):
    """A publisher that adds the trace context to each message. Get one from `Tracing.publisher`."""

    def __init__(self, publisher: Publisher, tracing: Tracing) -> None:
        if not isinstance(publisher, Publisher):
            raise TypeError(f"publisher must be a Publisher, as returned by broker.publisher(…), not {publisher!r}")
        self.broker, self.name = publisher.broker, publisher.name
        self._publisher, self._tracing = publisher, tracing

    async def publish(
        self, body: bytes, headers: Mapping[str, bytes] = NO_HEADERS, *, key: str | None = None, **options: Any
    ) -> str | None:
        """Call the wrapped publisher's `publish` in a span, with any `options` of its transport, such as `delay`.

        Cancellation:
            The span ends. The message may or may not have been published.
        """
        with self._tracing.sending(self, headers) as traced:
            return _record_id(await self._publisher.publish(body, traced, key=key, **options))

    async def send(self, message: OutgoingMessage) -> str | None:
        """Call the wrapped publisher's `send` in a span.

        Cancellation:
            The span ends. The message may or may not have been published.
        """
        with self._tracing.sending(self, message.headers) as traced:
            return _record_id(await self._publisher.send(attrs.evolve(message, headers=traced)))


@contextmanager
def _current(span: trace.Span, parent: context.Context | None = None) -> Generator[None, None, None]:
    """Make the span current, and end it. Unlike `trace.use_span`, keep the parent's baggage and record cancellation."""
    token = context.attach(trace.set_span_in_context(span, parent))
    try:
        yield
    except BaseException as error:
        kind = type(error)
        span.set_attribute("error.type", f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins."))
        span.set_status(trace.StatusCode.ERROR)
        if isinstance(error, Exception):
            span.record_exception(error)
        raise
    finally:
        context.detach(token)
        span.end()


def _links(origin: context.Context, attributes: Mapping[str, str | int] | None = None) -> list[trace.Link]:
    span = trace.get_current_span(origin).get_span_context()
    return [trace.Link(span, attributes)] if span.is_valid else []


def _describe(delivery: Delivery[Any]) -> dict[str, str | int]:
    return {"messaging.message.id": delivery.id, "trio_settlement.attempt": delivery.attempt}


def _record_id(message_id: str | None) -> str | None:
    if message_id is not None:
        trace.get_current_span().set_attribute("messaging.message.id", message_id)
    return message_id
