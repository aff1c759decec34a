"""A class whose methods are compiled on first use behaves like a standard dataclass."""

import copy
import dataclasses
import inspect
import pickle
import sys

import msgspec
import pydantic
import pytest

from tocsin import _dataclasses


def define(decorator, **options):
    @decorator(frozen=True, **options)
    class Point:
        """A point."""

        __qualname__ = "Point"
        x: int
        tags: tuple[str, ...] = dataclasses.field(default_factory=tuple, repr=False)
        note: str = dataclasses.field(default="", compare=False)

        def __post_init__(self):
            object.__setattr__(self, "x", abs(self.x))

    return Point


def unpickled(kind):
    """An instance that was made without calling `__init__`."""
    point = object.__new__(kind)
    vars(point).update(x=1, tags=(), note="")
    return point


def extended(kind):
    return dataclasses.make_dataclass("Wide", [("y", int, 2)], bases=(kind,), frozen=True)


def with_own_init(kind):
    class Child(kind):
        def __init__(self):
            super().__init__(x=-1)
            self.extra = self.other = 2
            del self.other

    return Child


USES = {
    "init": lambda kind: vars(kind(x=-1)),
    "positional": lambda kind: vars(kind(1, ("a",))),
    "missing argument": lambda kind: kind(),
    "repr": lambda kind: repr(unpickled(kind)),
    "eq": lambda kind: (unpickled(kind) == kind(x=1, note="n"), kind(x=1) != kind(x=2)),
    "hash": lambda kind: hash(unpickled(kind)),
    "assign": lambda kind: setattr(unpickled(kind), "other", 2),
    "delete": lambda kind: delattr(unpickled(kind), "x"),
    "signature": lambda kind: (str(inspect.signature(kind)), kind.__doc__, kind.__match_args__),
    "options": lambda kind: repr(kind.__dataclass_params__),
    "replace": lambda kind: dataclasses.asdict(dataclasses.replace(unpickled(kind), x=-3)),
    "copy": lambda kind: copy.deepcopy(unpickled(kind)) == unpickled(kind),
    "pickle": lambda kind: pickle.loads(pickle.dumps(unpickled(kind))) == kind(x=1),  # noqa: S301
    "frozen subclass": lambda kind: repr(extended(kind)(x=1)),
    "mutable subclass": lambda kind: dataclasses.make_dataclass("Wide", [], bases=(kind,)),
    "plain subclass": lambda kind: vars(with_own_init(kind)()),
    "assign in a subclass": lambda kind: setattr(with_own_init(kind)(), "x", 2),
    "msgspec": lambda kind: repr(msgspec.convert({"x": -1}, kind)),
    "pydantic": lambda kind: repr(pydantic.TypeAdapter(kind).validate_python({"x": "-1"})),
}


@pytest.mark.parametrize("kw_only", [False, True])
@pytest.mark.parametrize("use", USES)
def test_the_first_use_and_the_next_give_the_standard_result(use, kw_only, monkeypatch):
    def outcomes(decorator):
        kind = define(decorator, kw_only=kw_only)
        monkeypatch.setattr(sys.modules[__name__], "Point", kind, raising=False)
        for _ in range(2):
            try:
                yield USES[use](kind)
            except (TypeError, dataclasses.FrozenInstanceError) as error:
                yield repr(error)

    assert list(outcomes(_dataclasses.dataclass)) == list(outcomes(dataclasses.dataclass))


def test_only_the_methods_that_are_used_are_compiled():
    kind = define(_dataclasses.dataclass)
    kind(1)
    compiled = [name for name in _dataclasses._DEFERRED if inspect.isfunction(vars(kind)[name])]
    assert compiled == ["__init__"]


def test_a_class_keeps_its_own_methods():
    @_dataclasses.dataclass(frozen=True)
    class Secret:
        """A secret."""

        text: str

        def __repr__(self):
            return "hidden"

    assert repr(Secret("a")) == "hidden"
