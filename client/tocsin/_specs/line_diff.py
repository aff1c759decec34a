"""Compares two texts, such as scripts, line by line, with a bound on the work."""

import difflib
from collections.abc import Sequence
from itertools import accumulate

CONTEXT_LINES = 2
# One comparison may visit this many lines and pairs of equal lines, which takes tens of
# milliseconds. What is left after that is shown as replaced, apart from its common start and end.
STEPS_MAX = 200_000


def changed_lines(
    before: str | None, after: str | None, *, context: int = CONTEXT_LINES
) -> list[tuple[str, str]]:
    """Returns the changed lines with their neighbours, each with the mark "-", "+" or " "."""
    old, new = ([] if text is None else text.split("\n") for text in (before, after))
    if all(not lines[-1] for lines in (old, new) if lines):  # Both end with a line break.
        old, new = old[:-1], new[:-1]
    marked: list[tuple[str, str]] = []
    for group in _BoundedMatcher(old, new).get_grouped_opcodes(context):
        if marked:
            marked.append((" ", "..."))
        for tag, old_from, old_to, new_from, new_to in group:
            marked += [(" " if tag == "equal" else "-", line) for line in old[old_from:old_to]]
            if tag != "equal":
                marked += [("+", line) for line in new[new_from:new_to]]
    return marked


class _BoundedMatcher(difflib.SequenceMatcher[str]):
    """difflib's time is cubic in the worst case, and grows fastest with repeated lines."""

    b2j: dict[str, list[int]]  # the places of each line in the new text

    def __init__(self, old: Sequence[str], new: Sequence[str]) -> None:
        super().__init__(None, old, new)
        self._old, self._new = old, new
        self._steps_left = STEPS_MAX
        steps = (1 + len(self.b2j.get(line, ())) for line in old)
        self._steps_before = list(accumulate(steps, initial=0))

    def find_longest_match(
        self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None
    ) -> difflib.Match:
        ahi = len(self._old) if ahi is None else ahi
        bhi = len(self._new) if bhi is None else bhi
        steps = self._steps_before[ahi] - self._steps_before[alo]
        if steps <= self._steps_left:
            self._steps_left -= steps
            return super().find_longest_match(alo, ahi, blo, bhi)
        old, new = self._old[alo:ahi], self._new[blo:bhi]
        if size := _common_start(old, new):
            return difflib.Match(alo, blo, size)
        size = _common_start(old[::-1], new[::-1])
        return difflib.Match(ahi - size, bhi - size, size)


def _common_start(old: Sequence[str], new: Sequence[str]) -> int:
    pairs = enumerate(zip(old, new, strict=False))
    return next((at for at, (one, other) in pairs if one != other), min(len(old), len(new)))
