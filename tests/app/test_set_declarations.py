"""A misuse of job sets is refused before anything is written, in the same words in memory and on a database."""

from datetime import UTC, datetime

import pytest

from actors import App, Job
from links.memory import MemoryBroker
from links.sql import SqlBroker, insert, insert_many
from tests.support.own_tables import Site
from tests.support.sql_variants import Backend

PLAIN = Job("plain", int, unique_key=True)
PART = Job("part", int, member=True)
CLOSE = Job("finish", int, closing=True, member=True)
JOBS = (PLAIN, PART, CLOSE)

BAD_NAMES = {"": "must have 1 to 255", "a" * 256: "must have 1 to 255", "a\0": "must not contain", 7: "must be a str"}
MISUSES = [
    (PLAIN, {"member_of": "album"}, r"job 'plain' cannot be a member of a set, .* Job\(…, member=True\)"),
    (PLAIN, {"after": "album"}, r"job 'plain' cannot close a set, .* Job\(…, closing=True\)"),
    (PART, {"after": "album"}, "job 'part' cannot close a set"),
    (CLOSE, {}, "job 'finish' closes sets, .* name its set with after="),
    (CLOSE, {"member_of": "album"}, "job 'finish' closes sets"),
    (CLOSE, {"after": "album", "member_of": "album"}, "would wait for itself"),
    (CLOSE, {"after": "album", "delay": 0}, "takes no delay, due or unique_key"),
    (CLOSE, {"after": "album", "due": datetime(2030, 1, 1, tzinfo=UTC)}, "takes no delay, due or unique_key"),
    (CLOSE, {"after": "album", "unique_key": "key"}, "unique_key"),
    *((PART, {"member_of": name}, f"member_of {reason}") for name, reason in BAD_NAMES.items()),
    *((CLOSE, {"after": name}, f"after {reason}") for name, reason in BAD_NAMES.items()),
]
MISUSES_OF_MANY = [(job, options, reason) for job, options, reason in MISUSES if "after" not in options]


@pytest.fixture
def site(request):
    return Site(Backend.of("sqlite lease", 1, request).create())


@pytest.fixture(
    params=[pytest.param("memory", marks=pytest.mark.memory), pytest.param("sqlite", marks=pytest.mark.sqlite)]
)
def broker(request):
    return MemoryBroker() if request.param == "memory" else request.getfixturevalue("site").broker()


async def handle(_delivery):
    return None


@pytest.mark.slow
async def test_a_misuse_of_publishing_is_refused_and_writes_nothing(broker):
    app = App(broker)
    app.add(*JOBS)

    async with app.open(create=True, consume=False):
        for job, options, reason in MISUSES:
            with pytest.raises(ValueError, match=reason):
                await app.publish(job, 1, **options)
        for job, options, reason in MISUSES_OF_MANY:
            with pytest.raises(ValueError, match=reason):
                await app.publish_many(job, [1, 2], **options)
        assert [await app.jobs(job).list() for job in JOBS] == [[], [], []]


@pytest.mark.slow
@pytest.mark.sqlite
async def test_a_misuse_of_inserting_is_refused_and_writes_nothing(site):
    for job in JOBS:
        await site.broker().create(job)

    with site.connection() as connection:
        for job, options, reason in MISUSES:
            with pytest.raises(ValueError, match=reason):
                insert(connection, job, 1, **options)
        for job, options, reason in MISUSES_OF_MANY:
            with pytest.raises(ValueError, match=reason):
                insert_many(connection, job, [1, 2], **options)
        assert connection.total_changes == 0


def test_an_invalid_name_has_no_set(broker):
    for name, reason in BAD_NAMES.items():
        with pytest.raises(ValueError, match=f"the name of a set {reason}"):
            App(broker).job_set(name)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"closing": True, "unique_key": True}, "unique key is the name of its set; remove unique_key=True"),
        ({"closing": True, "ordered": True}, "closing or ordered, but not both"),
        ({"member": True, "table": object()}, "set member in its Table instead"),
        ({"closing": True, "source": MemoryBroker().queue("zip")}, "has a source, which decides closing"),
    ],
)
def test_an_option_that_conflicts_with_sets_is_refused(options, reason):
    with pytest.raises(ValueError, match=reason):
        Job("zip", int, **options)


@pytest.mark.parametrize("option", ["member", "closing"])
def test_the_name_of_a_set_is_no_option_of_a_job_or_handler(option):
    with pytest.raises(TypeError, match=f"{option} must be True or False, not 'album'"):
        Job("zip", int, **{option: "album"})
    with pytest.raises(TypeError, match=f"pass {option}=True to Job instead"):
        App(MemoryBroker()).handle(PLAIN, **{option: True})(handle)


def test_a_members_dead_letters_cannot_go_where_its_set_would_not_count_them(broker):
    with pytest.raises(ValueError, match=r"'part' can be members of job sets, .* remove dead_letter"):
        App(broker).handle(PART, dead_letter="elsewhere")(handle)


def test_a_closing_job_has_no_schedule(broker):
    with pytest.raises(ValueError, match="job 'finish' closes sets, so it cannot have a schedule"):
        App(broker).schedule(CLOSE, 60, 1)


def test_members_and_closing_jobs_on_two_brokers_are_refused(broker, tmp_path):
    app = App(broker)
    app.add(PART)

    for other in (MemoryBroker(), SqlBroker(tmp_path / "other.db")):
        with pytest.raises(ValueError, match="jobs 'part' and 'zip' both take part in sets, but are on different"):
            app.handle(Job("zip", int, closing=True, broker=other))
