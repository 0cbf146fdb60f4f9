"""The example of docs/rabbitmq.md. tests/amqp/test_matrix.py checks the page's tables."""

import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from tests.support.manual_pages import Page
from tests.support.rabbitmq_fixtures import shapes

pytestmark = [pytest.mark.amqp, pytest.mark.servers]


@shapes(kind="quorum")
def test_example(rabbit, tmp_path):
    page, queue = Page("rabbitmq"), f"{rabbit.user}.orders"
    page.text = page.text.replace('"orders', f'"{queue}')  # other tests share the server
    try:
        assert page.run(tmp_path, rabbit.url) == "shipping a lamp\n"
    finally:
        trio.run(rabbit.delete, queue)
        trio.run(rabbit.delete, f"{queue}.dead")
