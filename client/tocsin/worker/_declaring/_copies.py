"""Finds the second copy of a worker whose module was imported twice.

`python jobs.py` runs that file as `__main__`. If `mail.py` has `from jobs import worker`, Python
runs the file again, and `mail` declares its jobs on another worker. The first one would not serve
them, and its sync would remove them.
"""

import os
import sys
from collections.abc import Collection, Iterator
from typing import Any


def problem(worker: Any, modules: Collection[str]) -> str:
    """Describes a copy that has jobs or handlers which this worker lacks. Empty if there is none.

    Args:
        modules: The names of the modules that declared this worker's jobs.
    """
    for variable in set(_variables(worker, modules)):
        holders = {name: _globals(name).get(variable) for name in list(sys.modules)}
        own = [name for name, each in holders.items() if each is worker]
        for name, other in holders.items():
            if other is None or other is worker or type(other) is not type(worker):
                continue
            missing = sorted(other._declarations.keys() - worker._declarations.keys())
            missing = missing or sorted(other._handlers.keys() - worker._handlers.keys())
            first = next((each for each in own if _file(each) == _file(name)), None)
            if missing and first and _file(name):
                return (
                    f"{_file(name)} was imported twice, as {first} and as {name}, so this worker "
                    f"lacks {', '.join(missing[:5])}; import it by one name, as `tocsin job sync "
                    f"{name}:{variable}` and `tocsin worker run {name}:{variable}` do"
                )
    return ""


def _variables(worker: object, modules: Collection[str]) -> Iterator[str]:
    for module in ("__main__", *modules):
        yield from (name for name, each in list(_globals(module).items()) if each is worker)


def _globals(module: str) -> dict[str, Any]:
    """Avoids the attribute lookup of a module's class, which can load a deferred module."""
    try:
        names: dict[str, Any] = object.__getattribute__(sys.modules.get(module), "__dict__")
    except AttributeError:
        return {}
    return names


def _file(module: str) -> str:
    file = _globals(module).get("__file__")
    return os.path.realpath(file) if file else ""
