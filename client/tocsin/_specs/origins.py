"""Follows a value of a declaration back through the application's source.

`date.today()` and `date(2027, 3, 1)` can give the same value, so only the source shows which was
meant. This module reads the source, and runs none of it. It follows variables, imports within the
application, the results of functions, and keys and attributes that are written out. It ignores the
order of statements, so a variable comes from all of its assignments.
"""

import ast
import functools
import importlib.util
import linecache
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

STEPS_MAX = 5_000  # expressions that are followed for one value
_SELECTORS_MAX = 16  # This ends a cycle such as `day = day.replace(day=1)`.
_LIBRARY_FOLDERS = {"site-packages", "dist-packages"}

# What is taken from an expression's value: a key or attribute, or the result of a call with that
# many positional arguments. For `date` in `date.today().year`, that is ("today", 0, "year").
type Selectors = tuple[str | int, ...]
type _Function = ast.FunctionDef | ast.AsyncFunctionDef
type _Scope = ast.Module | ast.ClassDef | _Function


@dataclass(frozen=True)
class Site:
    """A call in the application's code. Recording it reads no file."""

    code: CodeType
    offset: int
    names: Mapping[str, Any]  # the module's globals

    @classmethod
    def of(cls, frame: FrameType) -> Site:
        return cls(frame.f_code, frame.f_lasti, frame.f_globals)


@dataclass
class Origins:
    """What a value was made from.

    Attributes:
        expressions: The application's expressions that contribute to it.
        imported: What it takes from libraries, such as `("datetime", "date", "today", 0)`.
    """

    expressions: list[ast.AST] = field(default_factory=list)
    imported: list[Selectors] = field(default_factory=list)


@dataclass(frozen=True)
class _Step:
    node: ast.AST
    selectors: Selectors
    scopes: tuple[_Scope, ...]  # from the module inwards
    package: str  # of that module

    def to(self, node: ast.AST, *selectors: str | int) -> _Step:
        return replace(self, node=node, selectors=selectors)


