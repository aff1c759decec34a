"""A dict by job name that can list one namespace's keys without a scan."""

from collections.abc import Collection
from typing import Any, TypeVar

from tocsin_node.core.model import namespace_of

_V = TypeVar("_V")


class ByNamespace(dict[str, _V]):
    """Reading costs the same as in a dict. Write only by assignment, `del` and `pop`."""

    __slots__ = ("_names",)

    def __init__(self) -> None:
        super().__init__()
        self._names: dict[str, dict[str, None]] = {}

    def __setitem__(self, name: str, value: _V) -> None:
        if name not in self:
            self._names.setdefault(namespace_of(name), {})[name] = None
        super().__setitem__(name, value)

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        namespace = namespace_of(name)
        del self._names[namespace][name]
        if not self._names[namespace]:
            del self._names[namespace]

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (), None, None, iter(self.items())

    def pop(self, name: str, default: Any = None) -> Any:
        if name not in self:
            return default
        value = self[name]
        del self[name]
        return value

    def within(self, namespace: str) -> Collection[str]:
        """The keys of one namespace, or all keys for ""."""
        return self._names.get(namespace, ()) if namespace else self
