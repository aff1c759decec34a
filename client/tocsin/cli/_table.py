"""Fits a table to a terminal: leaves out spare columns, then folds cells between words."""

import itertools
import re
from collections.abc import Sequence

from rich.cells import cell_len
from rich.console import Console
from rich.text import Text

GAP = "  "
UNFOLDED = 22  # Spare columns are left out before another is folded to less than this width.
PADDED_MAX = 160  # In a table that cannot fit, a longer cell does not widen its column.

# A word, or a date with its time.
_UNBREAKABLE = re.compile(r"\d{4}-\d\d-\d\d \d\S*|\S+")
# States that should catch the eye.
_STYLES = {
    "SUCCEEDED": "green",
    "FAILED": "bold red",
    "CANCELLED": "yellow",
    "RETRY_WAIT": "yellow",
    "LEASED": "cyan",
    "LEADER": "bold green",
    "NO": "bold red",
}


def print_fitted(
    titles: Sequence[str],
    rows: Sequence[Sequence[str]],
    right: Sequence[bool],
    spare: Sequence[str],
) -> list[str]:
    """Prints a table, and returns the titles of the columns that it left out."""
    console = Console()  # leaves colours out by itself when NO_COLOR is set
    columns = list(zip(titles, *rows, strict=True))
    widths = [max(map(cell_len, column)) for column in columns]
    words = [max(map(cell_len, _UNBREAKABLE.findall("\n".join(each)))) for each in columns]
    needed = [max(word, min(width, UNFOLDED)) for width, word in zip(widths, words, strict=True)]
    empty = [index for index, column in enumerate(columns) if index and {*column[1:]} <= {"", "-"}]
    kept = _kept(needed, [*empty, *(titles.index(t) for t in spare if t in titles)], console.width)
    widths, words = [widths[index] for index in kept], [words[index] for index in kept]
    room = console.width - len(GAP) * (len(kept) - 1)
    if sum(words) > room:  # A date and its time can go on two lines.
        words = [max(map(cell_len, " ".join(columns[index]).split())) for index in kept]
    # A folded name can neither be read nor copied. If folding between words is not enough, lines
    # stay whole, and the terminal breaks them.
    fits = sum(words) <= room
    widths = _fitted(widths, words, room) if fits else [min(each, PADDED_MAX) for each in widths]
    for row in [titles, *rows]:
        cells = [Text(row[i], "bold" if row is titles else _STYLES.get(row[i], "")) for i in kept]
        folded = [
            cell.wrap(console, width, no_wrap=not fits, overflow=None if fits else "ignore")
            for cell, width in zip(cells, widths, strict=True)
        ]
        for parts in itertools.zip_longest(*folded, fillvalue=Text()):
            line = Text()
            for part, width, index in zip(parts, widths, kept, strict=True):
                padding = " " * (width - part.cell_len)
                line.append(padding if right[index] else "").append_text(part)
                line.append(("" if right[index] else padding) + GAP)
            line.rstrip()
            console.print(line, soft_wrap=True)
    return [title for index, title in enumerate(titles) if index not in (*kept, *empty)]


def _kept(needed: Sequence[int], spare: Sequence[int], width: int) -> list[int]:
    """The required columns, and as many spare ones as fit, taken from the end of `spare`."""
    kept = [index for index in range(len(needed)) if index not in spare]
    for index in reversed(dict.fromkeys(spare)):
        if sum(needed[each] + len(GAP) for each in kept) + needed[index] <= width:
            kept.append(index)
    return sorted(kept)


def _fitted(widths: Sequence[int], words: Sequence[int], room: int) -> list[int]:
    """Narrows the widest columns until all fit, but none below its longest word."""
    fitted = [max(word, min(width, room)) for width, word in zip(widths, words, strict=True)]
    while sum(fitted) > room:
        foldable = [index for index, width in enumerate(fitted) if width > words[index]]
        fitted[max(foldable, key=fitted.__getitem__)] -= 1
    return fitted
