"""Prints data on stdout as a table, JSON, YAML or names. Everything else goes to stderr.

Tables are wrapped to the window width only on a terminal. Control characters in text from jobs and
workers are escaped, so that they cannot affect the terminal.
"""

import contextlib
import functools
import io
import itertools
import json
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

import click
lazy import yaml

from tocsin import _display
from tocsin.cli._options import Settings
lazy from tocsin._specs.simple_yaml import Writer
lazy from tocsin.cli._table import print_fitted

Item = TypeVar("Item")

safe = _display.escape

# Between two columns of a table.
_GAP = "  "
LINES_PER_WRITE = 500


@dataclass(frozen=True)
class Column(Generic[Item]):
    """One column of a table: its title, and a function that returns a cell's text.

    `right` aligns it to the right. A `wide` column is shown only with `-o wide`.
    """

    title: str
    cell: Callable[[Item], str]
    right: bool = False
    wide: bool = False


def show_list(
    settings: Settings,
    items: Sequence[Item],
    columns: Sequence[Column[Item]],
    *,
    to_json: Callable[[Item], Any],
    name: Callable[[Item], str],
    empty: str,
    spare: Sequence[str] = (),
) -> None:
    """Prints items: a table, one JSON array, one YAML list, or one name per line.

    Args:
        empty: what to say on stderr, instead of an empty table.
        spare: see `table`.
    """
    if settings.output == "json":
        echo_json([to_json(item) for item in items], indent=2)
    elif settings.output == "yaml":
        # Item by item, so that only those with unusual text take the slow way.
        echo_yaml("".join(_yaml([to_json(item)]) for item in items) or _yaml([]))
    elif settings.output == "name":
        _echo_lines(safe(name(item)) for item in items)
    elif items:
        is_wide = settings.output == "wide"
        shown = [column for column in columns if is_wide or not column.wide]
        table(
            [column.title for column in shown],
            [[column.cell(item) for column in shown] for item in items],
            right=[column.right for column in shown],
            spare=spare,
        )
    else:
        note(empty)


def show_object(
    settings: Settings, data: Callable[[], Any], *, name: str, text: Callable[[], None]
) -> None:
    """Prints one thing: one JSON object, one YAML mapping, its name, or what `text` prints."""
    if settings.output == "json":
        echo_json(data(), indent=2)
    elif settings.output == "yaml":
        echo_yaml(_yaml(data()))
    elif settings.output == "name":
        click.echo(safe(name))
    else:
        text()


def stream_object(settings: Settings, data: Callable[[], Any], *, name: str, line: str) -> None:
    """Prints one item of a stream: JSON on one line, a YAML document, or a line of text."""
    if settings.output == "json":
        echo_json(data(), separators=(",", ":"))
    elif settings.output == "yaml":
        echo_yaml("---\n" + _yaml(data()))
    else:
        click.echo(safe(name if settings.output == "name" else line))
    sys.stdout.flush()


def echo_json(data: Any, **options: Any) -> None:
    """Prints JSON. On a terminal, text that could affect the display makes it ASCII."""
    text = json.dumps(data, ensure_ascii=False, **options)
    click.echo(json.dumps(data, **options) if _affects_terminal(text) else text)


def echo_yaml(text: str) -> None:
    """Like `echo_json`, for YAML text."""
    echo_yaml_documents([text], start="")


def echo_yaml_documents(texts: Sequence[str], start: str) -> None:
    """Like `echo_yaml` for each text, which follows `start`, in one write."""
    if _affects_terminal("".join(texts)):
        texts = [
            yaml.emit(yaml.parse(text), allow_unicode=False) if _affects_terminal(text) else text
            for text in texts
        ]
    click.echo("".join(start + text for text in texts), nl=False)


def _affects_terminal(text: str) -> bool:
    # `again` redirects stdout, and then prints the text on the real one.
    is_shown = any(each is not None and each.isatty() for each in (sys.stdout, sys.__stdout__))
    return is_shown and safe(text, keep=_display.ORDINARY) != text


def again(show: Callable[[], None], *, every_s: float) -> None:
    """Calls `show` every `every_s` seconds until interrupted.

    On a terminal its output replaces the screen. Elsewhere it is printed only when it changes.
    """
    before = ""
    while True:
        text = _printed(show)
        if sys.stdout.isatty():
            click.clear()
            click.echo(text, nl=False)
        elif text != before:
            click.echo(text, nl=False)
        before = text
        sys.stdout.flush()
        time.sleep(every_s)


def _printed(show: Callable[[], None]) -> str:
    """Captures what `show` prints."""
    kept = io.StringIO()
    with contextlib.redirect_stdout(kept):
        show()
    return kept.getvalue()


def note(message: str) -> None:
    """Prints a message for the user on stderr."""
    click.echo(safe(message), err=True)


def confirm(question: str, *, refusal: str = "") -> None:
    """Asks on a terminal, and aborts on no. Elsewhere raises a usage error with `refusal`."""
    if not sys.stdin.isatty():
        usual = f"{question} pass --yes to confirm, or --dry-run to preview"
        raise click.UsageError(refusal or usual)
    click.confirm(question, abort=True, err=True)


def fields(pairs: Iterable[tuple[str, str | list[str]]]) -> None:
    """Names and values, one pair per line, values aligned; a list is a value of several lines."""
    shown = [(title, [value] if isinstance(value, str) else value) for title, value in pairs]
    width = max((len(title) for title, _ in shown), default=0)
    for title, lines in shown:
        for number, line in enumerate(lines):
            name = "" if number else title
            click.echo(f"{name:<{width}}{_GAP}{safe(line)}".rstrip())


def table(
    titles: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    right: Sequence[bool] = (),
    spare: Sequence[str] = (),
) -> None:
    """Prints a table. On a terminal, it is fitted to the window unless `-o wide` is given.

    Args:
        spare: The titles of the columns that a narrow terminal can omit, least useful first.
    """
    cells = [[safe(cell) for cell in row] for row in rows]
    aligned_right = list(right) or [False] * len(titles)
    ctx = click.get_current_context(silent=True)
    settings = (ctx and ctx.find_object(Settings)) or Settings()
    if sys.stdout.isatty() and settings.output != "wide":
        if omitted := print_fitted(titles, cells, aligned_right, spare):
            note(f"-o wide also shows {', '.join(omitted)}")
        return
    widths = [max(map(len, column)) for column in zip(titles, *cells, strict=True)]
    layout = _GAP.join(
        f"{{:{'>' if to_right else '<'}{width}}}"
        for width, to_right in zip(widths, aligned_right, strict=True)
    )
    _echo_lines(layout.format(*line).rstrip() for line in [titles, *cells])


def _echo_lines(lines: Iterable[str]) -> None:
    for batch in itertools.batched(lines, LINES_PER_WRITE, strict=False):
        click.echo("\n".join(batch))


def lower_bound(count: int) -> str:
    """A count of occurrences. The cluster may stop counting at 1,000."""
    return f"{count}+" if count >= 1000 else str(count)


def lines_of(output: str) -> list[str]:
    """A program's output as the value of a field."""
    return _display.render(output).expandtabs().splitlines()


def _yaml(data: Any) -> str:
    return _yaml_writer().dump(data)


@functools.cache
def _yaml_writer() -> Writer:
    return Writer(yaml.SafeDumper, width=80)
