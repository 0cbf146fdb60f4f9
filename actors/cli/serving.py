"""The `run` command."""

from __future__ import annotations

import logging
import sys
from importlib.util import find_spec
from typing import Any, Final

import click
import trio

from actors.cli.application import Application, runtime_of, with_application
from actors.cli.signals import escalating
from actors.cli.terminal import Terminal
from actors.monitoring.counts import copy_counts, delivery_counts
from actors.monitoring.sampler import INTERVAL
from actors.monitoring.status import StatusApp
from actors.runtime import Runtime

_ESCALATION: Final = {
    2: "second signal: cancelling the running handlers; their messages will be redelivered. A handler that blocks "
    "cannot be cancelled, so send a third signal to exit without it",
    3: "third signal: exiting now; unsettled messages will be redelivered, and waiting retry copies are lost",
}


@click.command()
@with_application
@click.option("--port", type=click.IntRange(0, 65535), help="Serve health, metrics and the status page on this port.")
@click.option("--host", default="127.0.0.1", show_default=True, help="The address for --port.")
@click.option(
    "--depth-interval",
    type=click.FloatRange(0),
    default=INTERVAL,
    show_default=True,
    metavar="SECONDS",
    help="How often to count each queue for --port; 0 for never.",
)
@click.option("--grace", type=float, metavar="SECONDS", help="How long a drain waits for handlers.  [default: 15]")
@click.option("--log-level", type=click.Choice(["debug", "info", "warning", "error"]), default="info")
def run(
    terminal: Terminal,
    application: Application,
    *,
    port: int | None,
    host: str,
    depth_interval: float,
    grace: float | None,
) -> int:
    """Consume until stopped.

    SIGTERM or Ctrl-C drains. A second signal cancels the running handlers, and a third exits at once.
    """
    metrics = None if port is None else _metrics(application)
    if not isinstance(application, Runtime):
        options: dict[str, Any] = {} if grace is None else {"grace": grace}
        application = runtime_of(application, instruments=[metrics] if metrics else [], **options)
    elif grace is not None:
        raise click.UsageError("--grace does not apply to a Runtime; pass grace= when you create it")
    status = StatusApp(metrics=metrics, depth_interval=depth_interval or None)
    for subscription in application.subscriptions:  # a Runtime takes no more instruments once it exists
        status.wrap(subscription, subscription.handler)
    status.bind(application)
    code = trio.run(_serve, terminal, application, status, host, port)
    _print_ledgers(terminal, application)
    return code


def _print_ledgers(terminal: Terminal, runtime: Runtime) -> None:
    for name in runtime.statistics():
        ledger = runtime.ledger(name)
        if terminal.as_json:
            terminal.json({"subscription": name, **delivery_counts(ledger), **copy_counts(ledger)})
        else:
            counts = [f"{ledger.received} received", *(f"{n} {key}" for key, n in ledger.deliveries.right if n)]
            terminal.line(f"{name}: {', '.join(counts)}")


def _metrics(application: Application) -> Any:
    """Return the runtime's own metrics, or new ones for plain subscriptions if prometheus-client is installed."""
    if find_spec("prometheus_client") is None:
        return None
    from actors.monitoring.metrics import Metrics  # noqa: PLC0415 -- an extra

    if isinstance(application, Runtime):
        return next((each for each in application.instruments if isinstance(each, Metrics)), None)
    return Metrics()


async def _serve(terminal: Terminal, runtime: Runtime, status: StatusApp, host: str, port: int | None) -> int:
    code, scope = 0, trio.CancelScope()

    def cancel(exit_code: int) -> None:
        nonlocal code
        code = exit_code
        scope.cancel()

    def report(count: int) -> None:
        if text := _ESCALATION.get(count):
            terminal.announce(logging.WARNING, text)
        if count == max(_ESCALATION):
            _print_ledgers(terminal, runtime)
            sys.stdout.flush()

    with escalating([lambda _: runtime.drain(), cancel], report), scope:
        async with trio.open_nursery() as nursery:
            if port is not None:
                try:
                    urls: Any = await nursery.start(status.serve, port, host)
                except (OSError, ImportError) as error:
                    raise click.UsageError(f"cannot serve on {host} port {port}: {error}") from error
                terminal.announce(logging.INFO, f"status page: {urls[0]}")
            await nursery.start(runtime.run)
            if port is not None:
                nursery.start_soon(status.run_alongside, runtime)
            await runtime.finished()
            nursery.cancel_scope.cancel()
    return code