def of_option(site: Site, option: str, *keys: str) -> Origins:
    """The origins of a keyword argument of a call, or of one of its keys."""
    tree = _tree(site.code.co_filename, site.names)
    position = next(islice(site.code.co_positions(), site.offset // 2, None))
    package = site.names.get("__package__") or ""
    for call in ast.walk(tree):
        if not isinstance(call, ast.Call):
            continue
        if (call.lineno, call.end_lineno, call.col_offset, call.end_col_offset) == position:
            step = _Step(call, (option, *keys), _scopes_of(call, tree), package)
            return _follow(list(_keyword(step, call)))
    return Origins()


def of_default(code: CodeType, names: Mapping[str, Any], parameter: str) -> Origins:
    """The origins of the default of a function's parameter."""
    tree = _tree(code.co_filename, names)
    for node in ast.walk(tree):
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        first_line = min(each.lineno for each in (node, *node.decorator_list))
        if first_line == code.co_firstlineno and (default := _defaults(node).get(parameter)):
            package = names.get("__package__") or ""
            return _follow([_Step(default, (), _scopes_of(node, tree), package)])
    return Origins()


def _follow(steps: list[_Step]) -> Origins:
    origins, seen = Origins(), set[_Step]()
    while steps and len(seen) < STEPS_MAX:
        step = steps.pop()
        if step in seen or len(step.selectors) > _SELECTORS_MAX:
            continue
        seen.add(step)
        if isinstance(step.node, ast.expr):
            origins.expressions.append(step.node)
        for source in _sources(step):
            if isinstance(source, _Step):
                steps.append(source)
            else:
                origins.imported.append(source)
    return origins


def _sources(step: _Step) -> Iterator[_Step | Selectors]:
    selectors = step.selectors
    match step.node:
        case ast.Name(id=name):
            yield from _bindings(step, name)
        case ast.Attribute(value=value, attr=key):
            yield step.to(value, key, *selectors)
        case ast.Subscript(value=value, slice=ast.Constant(value=str(key))):
            yield step.to(value, key, *selectors)
        case ast.Call(ast.Attribute(value, "get"), [ast.Constant(str(key)), *fallback]):
            yield step.to(value, key, *selectors)
            yield from (step.to(each, *selectors) for each in fallback)
        case ast.Call() as call:
            yield from _of_call(step, call)
        case ast.Dict() as mapping if any(_is_key(each, selectors) for each in mapping.keys):
            for written, value in zip(mapping.keys, mapping.values, strict=True):
                if _is_key(written, selectors):
                    yield step.to(value, *selectors[1:])
        case ast.FunctionDef() | ast.AsyncFunctionDef() as function:
            if selectors and isinstance(selectors[0], int):
                inside = replace(step, scopes=(*step.scopes, function))
                for node in _own_nodes(function):
                    if isinstance(node, ast.Return) and node.value:
                        yield inside.to(node.value, *selectors[1:])
        case ast.Lambda(body=body):
            if selectors and isinstance(selectors[0], int):
                yield step.to(body, *selectors[1:])
        case ast.ClassDef() | ast.Module() as scope:
            names = (each for each in enumerate(selectors) if isinstance(each[1], str))
            for index, member in islice(names, 1):  # An instance has its class's attributes.
                inside = replace(step, scopes=(*step.scopes, scope))
                yield from _bound_in(inside.to(scope, *selectors[index + 1 :]), str(member))
        case other:
            for child in ast.iter_child_nodes(other):
                yield step.to(child, *selectors)


def _is_key(key: ast.expr | None, selectors: Selectors) -> bool:
    return isinstance(key, ast.Constant) and (key.value,) == selectors[:1]


def _of_call(step: _Step, call: ast.Call) -> Iterator[_Step]:
    """In `dict(day=..., region=...)`, or a dataclass, a keyword gives the field of its name."""
    if any(each.arg and (each.arg,) == step.selectors[:1] for each in call.keywords):
        yield from _keyword(step, call)
        return
    yield step.to(call.func, len(call.args), *step.selectors)
    for argument in (*call.args, *(each.value for each in call.keywords)):
        yield step.to(argument)


def _keyword(step: _Step, call: ast.Call) -> Iterator[_Step]:
    for keyword in call.keywords:
        if keyword.arg is None:
            yield step.to(keyword.value, *step.selectors)
        elif keyword.arg == step.selectors[0]:
            yield step.to(keyword.value, *step.selectors[1:])


def _bindings(step: _Step, name: str) -> Iterator[_Step | Selectors]:
    """What the innermost scope that has a name binds to it."""
    for count in range(len(step.scopes), 0, -1):
        outer = replace(step, scopes=step.scopes[:count])
        found = list(_bound_in(outer, name))
        yield from found
        if found or name in _parameters(outer.scopes[-1]):
            return


def _bound_in(step: _Step, name: str) -> Iterator[_Step | Selectors]:
    selectors = step.selectors
    for node in _own_nodes(step.scopes[-1]):
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    yield from _assigned(step, name, target, value)
            case ast.AnnAssign() | ast.AugAssign() | ast.NamedExpr() if node.value:
                yield from _assigned(step, name, node.target, node.value)
            case ast.For() | ast.comprehension():
                yield from _assigned(step, name, node.target, node.iter)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef() if node.name == name:
                yield step.to(node, *selectors)
            case ast.Import(names=aliases):
                for alias in aliases:
                    module = alias.name if alias.asname else alias.name.partition(".")[0]
                    if (alias.asname or module) == name:
                        yield _imported(step, module, selectors)
            case ast.ImportFrom(names=aliases):
                for alias in aliases:
                    if alias.name == "*" or (alias.asname or alias.name) == name:
                        member = name if alias.name == "*" else alias.name
                        yield _imported(step, _module_of(node, step.package), (member, *selectors))


def _assigned(step: _Step, name: str, target: ast.expr, value: ast.expr) -> Iterator[_Step]:
    match target:
        case ast.Name() if target.id == name:
            yield step.to(value, *step.selectors)
        case ast.Subscript(value=ast.Name(id=base), slice=key) if base == name:
            if not step.selectors or _is_key(key, step.selectors):
                yield step.to(value, *step.selectors[1:])
        case ast.Tuple(elts=targets):
            is_paired = isinstance(value, ast.Tuple) and len(value.elts) == len(targets)
            for index, each in enumerate(targets):
                own = value.elts[index] if isinstance(value, ast.Tuple) and is_paired else value
                yield from _assigned(step, name, each, own)


def _module_of(node: ast.ImportFrom, package: str) -> str:
    try:
        return importlib.util.resolve_name("." * node.level + (node.module or ""), package)
    except ImportError:  # The application has caught that error, or never gets to this import.
        return ""


def _imported(step: _Step, module: str, selectors: Selectors) -> _Step | Selectors:
    while selectors and f"{module}.{selectors[0]}" in sys.modules:
        module, selectors = f"{module}.{selectors[0]}", selectors[1:]
    names = getattr(sys.modules.get(module), "__dict__", {})
    file, top = names.get("__file__"), module.partition(".")[0]
    if not file or top in sys.stdlib_module_names or top == "tocsin":
        return (module, *selectors)
    if _LIBRARY_FOLDERS.intersection(Path(file).parts) and top != step.package.partition(".")[0]:
        return (module, *selectors)
    return _Step(_tree(file, names), selectors, (), names.get("__package__") or "")


def _scopes_of(inner: ast.stmt | ast.expr, tree: ast.Module) -> tuple[_Scope, ...]:
    scopes: list[_Scope] = [tree]
    for node in ast.walk(tree):  # It visits outer nodes first.
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            is_inside = node.body[0].lineno <= inner.lineno <= (node.end_lineno or 0)
            if is_inside and node is not inner:
                scopes.append(node)
    return tuple(scopes)


@functools.lru_cache
def _own_nodes(scope: _Scope) -> list[ast.AST]:
    """The nodes of a scope, without those inside its functions and classes."""
    nodes: list[ast.AST] = list(scope.body)
    for node in nodes:
        if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            nodes.extend(ast.iter_child_nodes(node))
    return nodes


def _parameters(scope: _Scope) -> set[str]:
    if isinstance(scope, ast.Module | ast.ClassDef):
        return set()
    return {each.arg for each in ast.iter_child_nodes(scope.args) if isinstance(each, ast.arg)}


def _defaults(function: _Function) -> dict[str, ast.expr | None]:
    arguments = function.args
    positional = zip(reversed(arguments.args), reversed(arguments.defaults), strict=False)
    named = zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True)
    return {argument.arg: default for argument, default in (*positional, *named)}


def _tree(file: str, names: Mapping[str, Any]) -> ast.Module:
    linecache.checkcache(file)
    return _parsed("".join(linecache.getlines(file, dict(names))))


@functools.lru_cache(maxsize=32)
def _parsed(source: str) -> ast.Module:
    try:
        return ast.parse(source)
    except SyntaxError, ValueError:  # The file has changed since it was imported.
        return ast.parse("")
