"""Builds the readable parts of job names."""

from __future__ import annotations

import re

# A job name has 63 characters: prefix, slug, 8 of a hash, two dashes, and room for "-999".
PREFIX_CHARS_MAX = 22
SLUG_CHARS_MAX = 26
HASH_CHARS = 8

ALMOST_ASSIGNMENT = re.compile(r"""["']?([A-Za-z_][A-Za-z0-9_]*)["']?[ \t]*=""")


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
