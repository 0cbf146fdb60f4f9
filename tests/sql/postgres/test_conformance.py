"""Run the `links.testing` conformance suite on PostgreSQL queue tables."""

from __future__ import annotations

import pytest

from links.testing import CHECKS, Check
from tests.support.postgres_harness import SHAPES

pytestmark = [pytest.mark.postgres, pytest.mark.servers]


@pytest.mark.parametrize("check", CHECKS, ids=str)
@pytest.mark.parametrize(
    "shape",
    [
        "tables",
        "row locks",
        "advisory locks",
        *(pytest.param(name, marks=pytest.mark.slow) for name in ("groups", "bare")),
    ],
)
async def test_postgres_conforms(shape: str, check: Check, database: str) -> None:
    await check(SHAPES[shape](database))
