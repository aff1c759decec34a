"""The tour of the core and the map of features name only code that exists."""

import ast
import re

import pytest

from tests.docs.pages import ROOT

NODE = ROOT / "node/tocsin_node"
WORKER = ROOT / "client/tocsin/worker"
PAGE = (ROOT / "docs/internals/tour.md").read_text()
TOUR, WORKER_TOUR = PAGE.split("## One attempt in the worker\n")


def code_of(paths, root):
    """The modules' code without comments or docstrings, and a line for each `Class.method`."""
    for path in paths:
        tree = ast.parse((root / path).read_text())
        for node in ast.walk(tree):
            if isinstance(node, ast.Constant) and isinstance(node.value, str):
                node.value = ""
            elif isinstance(node, ast.ClassDef):
                yield from (f"{node.name}.{getattr(each, 'name', '')}" for each in node.body)
        yield ast.unparse(tree)


def missing(names, text, root=NODE):
    """The names that are in none of the modules that `text` mentions."""
    code = "\n".join(code_of(set(re.findall(r"`([\w/]+\.py)`", text)), root))
    return [
        name
        for name in names
        if not ((root / name).exists() or re.search(rf"(?<!\w){re.escape(name)}(?!\w)", code))
    ]


def steps_of(text):
    return re.split(r"\n\n|\n(?=\d+\. |\|)", text)


def test_each_name_is_in_a_module_that_its_step_mentions():
    before, diagram, after = TOUR.replace("`node/tocsin_node/`", "").split("```")
    for step in steps_of(before + after):
        assert missing(re.findall(r"`([^`]+)`", step), step) == []
    names = re.findall(r"\w+[._]\w+|\b[A-Z]\w+(?=[(,])|\b[A-Z]{4,}\b", diagram)
    assert len(names) > 15
    assert missing(names, TOUR) == []
    assert len(TOUR.splitlines()) <= 100


def test_each_name_of_the_worker_is_in_a_module_that_its_step_mentions():
    for step in steps_of(WORKER_TOUR.replace("`client/tocsin/worker/`", "")):
        assert missing(re.findall(r"`([^`]+)`", step), step, WORKER) == []
    assert len(WORKER_TOUR.splitlines()) <= 30


@pytest.mark.parametrize("name", ["Ticker._fire", "Leases._plan", "fire_all", "leader/tick.py"])
def test_a_wrong_name_is_found(name):
    assert missing([name, "Ticker._plan"], "`leader/ticker.py`") == [name]


def test_the_map_of_features_names_existing_files_and_every_folder_of_rules():
    table = (ROOT / "CONTRIBUTING.md").read_text().partition("### Features")[2].split("\n\n")[2]
    rules = NODE / "core/rules"
    folders = [rules, NODE / "core/store", NODE / "leader", NODE / "service"]
    folders += [ROOT / "client/tocsin/cli", ROOT / "tests"]
    named = set()
    for row in table.splitlines()[2:]:
        for folder, cell in zip(folders, row.split("|")[2:-1], strict=True):
            named.update(folder / name for name in re.findall(r"`([^`]+)`", cell))
    assert [path for path in named if not (path.is_dir() or path.with_suffix(".py").exists())] == []
    assert {path.parent for path in rules.glob("*/__init__.py")} <= named
