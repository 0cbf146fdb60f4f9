"""Cron expressions as people type them, and their ticks when a clock changes."""

import re
from bisect import bisect_right
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import pairwise
from random import Random
from zoneinfo import ZoneInfo

import pytest
import trio

from actors import App, Job, Schedule
from actors.admin import check
from links.memory import MemoryBroker

MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)
CHANGES = {
    "Europe/Berlin": ("2027-03-28", "2027-10-31"),
    "America/New_York": ("2027-03-14", "2027-11-07"),
    "Australia/Lord_Howe": ("2027-04-03", "2027-10-02"),  # by half an hour
    "America/Havana": ("2027-03-14", "2027-11-07"),  # midnight is skipped, and repeated
    "America/Santiago": ("2027-04-04", "2027-09-05"),  # back into the day before
    "Antarctica/Troll": ("2027-03-28", "2027-10-31"),  # by two hours
    "Pacific/Apia": ("2011-12-30",),  # a whole day is skipped
}


async def nothing():
    pass


class LikePytz(tzinfo):
    """A zone that is right only when it converts from UTC. Attached to any other time, it keeps one offset."""

    def __init__(self, zone, offset=timedelta(minutes=53)):
        self.zone, self.offset = zone, offset

    def fromutc(self, time):
        local = time.replace(tzinfo=UTC).astimezone(self.zone)
        return local.replace(tzinfo=LikePytz(self.zone, local.utcoffset()), fold=0)

    def utcoffset(self, _time):
        return self.offset

    def dst(self, _time):
        return None

    def tzname(self, _time):
        return None


def some(rng, values, likely):
    """Return a field, and the values that it matches."""
    step, chosen = rng.choice((2, 3, 20)), sorted(rng.sample(likely, rng.randint(1, 2)))
    listed = ",".join(map(str, chosen)), chosen
    return rng.choice((("*", values), (f"*/{step}", values[::step]), listed, listed, listed))


def watch_the_clock(clock, matches, *, fixed):
    """Yield the minutes that tick, given each minute and what the wall clock shows then."""
    latest = clock[0][1]
    for time, wall in clock[1:]:
        passed = [latest + MINUTE * (step + 1) for step in range((wall - latest) // MINUTE)] if fixed else [wall]
        latest = max(latest, wall)
        if any(map(matches, passed)):
            yield time, matches(wall)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "day"), [(name, day) for name, days in CHANGES.items() for day in days])
def test_ticks_are_those_of_a_cron_that_watches_the_clock_minute_by_minute(name, day):
    rng, zone, start = Random(name + day), ZoneInfo(name), datetime.fromisoformat(day).replace(tzinfo=UTC) - DAY  # noqa: S311
    clock = [(time := start + MINUTE * step, time.astimezone(zone).replace(tzinfo=None)) for step in range(3 * 1440)]
    ((change, shown),) = [(b, wall) for (_, before), (b, wall) in pairwise(clock) if wall - before != MINUTE]
    for _ in range(12):
        minute, minutes = some(rng, range(60), (0, 15, 30, 45, 59))
        hour, hours = some(rng, range(24), [(shown.hour + step) % 24 for step in (-2, -1, 0, 1)])
        date, dates = rng.choice([("*", range(32))] * 2 + [(str(each), [each]) for each in (shown.day, shown.day - 1)])
        second, seconds = rng.choice((("", [0]), ("", [0]), ("0", [0]), ("10,40", [10, 40])))
        expression = f"{second} {minute} {hour} {date} * *"

        def matches(wall, minutes=minutes, hours=hours, dates=dates):
            return wall.minute in minutes and wall.hour in hours and wall.day in dates

        expected = []
        for time, shows_it in watch_the_clock(clock, matches, fixed="*" not in minute + hour):
            skipped = time == change and "*" not in minute + hour and made_up(clock, change, matches)
            offsets = {*(seconds if shows_it else ()), *([0] if skipped else ())}
            expected += [time + timedelta(seconds=each) for each in sorted(offsets)]
        schedule = Schedule("tick", expression, nothing, zone=rng.choice((name, LikePytz(zone))))
        for after in (change + timedelta(seconds=rng.choice((-1, 0, 900)) + 900 * step) for step in range(-12, 12)):
            tick, later = schedule.next_tick(after), expected[bisect_right(expected, after) :]
            assert tick == later[0] if later else tick > clock[-1][0], (expression, after)


