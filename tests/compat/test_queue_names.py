"""A job keeps the queues that each release chose for it. Under another name, its messages would be left behind."""

import json
from pathlib import Path

import pytest

from tests.compat.queue_names import TRANSPORTS, describe

RECORDS = sorted((Path(__file__).parent / "queues").glob("*.json"))
EXTRAS = {"amqp": "proton", "pubsub": "grpc"}


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
@pytest.mark.parametrize("transport", TRANSPORTS)
def test_a_job_keeps_its_queues(transport: str, record: Path) -> None:
    if transport in EXTRAS:
        pytest.importorskip(EXTRAS[transport])
    current = describe(transport)
    for job, names in json.loads(record.read_text())[transport].items():
        assert current[job] == names
