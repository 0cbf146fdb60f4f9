"""The summary in docs/guarantees.md agrees with the fault lab's results. If a test fails, rewrite that summary."""

from tests.chaos.results import load

ROWS = [row for row in load() if "lost" in row]  # the others are skipped faults and the soak's resource counts
OTHER_THAN_AMQP = ("postgres", "mysql", "mariadb", "sqlite", "pubsub")


def rows_of(*servers):
    assert set(servers) <= {row["server"] for row in ROWS}
    return [row for row in ROWS if row["server"] in servers]


def test_the_databases_and_the_embedded_service_lost_nothing():
    assert [row for row in rows_of(*OTHER_THAN_AMQP) if row["lost"]] == []


def test_they_missed_only_on_a_locked_mysql_or_mariadb_server_and_with_a_suspended_pubsub_worker():
    missed = {(row["server"], row["fault"]) for row in load() if row["server"] in OTHER_THAN_AMQP and row.get("misses")}
    assert missed == {("mysql", "slow-commits"), ("mariadb", "slow-commits"), ("pubsub", "freeze")}


def test_amqp_lost_messages_only_with_copies_and_on_the_full_disk_of_artemis():
    losses = [row for row in rows_of("rabbitmq", "artemis") if row["lost"] and row["configuration"] != "copies"]
    assert {(row["server"], row["fault"]) for row in losses} == {("artemis", "full-disk")}


def test_amqp_otherwise_missed_only_during_an_alarm():
    missed = {(row["server"], row["fault"]) for row in rows_of("rabbitmq", "artemis") if row["misses"]}
    assert missed == {("artemis", "full-disk"), ("rabbitmq", "alarm")}
