"""Keeps the garbage collector from scanning a command's modules, as they load and at exit."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager

_own_modules: set[str] = set()  # empty inside another program, whose collector is left alone


def own_process() -> None:
    """Declares that the modules loaded so far stay in use until the process ends."""
    _own_modules.update(sys.modules)


@contextmanager
def importing() -> Iterator[None]:
    """Pauses collection, then freezes all objects. Does neither once an application is loaded.

    Frozen objects are not finalized at exit, so the application's files would not be flushed.
    """
    others = (name.partition(".")[0] for name in list(sys.modules) if name not in _own_modules)
    has_application = any(n != "tocsin" and n not in sys.stdlib_module_names for n in others)
    if has_application or not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        own_process()
        gc.freeze()
        gc.enable()
