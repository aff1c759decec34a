"""Finds jobs in modules not yet imported. An import would declare them, so it reads source."""

import ast
import os
import sys
from collections.abc import Iterator
from pathlib import Path

from django.apps import apps
from django.conf import settings

_SKIPPED = {"conftest", "locale", "migrations", "node_modules", "static", "templates", "tests"}


def warnings() -> Iterator[str]:
    modules = dict(project_modules()) if apps.ready else {}
    for module in sorted(modules.keys() - sys.modules.keys()):
        if found := ", ".join(_declarations(modules[module])):
            yield (
                f"{module} declares {found}, but is not imported, so its jobs are neither stored "
                "nor run; import it in the jobs module of an installed app"
            )


def project_modules() -> Iterator[tuple[str, Path]]:
    """The modules of the installed apps and of the package that has the settings, except tests."""
    # The path of an app that is a single module is the folder around it.
    packages = (each for each in apps.get_app_configs() if hasattr(each.module, "__path__"))
    roots = [(each.name, each.path) for each in packages]
    project = (settings.SETTINGS_MODULE or "").partition(".")[0]
    roots += [(project, path) for path in getattr(sys.modules.get(project), "__path__", ())]
    for package, root in roots:
        for folder, folders, files in os.walk(root):
            folders[:] = filter(_is_searched, folders)
            for path in (Path(folder, each) for each in files if each.endswith(".py")):
                if _is_searched(path.stem):
                    parts = path.relative_to(root).with_suffix("").parts
                    yield ".".join((package, *parts)).removesuffix(".__init__"), path


def _is_searched(name: str) -> bool:
    return name.isidentifier() and name not in _SKIPPED and not name.startswith("test_")


def _declarations(path: Path) -> Iterator[str]:
    try:
        source = path.read_bytes()
        nodes = list(ast.walk(ast.parse(source))) if b".job" in source else []
    except OSError, RecursionError, SyntaxError, ValueError:
        return
    imports = (each for each in nodes if isinstance(each, ast.alias) and each.name == "worker")
    workers = {each.asname or each.name for each in imports}
    functions = (each for each in nodes if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    names = {above.lineno: each.name for each in functions for above in each.decorator_list}
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr == "job":
            owner = ast.unparse(node.value)
            if owner in workers or owner.endswith(("django.worker", "jobs.worker")):
                yield f"{names.get(node.lineno, 'a job')} (line {node.lineno})"
