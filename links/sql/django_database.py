"""Gives a broker the dialect for what a database of Django's settings is at the moment."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from links.sql.dialect import Dialect
from links.sql.django_settings import Translation, Untranslatable, translate
from links.sql.django_tests import are_running, check_access
from links.sql.urls import dialect_for


def _reason(error: Exception) -> str:
    """Describe a failure to read the settings. The project's own errors are not quoted: they may show a password."""
    if isinstance(error, Untranslatable | ImportError) or type(error).__module__ == "django.core.exceptions":
        return str(error)
    return f"reading its settings raised {type(error).__name__}; check DATABASES, for example with manage.py dbshell"


class DjangoDatabase:
    """An entry of `DATABASES`. `build` makes a dialect from a URL, and takes the broker's options as overrides."""

    def __init__(self, alias: str, build: Callable[..., Dialect]) -> None:
        self._alias = alias
        self._build = build
        self._latest: tuple[object, Dialect] | None = None
        """What the latest dialect was built from, and that dialect."""

    def unread(self) -> Dialect:
        """Return a dialect with which jobs can be declared before Django has its settings. It never connects."""
        return self._refusing("its settings have not been read yet")

    def dialect(self, *, to_connect: bool) -> Dialect:
        """Read the settings, and return their dialect. If they cannot be used, return one that refuses to connect."""
        try:
            translation = translate(self._alias)
            if to_connect:
                check_access(self._alias)
        except Exception as error:  # noqa: BLE001 -- reading the settings runs the project's code
            return self._refusing(_reason(error))
        try:
            return self._dialect_of(translation)
        except (ValueError, ImportError) as error:
            return self._refusing(f"its settings and the broker's options were refused: {error}")

    def _dialect_of(self, translation: Translation) -> Dialect:
        in_tests = are_running()
        source = (translation, bool(translation.password), in_tests)
        if self._latest is None or self._latest[0] != source:
            overrides: dict[str, Any] = {"direct_url": None} if in_tests else {}  # That names the real database.
            dialect = self._build(translation.url, self._password if translation.password else None, **overrides)
            if translation.role is not None:
                dialect.require_role(translation.role)
            self._latest = (source, dialect)
        return self._latest[1]

    def _password(self) -> str:
        """Return the current password. Some backends make a short-lived token for each connection."""
        return translate(self._alias).password

    def _refusing(self, reason: str) -> Dialect:
        dialect = dialect_for("sqlite:///unused")  # This is the only dialect that needs no driver.
        dialect.name = f"Django's database {self._alias!r}"
        dialect.location = object()
        dialect.refusal = f"{dialect.name} cannot be used, so nothing was read or written: {reason}"
        return dialect
