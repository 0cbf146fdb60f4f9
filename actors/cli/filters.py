"""The options with which the `dead` and `jobs` commands select messages."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeVar

import click

from actors.admin import Filter

F = TypeVar("F", bound=Callable[..., Any])
_SECONDS_PER_UNIT: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def _time(text: str) -> datetime:
    """Parse the value of `--since` or `--before`: an age such as `2h`, or an ISO time, which is in UTC by default."""
    try:
        if match := re.fullmatch(r"(\d+)([smhd])", text):
            number, unit = match.groups()
            return datetime.now(UTC) - timedelta(seconds=int(number) * _SECONDS_PER_UNIT[unit])
        time = datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        raise click.BadParameter("use an age such as 30m, 2h or 7d, or a time such as 2030-01-31T12:00") from None
    return time.replace(tzinfo=time.tzinfo or UTC)


def _header(text: str) -> tuple[str, bytes]:
    name, equals, value = text.partition("=")
    if not equals:
        raise click.BadParameter("use NAME=VALUE")
    return name, os.fsencode(value)


def _text(text: str) -> str:
    if not text:  # It is probably an unset shell variable.
        raise click.BadParameter("an empty text would select everything")
    return text


class StrictCommand(click.Command):
    """Refuses an option that has one value but is given twice. click would silently use the last value."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments as click does, after checking that no option with one value is repeated."""
        _, _, given = self.make_parser(ctx).parse_args(list(args))
        for option, count in Counter(given).items():
            has_one_value = isinstance(option, click.Option) and not (option.multiple or option.is_flag)
            if count > 1 and has_one_value:
                raise click.UsageError(f"{option.opts[-1]} can be given only once; run one command for each value", ctx)
        return super().parse_args(ctx, args)


def with_options(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    """Combine click's option decorators into one, so that `--help` lists them in the given order."""

    def decorate(function: F) -> F:
        for option in reversed(options):
            function = option(function)
        return function

    return decorate


SUBSCRIPTION = click.option(
    "-s", "--subscription", "name", metavar="NAME", help="Which subscription or job, if there are several."
)
YES = click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation.")
FILTERS = (
    click.option("--id", "ids", multiple=True, metavar="ID", help="This id. Repeatable."),
    click.option("--error-type", metavar="CLASS", help="This recorded exception class."),
    click.option("--reason", type=_text, metavar="TEXT", help="The recorded reason contains this."),
    click.option("--since", type=_time, metavar="TIME", help="Failed since this age (2h) or ISO time (UTC)."),
    click.option("--before", type=_time, metavar="TIME", help="Failed before this age or time."),
    click.option("--contains", type=_text, multiple=True, metavar="TEXT", help="The body contains this. Repeatable."),
    click.option("--header", "headers", type=_header, multiple=True, metavar="NAME=VALUE", help="Repeatable."),
    click.option("--key", help="This ordering or partition key."),
)
LISTING = (
    click.option("--summary", is_flag=True, help="Count them in groups instead of listing each."),
    click.option("--limit", type=click.IntRange(0), help="The most to select; 0 for all.  [default: 100 in a list]"),
)
CHANGES = (
    click.option("--limit", type=click.IntRange(1), help="The most to select."),
    click.option("--rate", type=float, help="The most per second."),
    click.option("--dry-run", is_flag=True, help="Only count what would be selected."),
)


def filter_of(options: Mapping[str, Any]) -> Filter:
    """Build the filter from a command's options."""
    texts = [os.fsencode(text) for text in options["contains"]]

    def contains_all(message: Any) -> bool:
        return all(text in message.body for text in texts)

    return Filter(
        ids=frozenset(options["ids"]) or None,
        error_type=options["error_type"],
        reason=options["reason"],
        since=options["since"],
        before=options["before"],
        contains=texts[0] if texts else b"",
        where=contains_all if len(texts) > 1 else None,
        headers=dict(options["headers"]),
        key=options["key"],
        any_origin=options.get("any_origin", False),
        unique_key=options.get("unique_key"),
        state=options.get("state"),
    )
