"""The lab's messages. A message's kind tells the handler what to do with it."""

import json
import re
import secrets
import time

PLAIN = "plain"
"""Acknowledged."""
RETRY = "retry"
"""Retried on its first attempt, and then acknowledged."""
THROTTLED = "throttled"
"""Delayed without using an attempt, and then acknowledged."""
LAST = "last"
"""Retried at once until its last attempt, and then treated as `THROTTLED`."""
POISON = "poison"
"""Dead-lettered by its handler."""
BAD = "bad"
"""Makes every call that has it raise `ServiceError`, so the policy dead-letters it."""
ENDS_DURING = "ends-during"
"""Keeps its handler busy until an outage has begun, and is then acknowledged."""
OUTLASTS = "outlasts"
"""The same until the outage is over, and the lease that it had before would have ended."""
COMES_DUE = "comes-due"
"""Published with a delay that ends during an outage, so that there is work when the server returns."""
POSTPONED = "postponed"
"""Retried after `LONG_DELAY` on its first attempt, and then acknowledged."""
DELAYED = "delayed"
"""Published with `LONG_DELAY`, and then acknowledged."""

LONG_KINDS = (ENDS_DURING, OUTLASTS)
UNHEALTHY = (POISON, BAD)
MIX = (PLAIN,) * 13 + (RETRY, THROTTLED, POISON) * 2 + (BAD,)
DELAY = 4.0
"""The seconds for which a retry is delayed."""
LONG_DELAY = 100.0
"""The seconds of a delay that outlasts deploys. On Pub/Sub, a worker keeps a retry for at most 60."""
HEADER = "lab-message"
"""Repeats the message's id, to show that headers survive."""
STAMP = "x-lab-stamp"
"""An AMQP annotation that has a new value for each publish, and so for each retry copy."""
TWIN = "+"
"""Ends the id of a message that repeats another, so that the checker can follow each and an inbox sees only one."""


class ServiceError(Exception):
    """The handlers' downstream service is down, or has refused a bad message."""


def original(message):
    """Return the id that a message shares with its twin."""
    return message.removesuffix(TWIN)


def outage_file(folder):
    """Return the file that exists while the downstream service is down."""
    return folder / "service-down"


def crowded_file(folder):
    """Return the file that exists while handlers are slow, and new workers take few messages at a time."""
    return folder / "crowded"


def refusal_file(folder):
    """Return the file that has the time until which the handlers' API answers 429, once it has begun to."""
    return folder / "too-many-requests"


def release_file(folder, kind):
    """Return the file that exists once the handlers of one of the `LONG_KINDS` may return."""
    return folder / f"release-{kind}"


def encode(message, kind, padding=0):
    """Return a body. `padding` is a number of further bytes, which compress badly."""
    fields = {"message": message, "kind": kind, "sent": time.monotonic()}
    return json.dumps(fields | {"padding": secrets.token_urlsafe(padding)[:padding]}).encode()


def id_in(data):
    """Return the id of the message whose whole body is part of these bytes, or None."""
    found = re.search(rb'\{"message": ?"([^"]+)".*?"\}', bytes(data or b""))
    return found and found[1].decode()
