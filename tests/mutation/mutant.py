"""Plants a bug in one function by editing its source, and checks that a test catches it."""

import builtins
import dis
import inspect
import textwrap
from collections.abc import Callable
from dataclasses import dataclass
from types import CodeType

import pytest

# These errors show that a replacement no longer fits the code, not that its bug was caught.
STALE = (NameError, AttributeError, TypeError, ImportError)
CHECK_FAILED = (AssertionError, TimeoutError, pytest.fail.Exception)
DECLARED = []  # every mutation of the imported modules, for tests/test_mutants.py


@dataclass(frozen=True)
class Mutation:
    """Replaces `old`, which occurs once in `function`, with `new`; `noticed_by` must then fail."""

    name: str
    function: Callable
    old: str
    new: str
    noticed_by: Callable[[], object] | None = None  # None: the default of its list

    def __post_init__(self):
        DECLARED.append(self)


def seeds(play, count):
    """Returns a check that plays a random history for each of the first `count` seeds."""

    def check():
        for seed in range(count):
            print("seed", seed)
            play(seed)

    return check


def assert_caught(mutation, caplog, *, default=None, failures=CHECK_FAILED):
    """Runs the check with the bug planted; it must raise one of `failures`."""
    function = inspect.unwrap(mutation.function)
    original, function.__code__ = function.__code__, compile_mutant(mutation)
    try:  # Swapping the code object also reaches imported names and dispatch tables.
        with pytest.raises(failures) as caught:
            (mutation.noticed_by or default)()
    finally:
        function.__code__ = original
    print("caught:", mutation.name, "->", caught.typename, "in", caught.traceback[-1].name)
    # Leader loops log exceptions instead of raising them.
    errors = [caught.value, *(each.exc_info[1] for each in caplog.records if each.exc_info)]
    while errors:
        error = errors.pop()
        assert not isinstance(error, STALE), f"the mutant is stale: {error!r}"
        if cause := error.__cause__ or error.__context__:
            errors.append(cause)


def compile_mutant(mutation):
    """Returns the code with the bug. Fails if the mutation no longer fits the source."""
    function = inspect.unwrap(mutation.function)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(mutation.old) == 1, f"{mutation.old!r} must occur once in\n{source}"
    source = source.replace(mutation.old, mutation.new)
    module = compile(source, "mutant", "exec")
    (code,) = (each for each in _nested(module) if each.co_name == function.__name__)
    unknown = set(_globals(code)) - function.__globals__.keys() - vars(builtins).keys()
    assert not unknown, f"the mutant is stale: {unknown} undefined"
    return code


def _nested(code):
    nested = (each for each in code.co_consts if isinstance(each, CodeType))
    return [each for each in nested if each.co_name != "__annotate__"]


def _globals(code):
    yield from (each.argval for each in dis.get_instructions(code) if each.opname == "LOAD_GLOBAL")
    for inner in _nested(code):
        yield from _globals(inner)
