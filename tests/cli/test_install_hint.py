"""Tocsin is installed from a checkout, into the environment that runs it."""

import re
import sys

from tests.docs.pages import PAGES, ROOT
from tocsin._extras import install_hint


def test_the_hint_names_the_checkout_and_this_environment(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/my tools/python")
    assert install_hint("node").endswith(
        "checkout, run '/my tools/python' -m pip install '.[node]'"
    )
    monkeypatch.setitem(sys.modules, "pip", None)
    assert install_hint("node").endswith("uv pip install --python '/my tools/python' '.[node]'")


def test_nothing_advises_installing_a_published_package():
    paths = [*map(ROOT.joinpath, PAGES), *ROOT.glob("client/**/*.py"), *ROOT.glob("node/**/*.py")]
    advice = re.compile(r"""[Ii]nstall\s+['"`]?tocsin\[""")
    assert [path.name for path in paths if advice.search(path.read_text())] == []
