"""Finds fixed parts in `@worker.job` that were probably meant to be listed by each run.

`parts=customers()` gives a valid job that never sees a new customer. Its value is an ordinary list,
so only the decorator's source shows the mistake.
"""

import ast
import builtins
import functools
import inspect
import textwrap
import tokenize
from collections.abc import Callable
from types import CodeType
from typing import Any

from tocsin._parts import LISTED

# Calls such as `sorted(REGIONS)` and `REGIONS.split()` only convert a value.
_CONVERSIONS = {*dir(builtins), *dir(str), *dir(dict)}


def warning(function: Callable[..., Any], parts: object) -> str:
    """Returns the warning for the `parts` option of a function's job, or ""."""
    function = inspect.unwrap(function)
    if not inspect.isfunction(function):
        return ""
    if isinstance(parts, str) and inspect.isfunction(function.__globals__.get(parts)):
        return (
            f"this is one fixed part named {parts!r}; to list the parts at each run, pass the "
            "function without quotes"
        )
    if not isinstance(parts, list | tuple | set) or parts == LISTED:
        return ""
    if called := _called_for_parts(function.__code__):
        return (
            f"{called}() is called only once, so every run gets the same names; pass a function "
            "without calling it, or put the names in a variable if they are meant to be fixed"
        )
    return ""


@functools.lru_cache  # `as_job` reads a declaration again for each copy.
def _called_for_parts(code: CodeType) -> str:
    """The name of a function that the decorator's `parts` expression calls, or ""."""
    expression = _parts_expression(code)
    if expression is None:
        return ""
    calls = (ast.unparse(each.func) for each in ast.walk(expression) if isinstance(each, ast.Call))
    return next((name for name in calls if name.rpartition(".")[2] not in _CONVERSIONS), "")


def _parts_expression(code: CodeType) -> ast.expr | None:
    """None if the source is unavailable, or unless exactly one decorator has `parts`."""
    try:
        [definition] = ast.parse(textwrap.dedent(inspect.getsource(code))).body
    except OSError, SyntaxError, ValueError, tokenize.TokenError:
        return None
    if not isinstance(definition, ast.FunctionDef | ast.AsyncFunctionDef):
        return None
    decorators = (each for each in definition.decorator_list if isinstance(each, ast.Call))
    found = [each.value for call in decorators for each in call.keywords if each.arg == "parts"]
    return found[0] if len(found) == 1 else None
