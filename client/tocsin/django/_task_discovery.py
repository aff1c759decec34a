"""Finds the functions that have Django's `@task`, which can be in any module of any app.

A task exists only once its module is imported. Importing every module would run scripts, and would
fail on the optional parts of reusable apps. So the source is read first, and a module is imported
only if it uses the decorator: under any name, or through a wrapper that another such module has.
The URLs are loaded too, which finds what the views import from outside the installed apps.
"""

import ast
import contextlib
import functools
import importlib
import importlib.util
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path

from django.conf import settings
from django.tasks import Task
from django.urls import get_resolver

from tocsin.django import _unloaded
from tocsin.django._task_types import AnyTask
from tocsin.worker._declaring._copies import _globals

_DECORATORS = frozenset({"django.tasks.task", "django.tasks.base.task"})


def import_modules(skipped: Collection[str]) -> None:
    """Imports the modules that define tasks, except those in the skipped packages."""
    if getattr(settings, "ROOT_URLCONF", None):
        _ = get_resolver().url_patterns
    prefixes = tuple(f"{name}." for name in skipped)
    sources = [
        _Source(name, path)
        for name, path in dict(_unloaded.project_modules()).items()
        if not f"{name}.".startswith(prefixes)
    ]
    decorators = set(_DECORATORS)
    while wrappers := {name for each in sources for name in each.load(decorators)} - decorators:
        decorators |= wrappers


def loaded_tasks() -> Iterator[AnyTask]:
    """The tasks among the globals of all modules, whichever backend they name."""
    for module in list(sys.modules):
        for value in list(_globals(module).values()):
            if issubclass(type(value), Task):  # `isinstance` would evaluate a lazy object.
                yield value


class _Source:
    """One module, which is parsed only if it mentions a decorator."""

    def __init__(self, name: str, path: Path) -> None:
        self._name = name
        self._package = name if path.stem == "__init__" else name.rpartition(".")[0]
        self._path = path
        self._text = b""
        with contextlib.suppress(OSError):  # Python could not import it either.
            self._text = path.read_bytes()

    def load(self, decorators: Collection[str]) -> set[str]:
        """Imports the module if it uses a decorator. Returns the full names that it gives them."""
        words = {name.rpartition(".")[2].encode() for name in decorators}
        if not any(word in self._text for word in words):
            return set()
        origins = self._origins(decorators)
        found = {name for name, each in origins.items() if not each.isdisjoint(decorators)}
        users = [each for each in self._tree.body if _uses(each, origins, decorators)]
        if users:
            defined = vars(importlib.import_module(self._name))
            names = (name for each in users for name in _defined_by(each) if name in defined)
            found.update(name for name in names if not isinstance(defined[name], Task))
        return {f"{self._name}.{name}" for name in found}

    @functools.cached_property
    def _tree(self) -> ast.Module:
        try:
            return ast.parse(self._text, self._path)
        except SyntaxError:
            if b"django.tasks" in self._text or self._path.stem == "tasks":
                raise  # A sync would remove the jobs of its tasks.
            return ast.Module()  # It may be a template.

    def _origins(self, decorators: Collection[str]) -> dict[str, set[str]]:
        """The full names that each imported name may stand for."""
        origins = defaultdict(set)
        for node in ast.walk(self._tree):
            if isinstance(node, ast.Import):
                for alias in node.names:
                    root = alias.name.partition(".")[0]
                    origins[alias.asname or root].add(alias.name if alias.asname else root)
            elif isinstance(node, ast.ImportFrom):
                module = self._absolute(node)
                for alias in node.names:
                    origins[alias.asname or alias.name].add(f"{module}.{alias.name}")
        for star in origins.pop("*", ()):
            for decorator in decorators:
                module, _, name = decorator.rpartition(".")
                if star == f"{module}.*":
                    origins[name].add(decorator)
        return dict(origins)

    def _absolute(self, node: ast.ImportFrom) -> str:
        try:
            return importlib.util.resolve_name(
                "." * node.level + (node.module or ""), self._package
            )
        except ImportError:
            return ""  # It reaches above the top package.


def _uses(statement: ast.stmt, origins: dict[str, set[str]], decorators: Collection[str]) -> bool:
    return any(
        name in decorators for node in ast.walk(statement) for name in _full_names(node, origins)
    )


def _full_names(node: ast.AST, origins: dict[str, set[str]]) -> set[str]:
    if isinstance(node, ast.Attribute):
        return {f"{owner}.{node.attr}" for owner in _full_names(node.value, origins)}
    return origins.get(node.id, set()) if isinstance(node, ast.Name) else set()


def _defined_by(statement: ast.stmt) -> Iterator[str]:
    for node in ast.walk(statement):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
