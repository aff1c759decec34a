"""Builds and reads the names of imported jobs.

A name reaches viewers, alerts and metrics, which never get a job's command. So it has the file, the
program, and a hash of the schedule, and nothing that depends on an argument. Even a hash of the
arguments would let a reader test guesses of a password. Lines that differ only in their arguments
are numbered, and `_stored` finds their jobs by the command.

Releases before 0.11.0 stored names with the first words of the command, and a longer hash of the
whole line. Those jobs keep their names.
"""

import hashlib
import re
from typing import NamedTuple

# A job name has 63 characters: prefix, slug, hash, two dashes, and room for "-99999".
PREFIX_CHARS_MAX = 22
SLUG_CHARS_MAX = 26
HASH_CHARS = 6
LINE_HASH_CHARS = 8

ALMOST_ASSIGNMENT = re.compile(r"""["']?([A-Za-z_][A-Za-z0-9_]*)["']?[ \t]*=""")
_PREFIX = re.compile(r"[a-z0-9][a-z0-9._-]*")
_NAME = re.compile(
    rf"(.*)-([0-9a-f]{{{HASH_CHARS}}}|[0-9a-f]{{{LINE_HASH_CHARS}}})(?:-([0-9]{{1,5}}))?"
)

# A word of the shell. It leaves out nested expansions, whose end only a full parser can find.
_EXPANSION = r"""\$\{\w+\}|\$\([^()'"`\\]*\)|`[^'"`\\]*`|\$(?![({'])"""
_WORD = rf"""(?:[^\s'"`\\;&|<>()$]|\\.|'[^']*'|"(?:[^"`\\$]|\\.|{_EXPANSION})*+"|{_EXPANSION})++"""
_ASSIGNMENT = rf"[A-Za-z_]\w*=(?:{_WORD})?+"
# A step such as `cd /srv &&` would give most lines of a file the same name.
_PREPARATION = rf"(?:cd|test|\[|sleep|source|\.|export|umask)(?:\s+{_WORD})*+"
_PROGRAM = re.compile(
    rf"(?:[\s({{]|(?:{_PREPARATION}|{_ASSIGNMENT})\s*(?:&&|\|\||;)|{_ASSIGNMENT}\s)*+"
    rf"(?P<word>{_WORD})(?![^\s;&|<>)])"
)
_PATH = re.compile(r"[\w./~${}+-]+")


class Name(NamedTuple):
    """The parts of a job's name. The digest is empty if no import can have made the name."""

    words: str
    digest: str
    number: int = 1

    @classmethod
    def of(cls, name: str) -> Name:
        """Reads a name with or without its namespace."""
        bare = name.rpartition("/")[2]
        found = _NAME.fullmatch(bare)
        return cls(found[1], found[2], int(found[3] or 1)) if found else cls(bare, "")

    @property
    def hashes_line(self) -> bool:
        """Whether the name is from before 0.11.0."""
        return len(self.digest) == LINE_HASH_CHARS

    def __str__(self) -> str:
        stem = f"{self.words}-{self.digest}"
        return stem if self.number == 1 else f"{stem}-{self.number}"


def is_prefix(text: str) -> bool:
    return len(text) <= PREFIX_CHARS_MAX and _PREFIX.fullmatch(text) is not None


def prefix_in(name: str, label: str) -> str:
    """The prefix of a job's name, given its file's label. Empty if the label was changed since."""
    prefixes = label, slugify(label, PREFIX_CHARS_MAX)
    return next((each for each in prefixes if Name.of(name).words.startswith(f"{each}-")), "")


def digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()


def program_slug(command: str) -> str:
    """The file name of a command's program, or `line` if that cannot be told from an argument."""
    found = _PROGRAM.match(command)
    path = re.sub("[\"']", "", found["word"]) if found else ""
    file = path.rstrip("/").rpartition("/")[2] if _PATH.fullmatch(path) else ""
    return slugify(file, SLUG_CHARS_MAX)


def slugify(text: str, chars_max: int) -> str:
    """Lower case letters, digits, dots and dashes of text, cut between words where possible."""
    slug = re.sub(r"[^a-z0-9.]+", "-", text.lower()).strip("-.")
    if len(slug) > chars_max:
        whole_words = slug[: chars_max + 1].rpartition("-")[0]
        slug = (whole_words or slug[:chars_max]).strip("-.")
    return slug or "line"
