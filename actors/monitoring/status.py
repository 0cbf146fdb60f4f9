"""A read-only ASGI application with health checks, metrics and a status page."""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from importlib.resources import files
from typing import TYPE_CHECKING, Any

import trio

from actors.monitoring.history import History
from actors.monitoring.sampler import INTERVAL, Sampler, check_interval
from actors.monitoring.snapshot import STARTING, empty_status_json, health_json, status_json
from actors.runtime import Instrument, Runtime
from links.base.extras import missing_extra
from settlement.outcomes import Duration

if TYPE_CHECKING:
    from actors.monitoring.metrics import Metrics

__all__ = ["StatusApp"]

_FILES = {
    "/": ("status.html", "text/html"),
    "/status.css": ("status.css", "text/css"),
    "/status.js": ("status.js", "text/javascript"),
    "/elements.js": ("elements.js", "text/javascript"),
}
_COSTLY = ("/metrics", "/status.json")
"""The paths whose responses the built-in server prepares in a thread, with a limit on their CPU time."""
_HEADERS = {
    "allow": "GET, HEAD",
    "cache-control": "no-store",
    "content-security-policy": "default-src 'self'; img-src data:; base-uri 'none'",
    "x-content-type-options": "nosniff",
}


class StatusApp(Instrument):
    """An ASGI application that reports on the runtime to which it was last passed as an instrument.

    It runs under any ASGI server, also in another thread than the runtime. It has no authentication, and shows names,
    counts, the ids of running deliveries and the classes of errors, but no messages, credentials or error texts.

    It serves a page at `/`, the page's data at `/status.json`, the health at `/live` and `/ready`, and `/metrics`. In
    the data, a figure that is not known is `null`, and a schedule's next tick is calculated by this process's clock.
    Mount it as in FastAPI's `app.mount("/consumer", status)`, or call `serve` before opening the runtime, so that it
    answers during start-up and the drain.

    The page puts first what needs attention: health problems, jobs whose recent calls mostly fail, calls that have run
    for `stuck_after`, backlogs older than five minutes, dead letters of the last ten minutes, and pauses. The data has
    these under `attention`, and the app's jobs that this worker does not consume under `unconsumed`. Each
    subscription has its five `longest_calls`, with the `age` of each in seconds and the `ids` of its first deliveries.
    A job that is `limited_by` something has `limits`, which say how full each is, and whether it holds the job back.
    Commands name the app as it was given to `trio-settlement run`, and otherwise as `APP`.

    Args:
        metrics: What to serve at `/metrics`, if anything. Pass it to the runtime too.
        depth_interval: The least time between two counts of a queue or its dead letters, or None to count nothing. A
            runtime's instruments share the counts, so set this on any one of them.
    """

    def __init__(self, *, metrics: Metrics | None = None, depth_interval: Duration | None = INTERVAL) -> None:
        self._depth_interval = check_interval(depth_interval)
        self._metrics = metrics
        self._history: History | None = None
        self._reference: str | None = None
        """The `MODULE:NAME` of the application, if it is known."""
        self._files = {
            path: ((files("actors.monitoring") / name).read_bytes(), f"{kind}; charset=utf-8")
            for path, (name, kind) in _FILES.items()
        }

    def bind(self, runtime: Runtime) -> None:
        """Start reporting on `runtime`."""
        Sampler.of(runtime, self._depth_interval)
        self._history = History(runtime)

    async def run_alongside(self, runtime: Runtime) -> None:
        """Count the queues of `runtime`, and keep its recent history. Cancellation: the counts become unknown."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Sampler.of(runtime).run, runtime)
            if self._history is not None and self._history.runtime is runtime:
                nursery.start_soon(self._history.run)

    async def serve(  # noqa: ASYNC128 -- the server calls started
        self, port: int, host: str = "127.0.0.1", *, task_status: trio.TaskStatus[list[str]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve the application over HTTP/1.1 until cancelled. This needs the `cli` extra.

        No request can make this raise. The server takes 200 connections a second and 64 at once, each for one request
        with up to 32 KiB of headers, and for at most 30 seconds. A further connection ends the oldest. `/metrics` and
        `/status.json` are prepared in a thread, and each uses at most a tenth of a core.

        Args:
            port: The TCP port, or 0 for any free one.
            host: The address to listen on.
            task_status: Receives a list with the server's URL.

        Raises:
            OSError: The address is unavailable.

        Cancellation:
            The listener and its connections are closed.
        """
        try:
            from actors.monitoring.server import Server  # noqa: PLC0415 -- an extra
        except ModuleNotFoundError as error:
            raise missing_extra("cli", "StatusApp.serve()", error) from error
        await Server(self).run(port, host, task_status.started)

    async def __call__(
        self, scope: Mapping[str, Any], receive: Callable[[], Awaitable[Any]], send: Callable[[Any], Awaitable[None]]
    ) -> None:
        """Answer one ASGI connection. Cancellation: no effect on the runtime."""
        if scope["type"] == "lifespan":
            for stage in ("startup", "shutdown"):
                await receive()
                await send({"type": f"lifespan.{stage}.complete"})
        elif scope["type"] == "websocket":
            await send({"type": "websocket.close"})
        else:
            if "paced" in scope and scope["path"] in _COSTLY:
                status, body, content_type = await scope["paced"](scope["path"], partial(self._respond, scope))
            else:
                status, body, content_type = self._respond(scope)
            headers = {**_HEADERS, "content-type": content_type, "content-length": str(len(body))}
            encoded = [(name.encode(), value.encode()) for name, value in headers.items()]
            await send({"type": "http.response.start", "status": status, "headers": encoded})
            await send({"type": "http.response.body", "body": b"" if scope["method"] == "HEAD" else body})

    def _respond(self, scope: Mapping[str, Any]) -> tuple[int, bytes, str]:
        """Return the status code, body and content type of the response to an HTTP request."""
        path = scope["path"]
        root = scope.get("root_path", "")
        if path.startswith(f"{root}/"):  # some servers have already removed the prefix
            path = path.removeprefix(root)
        if scope["method"] not in ("GET", "HEAD"):
            return _json(405, {"error": "this application is read-only"})
        if path in self._files:
            return 200, *self._files[path]
        if path in ("/live", "/ready"):
            health = self._health()
            passes = health[path.removeprefix("/")]
            return _json(200 if passes else 503, health)
        if path == "/status.json":
            return _json(200, self._status())
        if path == "/metrics" and self._metrics is not None:
            accept = dict(scope["headers"]).get(b"accept", b"").decode("latin-1")
            return 200, *self._metrics.render(accept)
        return _json(404, {"error": "not found"})

    def _health(self) -> dict[str, object]:
        if self._history is None:
            return health_json(STARTING)
        return health_json(self._history.runtime.health())

    def _status(self) -> dict[str, object]:
        if self._history is None:
            return empty_status_json()
        return status_json(self._history, self._reference)


def name_application(runtime: Runtime, reference: str) -> None:
    """Internal. Make the commands on a runtime's status pages name the application by this `MODULE:NAME`."""
    for instrument in runtime.instruments:
        if isinstance(instrument, StatusApp):
            instrument._reference = reference  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def _json(status: int, value: object) -> tuple[int, bytes, str]:
    return status, json.dumps(value).encode(), "application/json"
