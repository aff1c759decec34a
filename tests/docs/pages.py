"""What the pages say can be typed, in their order: blocks of code, and commands in the text."""

from __future__ import annotations

import re
import shlex
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGES = ["README.md", "examples/README.md"]
PAGES += [f"docs/{page.name}" for page in sorted((ROOT / "docs").glob("*.md"))]

_PIECE = re.compile(
    r"^## (?P<title>[^\n]*)$"
    r"|^ *```(?P<language>\w*)\n(?P<block>.*?)^ *```$"
    r"|^\n(?P<drawing>(?: {4}[^\n]*\n|\n)+)"
    r"|`(?P<command>tocsin [^`]+)`",
    re.MULTILINE | re.DOTALL,
)


@dataclass(frozen=True)
class Piece:
    """A block of code, or a command between backticks, which has no language."""

    section: str  # the heading that it stands under
    language: str
    text: str

    @property
    def file(self) -> str:
        """The name that the first line of a block gives it, as in `# holidays.yaml`."""
        named = re.match(r"# (\S+\.\w+)\n", self.text)
        return named[1] if named else ""


def pieces(page: str) -> Iterator[Piece]:
    """All of a page. Code says its language; a block that is only indented is a drawing."""
    section = ""
    for found in _PIECE.finditer((ROOT / page).read_text()):
        if found["title"]:
            section = found["title"]
        elif found["block"]:
            yield Piece(section, found["language"] or "none", textwrap.dedent(found["block"]))
        elif found["command"]:
            yield Piece(section, "", " ".join(found["command"].split()))
        elif found["drawing"].strip():
            yield Piece(section, "drawing", textwrap.dedent(found["drawing"]))


def commands(block: str) -> Iterator[str]:
    """The commands of a shell block, without the comments behind them."""
    begun = ""
    for line in block.splitlines():
        begun += line
        if begun.endswith("\\"):
            begun = begun[:-1]
            continue
        try:
            words = shlex.split(begun, comments=True)
        except ValueError:  # a quote that goes on
            begun += "\n"
            continue
        if words:
            yield re.sub(r" +# [^'\"]*$", "", begun)
        begun = ""
    assert not begun, begun
