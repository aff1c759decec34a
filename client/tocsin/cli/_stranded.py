"""Prints the warnings about stored definitions, and names or moves the runs that they strand."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from tocsin._specs.job_stranded import moved_line, review_edits
from tocsin.cli import _output
from tocsin.types import Applied

if TYPE_CHECKING:
    from tocsin.client import Client

move_option = click.option(
    "--move-runs",
    is_flag=True,
    help="Move waiting runs that have an earlier queue or handler to the new definition.",
)


def note_stranded(
    client: Client, answers: Iterable[Applied], *, move: bool, dry_run: bool = False
) -> None:
    review = review_edits(client, answers, move=move, dry_run=dry_run)
    for job, count in review.moved.items():
        _output.note(moved_line(job, count))
    for warning in review.warnings:
        _output.note(f"warning: {warning}")
