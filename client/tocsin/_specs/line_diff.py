"""Compares two texts, such as scripts, line by line."""

from __future__ import annotations

import difflib
from itertools import islice

CONTEXT_LINES = 2
LINES_MAX = 2_000  # longer texts could take seconds to compare, so they are shown whole


def changed_lines(before: str | None, after: str | None) -> list[tuple[str, str]]:
    """Returns the changed lines with their neighbours, each with the mark "-", "+" or " "."""
    old, new = ([] if text is None else text.split("\n") for text in (before, after))
    if all(not lines[-1] for lines in (old, new) if lines):  # Both end with a line break.
        old, new = old[:-1], new[:-1]
    if max(len(old), len(new)) > LINES_MAX:
        return [("-", line) for line in old] + [("+", line) for line in new]
    # The first three lines are headers, and a later header stands for unchanged lines.
    diff = islice(difflib.unified_diff(old, new, n=CONTEXT_LINES), 3, None)
    return [(" ", "...") if line[0] == "@" else (line[0], line[1:]) for line in diff]
