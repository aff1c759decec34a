"""Reports how far back a list from the archive reaches."""

from collections.abc import Sequence

from tocsin._specs.times import shown_instant
from tocsin.cli import _output
from tocsin.types import ArchiveReach


def note_reach(pages: Sequence[ArchiveReach]) -> None:
    """Prints the shortest reach of a list's pages, and their first problem, on standard error."""
    if times := [each.since_time for each in pages if each.since_time]:
        _output.note(f"history reaches back to {shown_instant(max(times))}")
    if problems := [each.problem for each in pages if each.problem]:
        _output.note(f"warning: this may be incomplete: {problems[0]}")
    elif pages and not times:
        _output.note("history reaches back to the cluster's start")
