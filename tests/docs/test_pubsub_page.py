"""The example and option tables of docs/pubsub.md."""

import re

import pytest

pytest.importorskip("google.pubsub_v1", reason="google-cloud-pubsub is not installed")

from links.pubsub import PubSubBroker
from settlement.pubsub import CAP_RANGE
from tests.support.manual_pages import Page
from tests.support.programs import python

PAGE = Page("pubsub")

pytestmark = pytest.mark.pubsub


@pytest.mark.servers
def test_example(tmp_path):
    (program,) = PAGE.blocks("python")

    result = python(tmp_path, "-c", program)  # not `PAGE.run`, because gRPC may write to stderr

    assert result.returncode == 0, result.stderr
    assert re.fullmatch(r"published as \S+\nshipping a lamp at attempt 2\n", result.stdout)


def test_options_match_the_code():
    PAGE.check_options("`PubSubBroker` option", PubSubBroker)
    PAGE.check_options("`subscription` option", PubSubBroker.subscription)
    assert f"{CAP_RANGE[0]} to {CAP_RANGE[-1]} attempts" in PAGE.text
