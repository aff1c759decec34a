"""The steps of `make docs-site` build a small manual, and fail on each kind of broken link."""

import re
import subprocess
import sys

import pytest

from tests.docs.pages import ROOT

CONTENTS = """# Contents

| Topic | Pages |
| --- | --- |
| Guides | [One](../one.md), [two](../two.md) |
"""


def build(root, text, extra_page=None):
    (root / "README.md").write_text("# Manual\n\n[Contents](docs/README.md)\n")
    (root / "docs").mkdir()
    (root / "docs/README.md").write_text(CONTENTS)
    (root / "cluster.yaml").write_text("cluster_id: example\n")
    (root / "one.md").write_text(f"# One\n\n{text}\n")
    (root / "two.md").write_text("# Two\n\n## A heading\n\nXylophone\n")
    if extra_page:
        (root / extra_page).write_text("# Extra\n")
    zensical = ROOT / ".tools/zensical/bin/zensical"
    for command in (
        [sys.executable, ROOT / "scripts/site/stage.py", root],
        [zensical, "build", "--strict", "--config-file", root / "build/docs/zensical.toml"],
    ):
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        if done.returncode:
            return re.sub(r"\x1b\[[\d;]*m", "", done.stdout + done.stderr)  # without colours
    return None


def test_a_site_has_navigation_search_and_linked_sources(tmp_path):
    text = "[a](two.md#a-heading), [b](cluster.yaml), `[c](not-a-link)`"
    assert build(tmp_path, text) is None
    site = tmp_path / "build/docs/site"
    page = (site / "one.html").read_text()
    assert "Guides" in page
    assert 'cluster.yaml.html"' in page
    assert "cluster_id" in (site / "cluster.yaml.html").read_text()
    assert "Xylophone" in (site / "search.json").read_text()


def test_lists_and_tables_render_as_on_a_git_host(tmp_path):
    text = "1. a\n\n   ```sh\n   b\n   ```\n\n2. c\n\n| d |\n| --- |\n| `e\\|f` |"
    assert build(tmp_path, text) is None
    page = (tmp_path / "build/docs/site/one.html").read_text().partition("<article")[2]
    assert page.count("<ol") == 1
    assert "<code>e|f</code>" in page


@pytest.mark.parametrize("link", ["three.md", "two.md#absent", "#absent", "absent.yaml"])
def test_a_broken_link_fails_the_build(tmp_path, link):
    assert link.rpartition("#")[2] in build(tmp_path, f"[a]({link})")


def test_a_page_outside_the_navigation_fails_the_build(tmp_path):
    assert "extra.md" in build(tmp_path, "", "extra.md")
