"""The test that CONTRIBUTING.md offers for copying runs here, with the fixtures of the folder that the page names."""

from tests.sql.contract.conftest import backend, site, table_options
from tests.support.manual_pages import Page

__all__ = ["backend", "site", "table_options"]

test_the_test_to_copy = Page("../CONTRIBUTING").load()["test_a_finished_job_leaves_its_table"]
