"""Prints the warnings about stored definitions, and names the runs that they strand."""

from collections.abc import Iterable

from tocsin._deploy.stranded import review_edits
from tocsin.cli import _output
from tocsin.types import Applied
lazy from tocsin.client import Client


def note_stranded(client: Client, answers: Iterable[Applied], *, dry_run: bool = False) -> None:
    for warning in review_edits(client, answers, dry_run=dry_run):
        _output.note(f"warning: {warning}")
