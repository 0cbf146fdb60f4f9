"""`handle(job, lease=…)` decides for how long a claim reserves a row."""

from datetime import datetime, timedelta

import pytest

from actors import App, Job
from tests.support.sql_variants import backends
from tests.support.waiting import until

pytestmark = pytest.mark.slow

GREET = Job("greet", str)


def as_seconds(stored):
    """Convert a stored time, which is a number on SQLite."""
    return stored.timestamp() if isinstance(stored, datetime) else stored


@backends("lease")
@pytest.mark.parametrize("options", [{}, {"size": 1}], ids=["single", "batch"])
async def test_a_running_job_is_reserved_for_its_lease(site, options):
    app = App(site.broker())
    rows = []

    @app.handle(GREET, lease=timedelta(hours=2), **options)
    async def greet(_delivery):
        rows.extend(site.run("SELECT due, locked_until FROM greet"))

    async with app.open(create=True):
        await app.publish(GREET, "Ada")
        await until(lambda: rows)

    ((published, expires),) = rows
    assert round((as_seconds(expires) - as_seconds(published)) / 3600, 1) == 2
