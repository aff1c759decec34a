"""The table of patches lists every module that has one, and names only files that exist."""

import re

from tests.docs.pages import ROOT

PACKAGES = ROOT / "client/tocsin", ROOT / "node/tocsin_node"
PATCH = re.compile(
    r"import ctypes|ignore\[method-assign|gc\.(disable|freeze|set_threshold)|setswitchinterval"
    r"|_SyncObj__|\b(sys|threading|subprocess|asyncio|httpcore)(\.|, \")_[a-z]"
)


def column(number):
    rows = re.findall(r"(?m)^\| `.*", (ROOT / "docs/internals/patches.md").read_text())
    return {name for row in rows for name in re.findall(r"`(.+?)`", row.split("|")[number])}


def test_the_table_matches_the_source():
    modules = [(str(p.relative_to(top)), p) for top in PACKAGES for p in top.rglob("*.py")]
    patching = {name for name, path in modules if PATCH.search(path.read_text())}
    assert "worker/_attempts/_abandoned.py" in patching
    assert patching - column(1) == set()
    assert column(1) - dict(modules).keys() == set()
    assert [name for name in column(5) if not (ROOT / name).exists()] == []
