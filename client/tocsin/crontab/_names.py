"""Builds the readable parts of job names."""

import re
from collections import defaultdict
from collections.abc import Mapping

# A job name has 63 characters: prefix, slug, 8 of a hash, two dashes, and room for "-999".
PREFIX_CHARS_MAX = 22
SLUG_CHARS_MAX = 26
HASH_CHARS = 8

ALMOST_ASSIGNMENT = re.compile(r"""["']?([A-Za-z_][A-Za-z0-9_]*)["']?[ \t]*=""")
_PREFIX = re.compile(r"[a-z0-9][a-z0-9._-]*")
_NAME = re.compile(rf"(?P<stem>.*)-(?P<digest>[0-9a-f]{{{HASH_CHARS}}}(?:-[0-9]{{1,5}})?)")


def is_prefix(text: str) -> bool:
    return len(text) <= PREFIX_CHARS_MAX and _PREFIX.fullmatch(text) is not None


def digest_of(name: str) -> str:
    """The end of a job name, which identifies its line: the hash, and a number for equal lines."""
    found = _NAME.fullmatch(name)
    return found["digest"] if found else ""


def distinct_names(commands: Mapping[str, str]) -> dict[str, str]:
    """Better names for jobs whose commands differ, but whose names differ only in the hash.

    `commands` and the result are keyed by job name. A better name has the program, then the words
    that the commands do not all share.
    """
    groups: dict[str, dict[str, list[str]]] = defaultdict(dict)
    for name, command in commands.items():
        words = slugify(command, len(command)).split("-")
        groups[name.removesuffix(digest_of(name))][name] = words
    renamed = {}
    for stem, group in groups.items():
        shared = set.intersection(*map(set, group.values()))
        for name, words in group.items():
            slug = command_slug(commands[name])
            if stem.endswith(f"-{slug}-") and (own := [w for w in words if w not in shared]):
                better = slugify(" ".join([slug.partition("-")[0], *own]), SLUG_CHARS_MAX)
                renamed[name] = f"{stem.removesuffix(f'{slug}-')}{better}-{digest_of(name)}"
    return renamed


def command_slug(command: str) -> str:
    words = command.split()
    while len(words) > 1 and ALMOST_ASSIGNMENT.match(words[0]):
        words.pop(0)
    words[0] = words[0].rstrip("/").rpartition("/")[2]
    return slugify(" ".join(words), SLUG_CHARS_MAX)


def slugify(text: str, chars_max: int) -> str:
    """Lower case letters, digits, dots and dashes of text, cut between words where possible."""
    slug = re.sub(r"[^a-z0-9.]+", "-", text.lower()).strip("-.")
    if len(slug) > chars_max:
        whole_words = slug[: chars_max + 1].rpartition("-")[0]
        slug = (whole_words or slug[:chars_max]).strip("-.")
    return slug or "line"
