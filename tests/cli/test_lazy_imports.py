"""The public names of `tocsin` load on first use."""

import ast
import importlib
import inspect
import subprocess
import sys

import tocsin


def test_each_public_name_is_the_one_that_type_checkers_see():
    typed = {
        alias.name: getattr(importlib.import_module(node.module), alias.name)
        for node in ast.walk(ast.parse(inspect.getsource(tocsin)))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("tocsin.")
        for alias in node.names
    }
    assert {name: getattr(tocsin, name) for name in tocsin.__all__} == typed
    assert not hasattr(tocsin, "missing")


def test_submodules_and_dir_work_after_a_plain_import():
    code = "import tocsin; print('Client' in dir(tocsin), tocsin.worker.Worker is tocsin.Worker)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "True True\n"
