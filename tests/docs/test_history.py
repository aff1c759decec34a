"""The manual describes today's product. What a release changed belongs in the changelog."""

import re
from importlib.metadata import version

import pytest

from tests.docs.pages import PAGES, ROOT

CURRENT = version("tocsin")
MANUAL = [page for page in PAGES if page == "README.md" or page.startswith("docs/")]
RELEASES = [CURRENT, *(page.stem for page in ROOT.glob("changelog/*.md"))]
RELEASE = re.compile(rf"(?<![\d.])(?:{'|'.join(map(re.escape, RELEASES))})(?!\.?\d)")
SCHEMA = re.compile(r"\b[Ss]chema \d+")
# These describe formats or procedures that span releases, or say which release was measured.
NAME_RELEASES = {
    "docs/internals/storage.md",
    "docs/operations/upgrade.md",
    "docs/reference/performance.md",
    "docs/reference/worker-protocol.md",
}


def releases(text):
    """The releases that a page names. Sample output may show the current one."""
    text = re.sub(r"\]\([./]*changelog/[^)]*\)", "]", text)  # A link's target is not shown.
    current = re.compile(rf"\b{re.escape(CURRENT)}\b")
    text = re.sub(r"(?s)```text\n.*?```", lambda output: current.sub("", output[0]), text)
    return RELEASE.findall(text)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("It was added in 0.9.0.", ["0.9.0"]),
        (f"Since {CURRENT}, it is", [CURRENT]),
        ("PySyncObj 0.3.17 listens on 10.0.1.0 or 10.1.0.0.", []),
        (f"```text\nn1  {CURRENT}\nn2  0.8.0\n```", ["0.8.0"]),
    ],
)
def test_releases_are_found(text, expected):
    assert releases(text) == expected


def test_only_the_pages_that_span_releases_name_one():
    found = {page: releases((ROOT / page).read_text()) for page in set(MANUAL) - NAME_RELEASES}
    assert {page: named for page, named in found.items() if named} == {}


def test_only_those_pages_and_the_internals_name_a_schema():
    pages = [page for page in set(MANUAL) - NAME_RELEASES if not page.startswith("docs/internals/")]
    assert [page for page in pages if SCHEMA.search((ROOT / page).read_text())] == []
