"""The generated DDL stays the same. Users rerun it on existing tables, where a renamed index becomes a second one."""

from pathlib import Path

import pytest

from tests.compat.generated_ddl import generate

RETIRED = ("-- FIFO with leases\n", "-- FIFO with row locks\n", "-- long name\n")
"""The recorded shapes that had `fifo=True`, which `Table` no longer takes."""


@pytest.mark.parametrize(
    ("dialect", "recorded"),
    [
        pytest.param("sqlite", "sqlite.sql", marks=pytest.mark.sqlite),
        pytest.param("postgresql", "postgresql.sql", marks=pytest.mark.postgres),
        pytest.param("mysql", "mysql.sql", marks=pytest.mark.mysql),
        pytest.param("mariadb", "mysql.sql", marks=pytest.mark.mysql),
    ],
)
def test_ddl_is_unchanged_except_for_comments(dialect: str, recorded: str) -> None:
    shapes = (Path(__file__).parent / "ddl" / recorded).read_text().split("\n\n")
    assert generate(dialect) == "\n\n".join(each for each in shapes if not each.startswith(RETIRED))
