"""Collects the manual into a Zensical project, for `make docs-site`.

The pages keep their paths, so their links work both in the repository and on the site. The table
in docs/README.md is the navigation. A source file or folder that a page links to gets a page that
shows it.
"""

import argparse
import json
import os
import re
import shutil
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
CONTENTS = Path("docs/README.md")
EARLIER_RELEASES = "changelog/*.md"  # The changelog links to them, so the navigation does not.
PAGE_PATTERNS = ("*.md", "docs/**/*.md", "bench/*.md", "examples/*.md", "tests/*.md")

_LINK = re.compile(r"\]\(([^)#:\s]+)(#[^)]*)?\)")
_CODE_OR_LINK = re.compile(rf"^ *```.*?^ *```|`[^`\n]*`|{_LINK.pattern}", re.MULTILINE | re.DOTALL)
_NUMBERED_ITEM = re.compile(r"^\d\. .*(?:\n+   .*)*", re.MULTILINE)
_TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)


def stage(root: Path, project: Path) -> None:
    shutil.rmtree(project, ignore_errors=True)
    folder = project / "pages"
    pages = {path.relative_to(root) for pattern in PAGE_PATTERNS for path in root.glob(pattern)}
    releases = {path.relative_to(root) for path in root.glob(EARLIER_RELEASES)}
    for page in pages | releases:
        write(folder / page, for_python_markdown(with_linked_files(root, page, folder)))
    shutil.copy(HERE / "site.css", folder)
    settings = (HERE / "zensical.toml").read_text()
    write(project / "zensical.toml", f"{settings}nav = {navigation(root, pages)}\n")


def with_linked_files(root: Path, page: Path, folder: Path) -> str:
    """Adds the images and sources that a page links to, and returns the page's new text."""

    def linked(match: re.Match[str]) -> str:
        if not match[1] or match[1].endswith(".md"):
            return match[0]  # code, or a link that Zensical checks
        target = Path(os.path.normpath(page.parent / match[1]))
        if target.parts[:1] == ("..",) or not (root / target).exists():
            sys.exit(f"{page}: broken link to {match[1]}")
        if target.suffix in (".png", ".svg"):
            (folder / target).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(root / target, folder / target)
            return match[0]
        write(folder / f"{target}.md", source_page(root, target))
        return f"]({match[1].rstrip('/')}.md{match[2] or ''})"

    return _CODE_OR_LINK.sub(linked, (root / page).read_text())


def for_python_markdown(text: str) -> str:
    """Rewrites the two forms that Zensical's parser reads differently from a Git host's."""
    # The content of a numbered item needs four spaces, not three.
    text = _NUMBERED_ITEM.sub(lambda item: item[0].replace("\n   ", "\n    "), text)
    # In a table, a pipe inside code needs no backslash, and would show it.
    return _TABLE_ROW.sub(
        lambda row: re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0]), text
    )


def source_page(root: Path, target: Path) -> str:
    parts = ["---\nsearch: {exclude: true}\n---", f"# {target}"]
    source = root / target
    for file in sorted(source.iterdir()) if source.is_dir() else [source]:
        if file.is_file():
            if file != source:
                parts.append(f"## {file.name}")
            parts.append(f"````{file.suffix[1:] or 'text'}\n{file.read_text()}````")
    return "\n\n".join(parts) + "\n"


def navigation(root: Path, pages: set[Path]) -> str:
    """The table of contents as a TOML array, with a section for each row."""
    table = (root / CONTENTS).read_text()
    entries = ['{"Overview" = "README.md"}', f'{{"Contents" = "{CONTENTS}"}}']
    listed = {Path("README.md"), CONTENTS}
    for title, cell in re.findall(r"(?m)^\| (.+?) \| (.*\]\(.*) \|$", table):
        links = [link for link, anchor in _LINK.findall(cell) if not anchor]
        paths = [os.path.normpath(CONTENTS.parent / link) for link in links]
        entries.append(f"{{{json.dumps(title)} = {json.dumps(paths)}}}")
        listed.update(map(Path, paths))
    if missing := sorted(map(str, pages - listed)):
        sys.exit(f"add to the table in {CONTENTS}: {', '.join(missing)}")
    return f"[{', '.join(entries)}]"


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("root", type=Path, help="the repository")
    root = parser.parse_args().root
    stage(root, root / "build/docs")


if __name__ == "__main__":
    main()
