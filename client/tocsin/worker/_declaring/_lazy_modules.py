"""Loads the modules that an application has imported lazily.

Importing a module is what declares its jobs and handlers. A lazy import defers that, so a sync
would remove those jobs, and a worker would not serve them. Libraries stay lazy: they declare
nothing, and one that only annotations need may not be installed.
"""

import importlib
import importlib.util
import sys
from collections.abc import Collection
from pathlib import Path

_LIBRARY_FOLDERS = {"site-packages", "dist-packages"}


class LazyModules:
    """Tries each module once, because a second import would declare its jobs again."""

    def __init__(self) -> None:
        self.failures: list[str] = []
        self._seen: set[str] = set()

    def load(self, declaring_modules: Collection[str]) -> None:
        """`declaring_modules` have declared a job. The collection may grow while others load."""
        while names := sorted(set(sys.lazy_modules) - sys.modules.keys() - self._seen):
            self._seen.update(names)
            for name in names:
                if _is_own(name, declaring_modules) and self._may_be_module(name):
                    self._import(name)

    def _may_be_module(self, name: str) -> bool:
        """`lazy from billing import refund` is listed as `billing`, and as `billing.refund`."""
        parent, _, attribute = name.rpartition(".")
        if parent in sys.modules:
            return attribute not in vars(sys.modules[parent])
        return parent not in self._seen  # If it was seen, its import has failed.

    def _import(self, name: str) -> None:
        try:
            importlib.import_module(name)
        except (Exception, SystemExit) as error:
            if isinstance(error, ModuleNotFoundError) and error.name == name:
                return  # It is no module, but perhaps a name that only type checkers see.
            self.failures.append(f"importing {name} failed: {type(error).__name__}: {error}")


def _is_own(name: str, declaring_modules: Collection[str]) -> bool:
    """Whether a module is in a package that declares jobs, or in one that is not installed."""
    package = name.partition(".")[0]
    if any(package == each.partition(".")[0] for each in declaring_modules):
        return True
    if package in sys.stdlib_module_names or package in ("tocsin", "tocsin_node", "__main__"):
        return False
    spec = importlib.util.find_spec(package)
    if spec is None:
        return False
    places = spec.submodule_search_locations or [spec.origin or ""]
    return any(_LIBRARY_FOLDERS.isdisjoint(Path(place).parts) for place in places)
