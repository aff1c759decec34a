"""Finds the Markdown pages and their code blocks. CONTRIBUTING.md describes the conventions."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from itertools import pairwise
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).resolve().parents[2]
PATTERNS = "*.md", "docs/**/*.md", "bench/*.md", "changelog/*.md", "examples/*.md", "tests/*.md"
PAGES = sorted(str(path.relative_to(ROOT)) for pattern in PATTERNS for path in ROOT.glob(pattern))
GENERATED = [f"docs/reference/{name}.md" for name in ("cli", "configuration", "python")]
WRITTEN = [page for page in PAGES if page not in GENERATED]
TEST_COMMENT = re.compile(r"<!-- test: (\S+) -->")


@dataclass(frozen=True)
class Block:
    language: str
    text: str
    has_own_test: bool

    @property
    def file(self) -> str:
        """The file name in the first line, as in `# holidays.yaml`, or an empty string."""
        named = re.match(r"# (\S+\.\w+)\n", self.text)
        return named[1] if named else ""


@cache
def tokens(page: str) -> list[Token]:
    return MarkdownIt().enable("table").parse((ROOT / page).read_text())


def blocks(page: str) -> list[Block]:
    return [
        Block(token.info, token.content, bool(TEST_COMMENT.match(before.content.strip())))
        for before, token in pairwise(tokens(page))
        if token.type in ("fence", "code_block")
    ]


def block(page: str, part: str) -> str:
    """The only block that contains `part`, on a page in the docs folder."""
    (found,) = [each.text for each in blocks(f"docs/{page}") if part in each.text]
    return found


def is_excerpt(shown, printed):
    """Whether a block equals the output. A line of `...` stands for one or more lines."""
    parts = re.split(r"(?m)^ *\.\.\.\n", shown)
    return re.fullmatch(r"(?:.*\n)+".join(map(re.escape, parts)), printed) is not None


def commands(page: str) -> Iterator[tuple[str, int]]:
    """The shell commands to run for a page, each with its expected exit code."""
    script = "".join(b.text for b in blocks(page) if b.language == "sh" and not b.has_own_test)
    command = ""
    for line in script.replace("\\\n", "").splitlines():
        command += line
        try:
            words = shlex.split(command, comments=True)
        except ValueError:  # The quoted string continues on the next line.
            command += "\n"
            continue
        if words:
            code = re.search(r" # exits (\d+)", command)
            yield re.sub(r" +# [^'\"]*$", "", command), int(code[1]) if code else 0
        command = ""
    assert not command, f"{page}: unclosed quote in {command}"
