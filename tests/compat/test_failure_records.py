"""Each release reads today's failure records, and today's code reads the release's without blaming another worker."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from links.sql.model.codec import cause_member, retry_failure
from settlement import FailureRecord
from tests.support.releases import unpack
from tests.support.waiting import PATIENCE

RECORD = FailureRecord("KeyError", "sku", 2, "orders", datetime(2027, 1, 1, tzinfo=UTC), host="web {1} é", pid=7)
FIELDS = ["KeyError", "sku", 2, "orders", "2027-01-01 00:00:00+00:00"]

READ_AND_FAIL_AGAIN = """
import datetime, json, sys
import attrs
from settlement import FailureRecord

given = json.load(sys.stdin)
if isinstance(given, dict):
    record = FailureRecord.from_headers({name: value.encode() for name, value in given.items()})
    write = lambda record: {name: value.decode() for name, value in record.headers.items()}
else:
    from links.sql.model.codec import cause_member, retry_failure
    record = retry_failure(given)
    write = lambda record: json.loads("{" + cause_member(record) + "}")
later = attrs.evolve(record, time=record.time + datetime.timedelta(microseconds=1))
print(json.dumps([attrs.astuple(record)[:5], write(later)], default=str))
"""


def in_release(release, stored):
    """Return the fields that a release reads from a stored record, and what it stores for a later failure."""
    folder = unpack(release)
    done = subprocess.run(
        [sys.executable, "-c", READ_AND_FAIL_AGAIN],
        input=json.dumps(stored).encode(),
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(folder)},
        stdout=subprocess.PIPE,
        timeout=PATIENCE,
        check=True,
    )
    return json.loads(done.stdout)


def summary(record):
    return record.reason, record.host, record.pid


@pytest.mark.slow
@pytest.mark.parametrize("release", ["e3fbd54", "7aeceff", "a6c91892", "0f9a1884"])  # earlier ones have no records
def test_the_record_of_a_dead_letter(release):
    def read(headers):
        return summary(FailureRecord.from_headers({name: value.encode() for name, value in headers.items()}))

    new = {name: value.decode() for name, value in RECORD.headers.items()}
    fields, old = in_release(release, new)
    assert fields == FIELDS
    assert read(new) == ("sku", "web {1} é", 7)
    assert read(old) == ("sku", None, None)
    assert read(new | old) == ("sku", None, None)  # The release leaves the header that it does not know.


@pytest.mark.slow
def test_the_cause_of_a_retry():
    new = "{" + cause_member(RECORD) + "}"
    fields, old = in_release("0f9a1884", new)
    merged = {"x-retry-cause": json.loads(new)["x-retry-cause"] | old["x-retry-cause"]}  # as in MySQL's JSON columns
    assert fields == FIELDS
    assert summary(retry_failure(new)) == ("sku", "web {1} é", 7)
    assert summary(retry_failure(json.dumps(old))) == ("sku", None, None)
    assert summary(retry_failure(json.dumps(merged))) == ("sku", None, None)


@pytest.mark.parametrize("worker", [b"", b"\xff", b"web", b"web x 2027-01-01T00:00:00+00:00"])
def test_a_malformed_worker_leaves_the_rest_of_the_record(worker):
    record = FailureRecord.from_headers({**RECORD.headers, "x-failure-worker": worker})
    assert summary(record) == ("sku", None, None)
