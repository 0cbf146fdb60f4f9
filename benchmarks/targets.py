"""What the project aims for in each case. benchmarks/run reports misses, and benchmarks/README.md lists them."""

import re
from collections.abc import Mapping
from typing import Final

from benchmarks.result import Result

RATIOS: Final = {
    "memory-serial": 0.6,
    "memory-app": 0.9,
    "amqp-consume-(200|1000)": 5,
    "amqp-consume-.*-bare": 0.8,
    "amqp-consume-1000-rhea": 1.1,
    "amqp-read-(200|1000)": 4,
    "amqp-read-.*-bare": 0.9,
    "amqp-read-1000-rhea": 0.8,
    "amqp-defaults-1ms": 1,
    "amqp-defaults-5ms": 1.5,
    "amqp-metrics": 0.9,
    "amqp-artemis": 5,
    "pubsub-consume-100": 1.5,
    "pubsub-consume-100-batch": 2.5,
    "pubsub-consume-10": 3,
    "pubsub-consume-1": 4,
    "pubsub-consume-emulator": 2,
    "pubsub-latency": 1,
    "pubsub-publish": 1.5,
    "pubsub-publish-many": 1.5,
    "postgres-pickup(-p99)?": 0.9,
    "postgres-due": 0.8,
    "postgres-ceiling-graphile": 1.3,
    "postgres-ceiling-river": 1.5,
    "postgres-old-snapshot": 1,
    "postgres-publish-notify.*": 0.9,
    "postgres-insert-sqlalchemy": 0.9,
    "app-jobs-postgres": 0.7,
    "app-jobs-pgqueuer": 1,
    "app-jobs-(mariadb|mysql)": 0.5,
    "app-jobs-sqlite": 0.8,
    "app-jobs-pickup": 0.5,
    "app-pickup": 1,
    "app-(asyncio|threads)": 1.5,
    "app-trio-log-jobs(-logging)?": 0.85,
    "app-defaults": 2,
    "app-default-(trio|50-jobs|threads)": 3,
    "app-default-far": 4,
    "app-default-(asyncio|sqlite)": 2.5,
    "app-default-watched-.*": 2,
    "app-default-large": 1,
    "app-default-(insert|first-job)": 0.6,
    "app-huey-(1|10)": 2,
    "app-django": 2,
    "app-start(-create)?": 1 / 3,  # at most 3 times as long
    "app-idle": 1 / 1.5,  # at most 1.5 times the CPU time
    "app-processes": 1.7,
    "app-limit(-keys)?": 1,
    "app-limit(-keys)?-cpu": 2,  # at most half of the CPU time
    "app-keys-(fair|ordered)": 0.85,
    "app-keys-(fair|ordered)-empty": 0.6,
    r"app-sets-\d.*": 0.85,
    "app-sets-cancel-nested": 1 / 15,  # at most 15 times as long
    "app-tracked-(result|rate).*": 2,
    "app-tracked-cpu(-total)?": 1 / 1.25,
    "app-tracked-statements": 1,
    "app-tracked-status": 0.5,
    r"django-tasks-((empty|query)-\d+|sqlite|result)-(ox|dj-queue|tasks-db)": 2,
    "django-admin-.*": 0.5,  # at most twice as long
    "jobs-delete": 0.1,
    "jobs-delete-memory": 0.95,  # the same memory, within 5%
    "jobs-lookup": 0.5,
    "app-insert-commits(-jobs)?": 0.7,
    r"postgres-lease-\d+": 0.6,
    "postgres-lease-8-faststream-outbox": 3,
    "postgres-row-lock-(1|8)": 0.6,
    "postgres-row-lock-32": 0.7,
    "postgres-.*-8-procrastinate": 5,
    "postgres-batch-100-pgqueuer": 2,
    "postgres-single-100-pgqueuer": 1.2,
    "postgres-latency-(pgqueuer|failures|failures-one-connection)": 2,
    "postgres-inbox": 0.7,
    "postgres-transaction(-app)?": 1,
    "postgres-(inbox|transaction)-batch": 4,
    "postgres-schedules": 0.2,
    "postgres-burst": 0.8,
    "postgres-ordered": 0.4,
    "postgres-ordered-scale-out": 0.8,
    "mysql-ordered-scale-out-.*": 0.7,
    "postgres-ordered-one-key": 0.6,
    "postgres-publish-1-pgqueuer": 1,
    "postgres-publish-unique": 3,
    "postgres-replace": 0.2,
    "import-postgres": 1,
    r"mysql-(lease|row-lock|advisory|batch)-\d+-(mariadb|mysql)": 0.6,
    "sqlite-pickup": 1,
    "sqlite-lease-10": 0.8,
    "sqlite-lease-32": 0.7,
    "sqlite-lease-10-huey": 2,
    "sqlite-scheduled": 0.5,
    "sqlite-(ordered|fair)": 0.4,
    "mysql-ordered-(mariadb|mysql)": 0.25,
    r"\w+-ordered-hot.*": 0.5,
    ".*-firm-queue": 5,
    r"\w+-dead-letters.*": 0.33,
    r"\w+-latency-publish.*": 20,
    r"\w+-latency-idle.*": 0.8,
    r"\w+-growth-.*": 0.5,
    "payload-memory-.*": 0.33,
}
"""The lowest acceptable ratio, by a pattern for the whole case name."""
LIMITS: Final = {
    "app-django-sessions": 21,
    "app-sets-cancel": 1_000,
    "app-tracked-cancel": 300,
    "app-tracked-waiters": 20,
    "sqlite-pickup-idle": 1,
    "amqp-artemis-stop": 1_000,
    r"\w+-latency-start.*": 3,
}
"""What our own figure must stay under, in the case's unit."""


def _find(targets: Mapping[str, float], result: Result) -> float | None:
    return next((target for pattern, target in targets.items() if re.fullmatch(pattern, result.case)), None)


def describe(result: Result) -> str | None:
    """Return the case's target, if it has one."""
    if (limit := _find(LIMITS, result)) is not None:
        return f"under {limit:g} {result.unit}"
    return None if (ratio := _find(RATIOS, result)) is None else f"{ratio:.3g}"


def missed(result: Result) -> bool:
    """Return whether the case has a target and misses it."""
    if (limit := _find(LIMITS, result)) is not None:
        return result.ours >= limit
    return result.ratio < (_find(RATIOS, result) or 0)
