"""The sign-up example does what its docstring says."""

import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from examples import signup

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]


def test_the_demonstration(capsys):
    assert signup.main([]) == 0
    lines = capsys.readouterr().out.splitlines()
    welcomed = ["user1@large.example", "user@small.example", "user2@large.example", "user3@large.example"]
    assert [line.split()[1] for line in lines if line.startswith("welcome")] == welcomed
    assert sorted(line for line in lines if not line.startswith("welcome")) == [
        "delete user@small.example",
        "remind user@small.example",
    ]


def test_only_a_user_who_has_not_confirmed_is_reminded_after_a_day(tmp_path):
    service = signup.Service(tmp_path / "signup.db")
    app = service.worker()
    with app.testing(broker=app.broker) as test:
        service.sign_up("small", "ada@small.example")
        service.sign_up("small", "bob@small.example")
        service.confirm("ada@small.example")
        test.finished()
    assert service.done == ["welcome ada@small.example", "welcome bob@small.example", "remind bob@small.example"]


async def test_a_failed_request_leaves_neither_a_user_nor_a_job(tmp_path):
    service = signup.Service(tmp_path / "signup.db", remind_after=-1)
    app = service.worker()
    async with app.testing(broker=app.broker) as test:
        with pytest.raises(ValueError, match="delay"):
            service.sign_up("small", "user@small.example")
        await test.finished()
    assert service.done == []
    with closing(sqlite3.connect(service.path)) as connection:
        assert connection.execute("SELECT email FROM users").fetchall() == []


async def test_the_cleanup_runs_at_night_by_default(tmp_path):
    async with signup.Service(tmp_path / "signup.db").worker().open(create=True) as runtime:
        (schedule,) = runtime.schedules
    assert schedule.next_tick(datetime.now(UTC)).astimezone(ZoneInfo("Europe/Berlin")).hour == 3
