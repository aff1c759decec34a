"""Links, anchors, paths and test names resolve, and every example and guarantee has a test."""

import os
import re
from itertools import pairwise
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.docs.pages import PAGES, ROOT, TEST_COMMENT, WRITTEN, blocks, commands, tokens
from tests.support import project

SOURCE_ROOTS = (
    ROOT,
    ROOT / "node/tocsin_node",
    ROOT / "client/tocsin",
    ROOT / "client/tocsin/worker",
)


def inline(page, kind):
    return [child for token in tokens(page) for child in token.children or () if child.type == kind]


def links(page):
    """The local links of a page, relative to the repository root."""
    for token in inline(page, "link_open"):
        url = urlsplit(token.attrs["href"])
        if not url.scheme:
            path = os.path.normpath(Path(page).parent / url.path) if url.path else page
            yield path, url.fragment


def resolves(path, anchor):
    if not (ROOT / path).exists():
        return False
    return not anchor or any(
        re.sub(r"[^\w -]", "", title.content.lower()).replace(" ", "-") == anchor
        for opening, title in pairwise(tokens(path))
        if opening.type == "heading_open"
    )


def test_missing_pages_and_anchors_are_detected():
    assert resolves("README.md", "your-first-job")
    assert not resolves("README.md", "no-such-heading")
    assert not resolves("MISSING.md", "")


def test_links_resolve():
    assert [(page, link) for page in PAGES for link in links(page) if not resolves(*link)] == []


def test_the_readme_leads_to_every_page():
    contents = "docs/README.md"
    assert (contents, "") in links("README.md")
    listed = {path for path, _ in links(contents)}
    releases = {path for path, _ in links("CHANGELOG.md") if path.startswith("changelog/")}
    assert set(PAGES) - listed - releases == {"README.md", contents}


@pytest.mark.slow
def test_doc_paths_in_source_and_messages_resolve():
    pattern = re.compile(r"(docs/[a-z0-9_/-]+\.md)(?:#([a-z0-9_-]+))?")
    mentions = [
        (name, *found)
        for name in project.files()
        if not name.startswith("tests/data/")
        for found in pattern.findall((ROOT / name).read_text(errors="replace"))
    ]
    assert mentions
    assert [mention for mention in mentions if not resolves(*mention[1:])] == []


def test_source_paths_in_pages_exist():
    missing = [
        (page, code.content)
        for page in WRITTEN
        for code in inline(page, "code_inline")
        if re.fullmatch(r"\w+/[\w/]+\.(py|proto|sh|js)", code.content)
        and not any((root / code.content).exists() for root in SOURCE_ROOTS)
    ]
    assert missing == []


def test_every_folder_of_tests_is_listed():
    folders = {f"{path.parent.name}/" for path in ROOT.glob("tests/*/*.py")}
    assert folders - {code.content for code in inline("tests/README.md", "code_inline")} == set()


def test_named_tests_exist():
    known = set()
    for path in ROOT.glob("tests/**/test_*.py"):
        known |= {str(path.relative_to(ROOT)), *re.findall(r"def (test_\w+)", path.read_text())}
    for page in PAGES:
        text = re.sub(r"`[^`\n]+`", "", (ROOT / page).read_text())
        assert set(TEST_COMMENT.findall(text)) - known == set(), page
    pacing = re.findall(r"`(test_\w+)`", (ROOT / "docs/internals/pacing.md").read_text())
    assert set(pacing) - known == set()


def test_every_guarantee_names_a_test():
    page = (ROOT / "docs/guarantees.md").read_text()
    text, removed = re.subn(r"(?ms)^## Not guaranteed$.*?(?=^## )", "", page)
    assert removed == 1
    guarantees = re.findall(r"(?m)^(?:\d+\.|-) \*\*.*(?:\n +\S.*)*", text)
    assert len(guarantees) >= 20
    assert [each for each in guarantees if not TEST_COMMENT.search(each)] == []


@pytest.mark.parametrize("page", WRITTEN)
def test_every_code_block_is_executed(page):
    words = {word for command, _ in commands(page) for word in command.split()}
    words |= {word.partition(":")[0] + ".py" for word in words if ":" in word}  # MODULE:WORKER
    for block in blocks(page):
        is_read = block.file and {block.file, f"{Path(block.file).parent}/"} & words
        assert block.language in ("sh", "text") or block.has_own_test or is_read, (
            f"no test runs this block; see CONTRIBUTING.md:\n{block.text}"
        )
