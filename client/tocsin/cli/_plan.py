"""Shows what a destructive command will do, and asks before it does."""

from __future__ import annotations

import sys
from collections.abc import Iterable

import click

from tocsin.cli import _output

QUESTION = "Apply this plan?"

yes_option = click.option(
    "-y", "--yes", is_flag=True, help="Print the plan, but do not ask for confirmation."
)


def review(
    steps: Iterable[str], *, yes: bool, warnings: Iterable[str] = (), required: bool = False
) -> None:
    """Prints the plan on stderr, and ends the command if the user declines it.

    An empty plan needs no answer, so a repeated command does not ask again.

    Args:
        required: Without a terminal, fail unless `yes` is set. The default is to continue, for
            commands that scripts could already run without --yes.
    """
    lines = [f"plan: {step}" for step in steps]
    if not lines:
        return
    for line in (*lines, *(f"warning: {text}" for text in warnings)):
        _output.note(line)
    if yes:
        return
    if on_terminal():
        click.confirm(QUESTION, abort=True, err=True)
    elif required:
        _output.confirm(QUESTION, refusal="nothing was changed: pass --yes to apply this plan")


def on_terminal() -> bool:
    """Whether someone can both see a question and answer it."""
    return sys.stdin.isatty() and sys.stderr.isatty()
