"""A `dataclass` decorator that compiles the methods of a frozen class when they are first used.

The standard decorator compiles six methods for each class. The client defines over a hundred
classes and a command uses few of them, so that took a quarter of a command's CPU time.
"""

import dataclasses
import sys
from typing import TYPE_CHECKING, Any

__all__ = ["dataclass"]

# Each method, and the option of `dataclass` that generates it.
_DEFERRED = {"__init__": "init", "__repr__": "repr", "__eq__": "eq", "__hash__": "eq"}


class _Deferred:
    """Replaces itself with the standard method. Threads can race, since the results are equal."""

    def __init__(self, cls: type, name: str) -> None:
        self._cls, self._name = cls, name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        cls, name = self._cls, self._name
        names = {key: getattr(cls, key) for key in ("__module__", "__qualname__", "__doc__")}
        # A subclass without fields of its own gets the same methods.
        model = type(cls.__name__, (cls,), names)
        options = {option: option == _DEFERRED[name] for option in _DEFERRED.values()}
        method = vars(dataclasses.dataclass(frozen=True, **options)(model))[name]
        setattr(cls, name, method)
        return method.__get__(instance, owner)


def _define(cls: Any, *, kw_only: bool) -> Any:
    if cls.__bases__ != (object,) or not cls.__doc__ or vars(cls).keys() & _DEFERRED:
        return dataclasses.dataclass(cls, frozen=True, kw_only=kw_only)
    dataclasses.dataclass(cls, init=False, repr=False, eq=False, kw_only=kw_only)
    for option in ("frozen", *_DEFERRED.values()):
        setattr(cls.__dataclass_params__, option, True)
    for name in _DEFERRED:
        setattr(cls, name, _Deferred(cls, name))

    def change(self: object, name: str, *value: object) -> None:
        if type(self) is cls or name in cls.__dataclass_fields__:
            verb = "assign to" if value else "delete"
            raise dataclasses.FrozenInstanceError(f"cannot {verb} field {name!r}")
        getattr(super(cls, self), "__setattr__" if value else "__delattr__")(name, *value)

    cls.__setattr__ = cls.__delattr__ = change
    return cls


# This sets `__dataclass_params__`, which is undocumented, so untested Pythons get the standard.
if TYPE_CHECKING or sys.version_info >= (3, 16):
    from dataclasses import dataclass
else:

    def dataclass(*, frozen, kw_only=False, **options):
        if options or not frozen:
            return dataclasses.dataclass(frozen=frozen, kw_only=kw_only, **options)
        return lambda cls: _define(cls, kw_only=kw_only)
