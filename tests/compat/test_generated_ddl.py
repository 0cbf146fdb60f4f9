"""The generated DDL stays the same. Users rerun it on existing tables, where a renamed index becomes a second one."""

from pathlib import Path

import pytest

from tests.compat.generated_ddl import generate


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
    assert generate(dialect) == (Path(__file__).parent / "ddl" / recorded).read_text()
