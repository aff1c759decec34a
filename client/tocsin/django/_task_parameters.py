"""Checks the arguments of a run against a task's function.

A task's job takes `args` and `kwargs`, so that the function is called exactly as `enqueue` was, and
without conversions. Those two fit any run. Checking them against the function as well gives a task
what a declared job has: a sync refuses code that cannot take the waiting runs, and during a
deploy, an old worker's refusal of new arguments uses no attempt.
"""

import inspect
from annotationlib import Format
from collections import OrderedDict
from collections.abc import Callable, Mapping
from inspect import Parameter
from typing import Any

from tocsin._signature import Parameters, signature_of
from tocsin.django._task_types import AnyTask


class TaskParameters(Parameters):
    def __init__(self, caller: Callable[..., Any], task: AnyTask) -> None:
        super().__init__(caller)
        self._task = task
        self._context = [None] if task.takes_context else []
        # A decorator may add or remove arguments, so only its own signature is certain.
        self._real = inspect.signature(
            task.func, follow_wrapped=False, annotation_format=Format.FORWARDREF
        )
        self.inner_shape = " ".join(
            f"{each.name}{'?' * (each.default is not Parameter.empty)}:{each.kind.name}"
            for each in self._real.parameters.values()
        )

    def bind(self, arguments: Mapping[str, Any]) -> None:
        """Raises TypeError if the task's function does not take the arguments of its job."""
        self._bound(self._real, arguments)

    def by_name(self, arguments: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments of the task's function, for a person to read."""
        try:
            named = self._bound(signature_of(self._task.func), arguments)
        except TypeError:
            return dict(arguments)  # A decorator changes them.
        if self._task.takes_context:
            named.pop("context", None)
        return named

    def of_job(self, named: Mapping[str, Any]) -> dict[str, Any]:
        """The inverse of `by_name`. Raises TypeError if the task's function does not take them."""
        own = list(signature_of(self._task.func).parameters.values())[len(self._context) :]
        if named.keys() <= {each.name for each in own}:
            bound = inspect.BoundArguments(inspect.Signature(own), OrderedDict(named))
            arguments: dict[str, Any] = {"args": bound.args, "kwargs": bound.kwargs}
        elif named.keys() == {"args", "kwargs"}:  # A decorator changes them.
            arguments = dict(named)
        else:
            arguments = {"args": [], "kwargs": named}
        self.bind(arguments)
        return arguments

    def _bound(self, signature: inspect.Signature, arguments: Mapping[str, Any]) -> dict[str, Any]:
        args, kwargs = arguments.get("args") or [], arguments.get("kwargs") or {}
        try:
            return dict(signature.bind(*self._context, *args, **kwargs).arguments)
        except TypeError as error:
            raise TypeError(f"{self._task.module_path}: {error}") from None

    def decode(
        self, arguments: Mapping[str, Any], passed: Mapping[str, Any] | None = None
    ) -> dict[str, Any]:
        decoded = super().decode(arguments, passed)
        try:
            self.bind(decoded)
        except TypeError as error:
            raise ValueError(str(error)) from None
        return decoded

    def check(
        self,
        payload: bytes,
        params: Mapping[str, Any],
        *,
        complete: bool,
        passed: Mapping[str, Any] | None = None,
    ) -> None:
        if complete:  # Otherwise it is the job's own payload, which is empty.
            super().check(payload, params, complete=True, passed=passed)
