"""`SqlBroker.from_django` follows Django to its test database, and other brokers cannot reach the real one then."""

import json

import pytest

from tests.support.programs import python
from tests.support.sql_variants import backends


@pytest.mark.slow
@pytest.mark.costly
@backends("lease")
def test_djangos_tests_reach_only_the_copy_of_the_database(site, tmp_path):
    done = python(tmp_path, "-m", "tests.sql.django_broker_program", site.url)
    assert done.returncode == 0, done.stderr
    results = json.loads(done.stdout)
    assert "settings are not configured" in results["before the settings"]
    assert "this test may not use it" in results["a test without a database"]
    for step in ("publishing through an open broker", "publishing", "creating"):
        assert "Use SqlBroker.from_django()" in results[step]
    assert results["first test"] == ["inserted"]
    assert results["second test"] == ["through the URL of the copy"]
    assert results["afterwards"] == ["real"]
