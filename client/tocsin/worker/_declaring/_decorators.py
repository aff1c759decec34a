"""Finds decorators written above `@worker.job` or `@worker.handler`, which runs bypass.

The worker registers the function before such a decorator wraps it, so runs call the function
without the wrapper. The wrapper can only be found later, by looking at what the function's name is
bound to. The decorator is reported instead of applied, because it may be meant only for direct
calls, like a web framework's or another task queue's.
"""

import inspect
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import CodeType, FrameType, FunctionType
from typing import Any

from tocsin._signature import is_declared
from tocsin.worker._declaring._declared import undecorated

_WRAPPERS_MAX = 100  # the most `__wrapped__` links to follow, as they may form a loop

_definitions: weakref.WeakSet[Definition] = weakref.WeakSet()


class Definition:
    """Records where a registered function is defined, to find decorators above Tocsin's later.

    It inspects the call stack, so it must be created while Tocsin's decorator is running.

    Attributes:
        returned: the function that Tocsin's decorator returned.
    """

    def __init__(self, decorator: str, returned: Callable[..., Any]) -> None:
        self.returned = returned
        self._decorator = decorator
        self._scope: FrameType | Mapping[str, Any] = {}
        self._name = self._where = ""
        self._locate()
        _definitions.add(self)

    def wrapper(self) -> object | None:
        """Returns the wrapper that a decorator above Tocsin's put around the function, or None."""
        scope = self._scope.f_locals if isinstance(self._scope, FrameType) else self._scope
        bound = scope.get(self._name)
        inner = bound.__func__ if isinstance(bound, staticmethod) else bound
        if not callable(inner) or any(inner is each for each in _layers(self.returned)):
            return None
        is_plain = type(inner) is FunctionType and not hasattr(inner, "__wrapped__")
        # A plain function of the same name comes from a later `def`, not from a decorator.
        if is_plain and inner.__code__.co_name == self._name:
            return None
        if is_declared(inner) or any(inner is each.returned for each in list(_definitions)):
            # The name is bound to another registered function. Either a second Tocsin decorator
            # higher up registered it, or it is a later function with the same name. Report it only
            # if it puts a wrapper around this definition's function.
            original = undecorated(inner)
            is_wrapped = any(each is self.returned for each in _layers(original))
            return original if is_wrapped else None
        return bound

    def warning(self) -> str:
        return (
            f"{self._where}: runs do not pass through the decorator above {self._decorator}; "
            f"put {self._decorator} first, above all other decorators"
        )

    def _locate(self) -> None:
        frame: FrameType | None = sys._getframe()
        # False if the application calls Tocsin's decorator through a helper function of its own.
        is_direct = True
        while frame is not None:
            if not frame.f_globals.get("__name__", "").startswith("tocsin."):
                if code := _being_decorated(frame):
                    self._name = code.co_name
                    self._where = f"{frame.f_globals.get('__name__')}.{code.co_qualname}"
                    if not frame.f_code.co_flags & inspect.CO_OPTIMIZED:
                        self._scope = frame.f_locals  # the names of the enclosing module or class
                    elif not is_direct or frame.f_lineno != code.co_firstlineno:
                        # The function is defined inside another function, and may have a decorator
                        # above Tocsin's. Keep the enclosing frame to look the name up later. The
                        # frame is kept only in this case, because holding it keeps its local
                        # variables alive.
                        self._scope = frame
                    return
                if frame.f_code.co_name == "<module>":
                    break
                is_direct = False
            frame = frame.f_back
        # The decorator was called as a function, as in `name = wrap(worker.job(name))`.
        module = sys.modules.get(getattr(self.returned, "__module__", ""))
        if module is not None:
            self._scope, self._name = vars(module), getattr(self.returned, "__qualname__", "")
            self._where = f"{module.__name__}.{self._name}"


def ignored(definitions: Iterable[Definition]) -> list[str]:
    """Returns a warning for each function with a decorator above Tocsin's, which runs bypass."""
    return list(dict.fromkeys(each.warning() for each in definitions if each.wrapper() is not None))


def job_below(wrapper: object) -> Definition | None:
    """Returns the definition of the `@worker.job` function that `wrapper` wraps, or None."""
    found = (each for each in list(_definitions) if is_declared(each.returned))
    return next((each for each in found if each.wrapper() is wrapper), None)


def _being_decorated(frame: FrameType) -> CodeType | None:
    """Returns the code of the function that this frame is decorating, or None."""
    line = frame.f_lineno or 0
    earlier = (
        each
        for each in frame.f_code.co_consts
        if isinstance(each, CodeType)
        and each.co_firstlineno <= line
        and each.co_name.isidentifier()
        and each.co_name != "__annotate__"
    )
    code = max(earlier, key=lambda each: each.co_firstlineno, default=None)
    # Only a function's code has the CO_OPTIMIZED flag; a class body's does not.
    if code is None or not code.co_flags & inspect.CO_OPTIMIZED:
        return None
    last = max((number or 0 for _, _, number in code.co_lines()), default=0)
    return code if line <= last else None


def _layers(function: object) -> Iterator[object]:
    """Yields the function, and then each function that it wraps, by following `__wrapped__`."""
    for _ in range(_WRAPPERS_MAX):
        if function is None:
            return
        yield function
        function = getattr(function, "__wrapped__", None)