def made_up(clock, change, matches):
    """Return whether the change skips a time that matches."""
    (_, before), (_, after) = (clock[(change - clock[0][0]) // MINUTE + step] for step in (-1, 0))
    return any(matches(before + MINUTE * step) for step in range(1, (after - before) // MINUTE))


def ticks(expression):
    schedule, found = Schedule("tick", expression, nothing), [datetime(2027, 1, 5, 12, 30, tzinfo=UTC)]
    for _ in range(10):
        found.append(schedule.next_tick(found[-1]))
    return found


@pytest.mark.parametrize(
    ("typed", "plain"),
    [
        ("@hourly", "0 * * * *"),
        (" @Daily ", "0 0 * * *"),
        ("@midnight", "0 0 * * *"),
        ("@weekly", "0 0 * * 0"),
        ("@monthly", "0 0 1 * *"),
        ("@yearly", "0 0 1 1 *"),
        ("@annually", "0 0 1 1 *"),
        ("0 0 12 1 * ?", "0 12 1 * *"),
        ("0 0 12 ? * MON#2", "0 12 * * 1#2"),
        ("0 12 ? * 1", "0 12 * * 1"),
        ("0 0 12 * * 1", "0 12 * * 1"),
        ("0 9 * * MON-SUN", "0 9 * * *"),
        ("0 9 * * tue,sat-sun", "0 9 * * 0,2,6"),
        ("0 9 * * 5-0", "0 9 * * 0,5,6"),
        ("0 9 * * SUN-SUN", "0 9 * * 0"),
    ],
)
def test_usual_spellings_are_understood(typed, plain):
    assert ticks(typed) == ticks(plain)


@pytest.mark.parametrize(
    ("typed", "meanings"),
    [
        ("0 0 12 ? * 2-6", ["0 12 * * 1-5", "0 12 * * 2-6"]),
        ("0 0 12 ? * 6#3", ["0 12 * * 5#3", "0 12 * * 6#3"]),
        ("0 0 12 ? * 7L", ["0 12 * * 6L", "0 12 * * 0L"]),
        ("0 0 12 ? * 6-7", ["0 12 * * 5,6", "0 12 * * 6,0"]),
        ("0 15 10 * * ? *", ["15 10 * * *"]),
        ("0 12 * * ? *", ["0 12 * * *"]),
        ("cron(0 12 * * ? *)", ["0 12 * * *"]),
        ("cron(0 12 * * *)", ["0 12 * * *"]),
        ("0 18 ? * 2-6 *", ["0 18 * * 1-5"]),
        ("0 3 * * * 30", ["30 0 3 * * *"]),
        ("0 9 * * MON 0", ["0 9 * * 1"]),
        ("0 9 * * 0-7 15", ["15 0 9 * * *"]),
    ],
)
def test_an_ambiguous_expression_is_refused_with_what_to_write_instead(typed, meanings):
    with pytest.raises(ValueError, match="write") as refusal:
        ticks(typed)
    suggested = re.findall(r"'(.+?)'", str(refusal.value).partition("write")[2])
    assert [*map(ticks, suggested)] == [*map(ticks, meanings)]


@pytest.mark.parametrize("prefix", ["CRON_TZ", "TZ"])
def test_a_time_zone_in_the_expression_is_refused_with_the_argument_to_pass(prefix):
    with pytest.raises(ValueError, match=re.escape("write '0 3 * * *', and pass zone='Europe/Berlin'")):
        ticks(f"{prefix}=Europe/Berlin 0 3 * * *")


async def warnings_at_start_up(expression, caplog):
    """Run an app that has this expression for a job and for a function, and return the warnings."""
    caplog.clear()
    app = App(MemoryBroker())
    app.schedule(Job("poll", int, unique_key=True), expression, 0)
    app.add(Schedule("call", expression, nothing))
    async with app.open():
        await trio.sleep(0.001)
    return [text for text in caplog.messages if "cron expression" in text]


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("* * * * * */30", "0,30 * * * * *"),
        ("* * * * * */2", "*/2 * * * * *"),
        ("0 3 * * * */20", "0,20,40 0 3 * * *"),
        ("0 3 * * * 0", "0 3 * * *"),
        ("*/5 * * * * 0", "*/5 * * * *"),
        ("30 2 1 * * 0", "30 2 1 * *"),
        ("0 9 * * 1-5 0", "0 9 * * 1-5"),
    ],
)
async def test_seconds_that_seem_to_be_last_get_a_warning_with_what_to_write(typed, meant, caplog, autojump_clock):
    for_job, for_function = await warnings_at_start_up(typed, caplog)
    assert for_function == for_job.replace("'poll'", "'call'")

    (suggested,) = re.findall(r"write '(.+?)'", for_job)
    assert ticks(suggested) == ticks(meant)
    assert await warnings_at_start_up(suggested, caplog) == []


def test_a_doubtful_expression_keeps_its_meaning():
    assert ticks("0 3 * * * 0") == ticks("3 * * * SUN")


@pytest.mark.parametrize(
    "typed",
    [
        "* * * * 0",
        "*/30 * * * * *",
        "0 30 4 * * 0",
        "0 */5 * * * 1-5",
        "0 0 1 1-7 * */7",
        "0 3 * * * SUN",
        "* * * * * *",
    ],
)
async def test_seconds_that_seem_to_be_first_get_no_warning(typed, caplog, autojump_clock):
    assert await warnings_at_start_up(typed, caplog) == []


@pytest.mark.parametrize("publishes", [True, False])
async def test_check_warns_of_seconds_that_seem_to_be_last(publishes):
    target = MemoryBroker().publisher("poll") if publishes else trio.sleep_forever
    (finding,) = await check(Schedule("poll", "* * * * * */30", target))
    assert (finding.subscription, finding.level) == ("poll", "warning")
    assert "write '*/30 * * * * *'" in finding.text
