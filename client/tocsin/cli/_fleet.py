"""Filters, groups and pages the lists of workers and hosts, which can have thousands of rows."""

import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import click

from tocsin.cli import _complete, _output
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings
from tocsin.cli._output import Column

PAGE_ROWS = 100

_T = TypeVar("_T")
_Command = Callable[..., Any]


def list_options(states: Sequence[str], groups: Iterable[str]) -> Callable[[_Command], _Command]:
    """Adds the options that make a `Listing`."""
    options = [
        click.option(
            "--queue",
            default="",
            metavar="NAME",
            shell_complete=_complete.queues,
            help="Only this queue.",
        ),
        click.option("--state", type=click.Choice(states), help="Only this state."),
        click.option(
            "--search",
            default="",
            metavar="TEXT",
            help="Only names or labels with this text. KEY=VALUE matches a whole label.",
        ),
        click.option(
            "--group-by", type=click.Choice(list(groups)), help="Show totals for each group."
        ),
        click.option(
            "--limit",
            type=Whole(min=0),
            help=f"Rows per page; 0 for all.  [default: {PAGE_ROWS} with --page or for a table on"
            " a terminal, otherwise all]",
        ),
        click.option("--page", type=Whole(min=1), help="Show this page.  [default: 1]"),
    ]

    def add(command: _Command) -> _Command:
        for option in reversed(options):
            command = option(command)
        return command

    return add


@dataclass(frozen=True)
class Listing:
    """The part of a list that the user asked for."""

    settings: Settings
    queue: str
    state: str | None
    search: str
    group_by: str | None
    limit: int | None
    page: int | None

    def matches(self, state: str, names: Iterable[str], labels: Mapping[str, str]) -> bool:
        words = [each.casefold() for each in (*names, *map("=".join, labels.items()))]
        search = self.search.casefold()
        is_whole_label = all(search.partition("="))
        return self.state in (None, state) and search in (
            words if is_whole_label else " ".join(words)
        )

    def show(
        self, rows: Sequence[_T], columns: Sequence[Column[_T]], *, empty: str, **how: Any
    ) -> None:
        """Prints one page. The arguments are those of `show_list`."""
        size, page = self.limit, self.page or 1
        if size is None:
            is_for_reading = sys.stdout.isatty() and self.settings.output in ("table", "wide")
            size = PAGE_ROWS if self.page or is_for_reading else 0
        end = page * (size := size or len(rows))
        if rows:
            empty = f"there is no page {page}; the last is {-(-len(rows) // size)}"
        elif self.state or self.search:
            empty = "nothing matches"
        elif self.queue:
            empty = f"none on queue {self.queue}"
        _output.show_list(self.settings, rows[end - size : end], columns, empty=empty, **how)
        if end < len(rows):
            _output.note(
                f"showing {end - size + 1} to {end} of {len(rows)}; "
                f"--page {page + 1} shows more, and --limit 0 all"
            )

    def show_groups(
        self, members: Iterable[tuple[str, Mapping[str, int]]], totals: Sequence[str], *, empty: str
    ) -> None:
        """Prints a row for each group, given each member's group and what it adds to the totals."""
        sums, key = defaultdict[str, Counter[str]](Counter), str(self.group_by)
        for group, counts in members:
            sums[group].update(counts)

        def column(total: str) -> Column[str]:
            return Column(total.upper(), lambda group: str(sums[group][total]), right=True)

        self.show(
            sorted(sums),
            [Column(key.upper(), lambda group: group or "-"), *map(column, totals)],
            to_json=lambda group: {key: group, **{each: sums[group][each] for each in totals}},
            name=str,
            empty=empty,
        )
