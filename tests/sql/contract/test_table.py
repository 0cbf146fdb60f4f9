"""`links.sql` without a database: table definitions, brokers and queues."""

import pytest

from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, Table
from settlement import Policy

pytestmark = pytest.mark.sqlite


def minimal(name: str = "jobs", group: str | None = None, attempt: str | None = None) -> Table[bytes]:
    return Table(name, id="id", payload="body", locked_until="lease", group=group, attempt=attempt)


# --- the table


def test_a_column_cannot_have_two_roles() -> None:
    with pytest.raises(
        ValueError, match="'id' of 'jobs' is used for both id and payload; each role needs a separate column"
    ):
        Table("jobs", id="id", payload="id")


@pytest.mark.parametrize("name", ["", "a.b.c", ".jobs", "jobs.", "a..b", "jo\0bs"])
def test_a_table_name_has_one_or_two_parts(name: str) -> None:
    with pytest.raises(ValueError, match=r"'table' or 'schema\.table'"):
        Table(name, id="id")


def test_an_empty_column_name_is_refused() -> None:
    with pytest.raises(ValueError, match="headers must be a non-empty column name"):
        Table("jobs", id="id", headers="")
    with pytest.raises(ValueError, match="id must be a non-empty column name"):
        Table("jobs", id=None)  # type: ignore[call-overload]


def test_a_generated_column_must_have_a_role() -> None:
    assert Table("jobs", id="id", payload="body", generated=["id"]).generated == {"id"}
    with pytest.raises(
        ValueError, match=r"generated may only list columns that have a role in 'jobs', not \['other'\]"
    ):
        Table("jobs", id="id", generated=["other"])


def test_tables_compare_by_value_and_keep_their_roles_when_renamed() -> None:
    assert minimal() == minimal()
    assert minimal().renamed("dead") == minimal("dead")


# --- brokers and queues, before any I/O


