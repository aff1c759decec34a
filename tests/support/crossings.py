"""Counts how often code is stopped by a bound, by recompiling the functions that use the bound.

The product has no counters of its own, so it pays nothing for them.
"""

import ast
import functools
import inspect
import itertools
from contextlib import ExitStack, contextmanager
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple
from unittest.mock import patch


class AtUses(NamedTuple):
    """Counts where a constant decides a comparison, or cuts a sequence or a number short."""

    bound: str
    module: ModuleType
    constant: str


class AtReturn(NamedTuple):
    """Counts the returns from a function at which an expression of its variables is true."""

    bound: str
    module: ModuleType
    function: str
    when: str


@contextmanager
def counted(probes, counts):
    """Adds to `counts[probe.bound]` at each crossing. A mutant function is left alone."""
    unplaced = {probe.bound for probe in probes}
    with ExitStack() as stack:
        for module in dict.fromkeys(probe.module for probe in probes):
            codes, placed = _compiled(module, tuple(p for p in probes if p.module is module))
            unplaced -= placed
            stack.enter_context(patch.object(module, "_count", _Count(counts), create=True))
            for function in _functions(module):
                old = function.__code__
                if old.co_filename == module.__file__ and old.co_qualname in codes:
                    stack.callback(setattr, function, "__code__", old)
                    function.__code__ = codes[old.co_qualname]
        assert not unplaced, f"set `at` and `when` in tests/support/bounds.py: {sorted(unplaced)}"
        yield


class _Count:
    """The operations that recompiled code calls. Each returns what the original one does."""

    def __init__(self, counts):
        self.counts = counts

    def equal(self, bound, value, crossing):
        self.counts[bound] += value == crossing
        return value

    def cut(self, bound, whole, start, stop):
        part = whole[start:stop]
        self.counts[bound] += len(part) < len(whole)
        return part

    def excess(self, bound, value):
        self.counts[bound] += value > 0
        return value

    def min(self, bound, limit, *others):
        self.counts[bound] += min(others) > limit
        return min(limit, *others)

    def range(self, bound, *arguments):
        self.counts[bound] += len(range(*arguments)) > 1
        return range(*arguments)

    def islice(self, bound, items, most):
        def note(item, number):
            self.counts[bound] += number == most
            return item

        return map(note, itertools.islice(items, most), itertools.count(1))


# A function may return before it has set the variables of the expression.
_AT_RETURN = """
try: pass
finally:
    try: _count.equal({0.bound!r}, bool({0.when}), True)
    except UnboundLocalError: pass
"""


class _Rewriter(ast.NodeTransformer):
    def __init__(self, probes):
        self.constants = {p.constant: p.bound for p in probes if isinstance(p, AtUses)}
        self.returns = [p for p in probes if isinstance(p, AtReturn)]
        self.placed, self.functions = [], set()

    def bound_in(self, *nodes):
        names = (each for node in nodes if node for each in ast.walk(node))
        return next(filter(None, (self.constants.get(getattr(n, "id", "")) for n in names)), None)

    def call(self, node, method, bound, *arguments):
        self.placed.append(bound)
        function = ast.Attribute(ast.Name("_count", ast.Load()), method, ast.Load())
        values = [a if isinstance(a, ast.AST) else ast.Constant(a) for a in (bound, *arguments)]
        return ast.copy_location(ast.Call(function, values, []), node)

    def visit_FunctionDef(self, node):
        before = len(self.placed)
        self.generic_visit(node)
        for probe in self.returns:
            if probe.function == node.name:
                (wrapper,) = ast.parse(_AT_RETURN.format(probe)).body
                for each in ast.walk(wrapper):
                    ast.copy_location(each, node)
                wrapper.body, node.body = node.body, [wrapper]
                self.placed.append(probe.bound)
        if len(self.placed) > before:
            self.functions.add(node.name)
        return node

    def visit_Compare(self, node):
        if bound := self.bound_in(node.comparators[-1]):
            is_below = isinstance(node.ops[-1], ast.Lt | ast.LtE | ast.NotEq)
            return self.call(node, "equal", bound, node, not is_below)
        return self.generic_visit(node)

    def visit_Subscript(self, node):
        before, part = len(self.placed), node.slice
        self.generic_visit(node)
        is_slice = isinstance(part, ast.Slice) and isinstance(node.ctx, ast.Load) and not part.step
        if is_slice and len(self.placed) == before and (bound := self.bound_in(part)):
            return self.call(node, "cut", bound, node.value, part.lower, part.upper)
        return node

    def visit_Call(self, node):
        name, arguments = ast.unparse(node.func).removeprefix("itertools."), node.args
        self.generic_visit(node)
        if name == "min" and len(arguments) > 1 and (bound := self.bound_in(*arguments)):
            limit_first = sorted(arguments, key=lambda each: not self.bound_in(each))
            return self.call(node, name, bound, *limit_first)
        if bound := self.bound_in(*arguments[-1:]):
            if (name, len(arguments)) in (("islice", 2), ("range", 3)):
                return self.call(node, name, bound, *arguments)
            if name == "max" and ast.unparse(arguments[0]) == "0":  # max(0, count - BOUND)
                return self.call(node, "excess", bound, node)
        return node


@functools.cache
def _compiled(module, probes):
    """Returns the code of the changed functions by name, and the bounds that they count."""
    rewriter = _Rewriter(probes)
    tree = ast.fix_missing_locations(rewriter.visit(ast.parse(inspect.getsource(module))))
    codes = _nested(compile(tree, module.__file__, "exec"))
    changed = {code.co_qualname: code for code in codes if code.co_name in rewriter.functions}
    return changed, set(rewriter.placed)


def _nested(code):
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from _nested(each)


def _functions(module):
    classes = [each for each in vars(module).values() if isinstance(each, type)]
    for owner in module, *(each for each in classes if each.__module__ == module.__name__):
        for value in vars(owner).values():
            function = inspect.unwrap(value.fget if isinstance(value, property) else value)
            if isinstance(function, FunctionType):
                yield function
