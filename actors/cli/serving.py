"""The `run` command."""

from __future__ import annotations

import signal
from importlib.util import find_spec
from typing import Any

import click
import trio

from actors.cli.application import Application, with_application
from actors.cli.terminal import Terminal
from actors.monitoring.status import StatusApp
from actors.runtime import Runtime
from links.abc import log


@click.command()
@with_application
@click.option("--port", type=click.IntRange(0, 65535), help="Serve health, metrics and the status page on this port.")
@click.option("--host", default="127.0.0.1", show_default=True, help="The address for --port.")
@click.option("--grace", type=float, metavar="SECONDS", help="How long a drain waits for handlers.  [default: 15]")
@click.option("--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info")
def run(terminal: Terminal, application: Application, *, port: int | None, host: str, grace: float | None) -> int:
    """Consume until stopped.

    SIGTERM or Ctrl-C drains. A second signal cancels the running handlers.
    """
    metrics = None if port is None else _metrics(application)
    if not isinstance(application, Runtime):
        options: dict[str, Any] = {} if grace is None else {"grace": grace}
        application = Runtime(*application, instruments=[metrics] if metrics else [], **options)
    elif grace is not None:
        raise click.UsageError("--grace does not apply to a Runtime; pass grace= when you create it")
    code = trio.run(_serve, application, metrics, host, port)
    for name in application.statistics():
        ledger = application.ledger(name)
        counts = {"received": ledger.received, **dict(ledger.deliveries.right)}
        if terminal.as_json:
            terminal.json({"subscription": name, **counts})
        else:
            terminal.line(f"{name}: " + ", ".join(f"{n} {key}" for key, n in counts.items() if n or key == "received"))
    return code


def _metrics(application: Application) -> Any:
    """Return the runtime's own metrics, or new ones for plain subscriptions if prometheus-client is installed."""
    if find_spec("prometheus_client") is None:
        return None
    from actors.monitoring.metrics import Metrics  # noqa: PLC0415 -- an extra

    if isinstance(application, Runtime):
        return next((each for each in application.instruments if isinstance(each, Metrics)), None)
    return Metrics()


async def _serve(runtime: Runtime, metrics: Any, host: str, port: int | None) -> int:
    code = 0

    async def stop_on_signals() -> None:
        nonlocal code
        await anext(signals)
        runtime.drain()
        code = 128 + await anext(signals)
        log.warning("second signal: cancelling the running handlers; their messages will be redelivered")
        nursery.cancel_scope.cancel()

    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop_on_signals)
            if port is not None:
                status = StatusApp(metrics=metrics)
                for subscription in runtime.subscriptions:
                    status.wrap(subscription, subscription.handler)
                status.bind(runtime)
                try:
                    urls: Any = await nursery.start(status.serve, port, host)
                except (OSError, ImportError) as error:
                    raise click.UsageError(f"cannot serve on {host} port {port}: {error}") from error
                log.info("status page: %s", urls[0])
            await runtime.run()
            nursery.cancel_scope.cancel()
    return code