@pytest.mark.parametrize(
    "url",
    [
        "",
        "orders.db",
        "sqlite:orders.db",
        "sqlite://",
        "sqlite:///",
        "sqlite://host/orders.db",
        "sqlite:///:memory:",
        "sqlite:///orders/",
        "sqlite:///orders.db?mode=ro",
        "oracle://user:secret@host/db",
    ],
)
def test_an_invalid_url_is_rejected_without_showing_credentials(url: str) -> None:
    with pytest.raises(ValueError, match=r"sqlite:///relative/path\.db") as caught:
        SqlBroker(url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("interval", [0, -1, float("nan"), float("inf")])
def test_a_poll_interval_is_above_zero(interval: float) -> None:
    with pytest.raises(ValueError, match="poll_interval must be"):
        SqlBroker("sqlite:///orders.db", poll_interval=interval)
    with pytest.raises(ValueError, match="poll_interval must be"):
        SqlBroker("sqlite:///orders.db").queue(minimal(), poll_interval=interval)


def test_construction_does_no_io() -> None:
    broker = SqlBroker("sqlite:////nowhere/at/all.db")
    queue = broker.queue(minimal())
    publisher = broker.publisher("jobs")
    assert repr(broker) == "<SqlBroker sqlite:////nowhere/at/all.db>"
    assert repr(queue) == "<SqlQueue 'jobs' on sqlite:////nowhere/at/all.db>"
    assert repr(publisher) == "<SqlPublisher to 'jobs' on sqlite:////nowhere/at/all.db>"
    assert (queue.name, queue.lease, list(queue.brokers())) == ("jobs", 30.0, [broker])


def test_sqlite_has_no_row_locks() -> None:
    with pytest.raises(ValueError, match=r"Lease\(seconds\) or AdvisoryLock.*SQLite has no row locks"):
        SqlBroker("sqlite:///jobs.db").queue(minimal(), claim=RowLock())


def test_advisory_locks_are_rejected_for_a_table_with_locked_until() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    with pytest.raises(
        ValueError, match=r"claim must be Lease\(seconds\), not AdvisoryLock.*other consumers may hold leases"
    ):
        broker.queue(minimal(), claim=AdvisoryLock("job-{id}"))
    assert broker.queue(Table("jobs", id="id"), claim=AdvisoryLock("job-{id}")).lease is None


def test_leases_need_a_locked_until_column() -> None:
    with pytest.raises(ValueError, match=r"Lease\(…\) needs a locked_until column"):
        SqlBroker("sqlite:///jobs.db").queue(Table("jobs", id="id"), claim=Lease(5.0))


def test_the_default_claim_strategy_depends_on_locked_until() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    assert broker.queue(minimal(), claim=None).lease == 30.0
    with pytest.raises(ValueError, match=r"'jobs' has no locked_until column, and SQLite has no row locks"):
        broker.queue(Table("jobs", id="id"))


def test_a_group_is_required_with_a_group_column_and_rejected_without() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    grouped = minimal(group="grp")
    assert broker.queue(grouped, group="mail").name == "mail"
    with pytest.raises(ValueError, match="'jobs' has no group column"):
        broker.queue(minimal(), group="mail")
    with pytest.raises(ValueError, match="'jobs' has a group column"):
        broker.queue(grouped)
    with pytest.raises(ValueError, match="'jobs' has a group column"):
        broker.publisher(grouped)


def test_the_limit_defaults_to_concurrency_times_batch_size() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    assert broker.queue(minimal()).limit(8, 5) == 40
    assert broker.queue(minimal(), limit=7).limit(8) == 7
    with pytest.raises(ValueError, match="limit must be"):
        broker.queue(minimal(), limit=0)


def test_a_retry_limit_needs_an_attempt_column_and_a_separate_destination() -> None:
    queue = SqlBroker("sqlite:///jobs.db").queue(minimal(attempt="tries"))
    queue.check(Policy(max_attempts=3, dead_letter="dead"))
    with pytest.raises(ValueError, match="max_attempts"):
        queue.check(Policy(max_attempts=3))
    with pytest.raises(ValueError, match=r"'table' or 'schema\.table'"):
        queue.check(Policy(max_attempts=3, dead_letter="a.b.c"))
    for itself in ("jobs", "Jobs", "main.jobs"):  # all name the same table
        with pytest.raises(ValueError, match="must not be the subscription's own queue 'jobs'"):
            queue.check(Policy(max_attempts=3, dead_letter=itself))
    groups = SqlBroker("sqlite:///jobs.db").queue(minimal(group="grp", attempt="tries"), group="mail")
    groups.check(Policy(max_attempts=3, dead_letter="Mail"))  # group names are case-sensitive
    with pytest.raises(ValueError, match="must not be the subscription's own queue 'mail'"):
        groups.check(Policy(max_attempts=3, dead_letter="mail"))
    with pytest.raises(ValueError, match="no attempt column"):
        SqlBroker("sqlite:///jobs.db").queue(minimal()).check(Policy(max_attempts=3, dead_letter="dead"))


def test_a_publisher_name_must_match_exactly_one_registered_queue_or_table() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    with pytest.raises(ValueError, match=r"'jobs' must match exactly one .* matches 0 .known names: none yet."):
        broker.publisher("jobs")
    broker.table(minimal())
    assert broker.publisher("jobs").name == "jobs"
    grouped = minimal("mails", group="grp")
    broker.queue(grouped, group="mail")
    assert broker.publisher("mail").name == "mail"
    with pytest.raises(ValueError, match=r"'other' must match .*'jobs', 'mail'"):
        broker.publisher("other")
    with pytest.raises(ValueError, match="has a group column, so it cannot be registered"):
        broker.table(grouped)
    broker.queue(grouped.renamed("letters"), group="mail")
    with pytest.raises(ValueError, match="'mail' must match exactly one queue or table on this broker, but matches 2"):
        broker.publisher("mail")
