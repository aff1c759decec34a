"""Loads the modules that a program has imported lazily.

Importing a module is what declares its jobs and handlers. A lazy import defers that, so a sync
would remove those jobs, and a worker would not serve them. An installed application looks like any
library until its modules have run, so only the standard library and Tocsin itself stay lazy.
"""

import importlib
import sys
from collections.abc import Collection
from pathlib import Path
from types import LazyImportType

_STAY_LAZY = sys.stdlib_module_names | {"tocsin", "tocsin_node"}
_LIBRARY_FOLDERS = {"site-packages", "dist-packages"}


class LazyModules:
    """Tries each module once, because a second import would declare its jobs again."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._errors: dict[str, str] = {}  # by module

    def load(self) -> None:
        while names := sorted(set(sys.lazy_modules) - sys.modules.keys() - self._seen):
            self._seen.update(names)
            for name in names:
                if _package_of(name) not in _STAY_LAZY and self._may_be_module(name):
                    self._import(name)

    def failures(self, declaring_modules: Collection[str]) -> list[str]:
        """Describes the failed imports that may have hidden jobs.

        A library's own lazy module is left out, because it may need a package that is optional.
        """
        declaring = set(map(_package_of, declaring_modules))
        return [
            f"importing {name} failed: {error}"
            for name, error in self._errors.items()
            if _package_of(name) in declaring or not _is_loaded_library(_package_of(name))
        ]

    def _may_be_module(self, name: str) -> bool:
        """`lazy from billing import refund` is listed as `billing`, and as `billing.refund`."""
        parent, _, attribute = name.rpartition(".")
        if parent in sys.modules:
            return not _defines(sys.modules[parent], attribute)
        return parent not in self._seen  # If it was seen, its import has failed.

    def _import(self, name: str) -> None:
        try:
            importlib.import_module(name)
        except (Exception, SystemExit) as error:
            if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
                return  # It does not exist, which is usual for a name that only annotations need.
            self._errors[name] = f"{type(error).__name__}: {error}"


def _defines(module: object, name: str) -> bool:
    """A package that has only imported its submodule lazily does not define it yet."""
    value = getattr(module, "__dict__", {}).get(name)
    return value is not None and type(value) is not LazyImportType


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _is_loaded_library(package: str) -> bool:
    folders = getattr(sys.modules.get(package), "__path__", ())
    return any(_LIBRARY_FOLDERS.intersection(Path(folder).parts) for folder in folders)
