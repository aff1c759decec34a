"""The parameters of a function that is declared with `Worker.job`, and their conversion."""

import enum
import functools
import inspect
import json
import typing
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from datetime import date
from inspect import Parameter
from types import SimpleNamespace
from typing import Any

from tocsin import _values

_PARAM_TYPES = {str: "string", int: "integer", float: "number", bool: "boolean", date: "date"}
_CONTEXT_TYPES = ("Context", "tocsin.Context", "tocsin.context.Context")


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation may name something that is not defined."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


class Parameters:
    """A function's parameters, apart from its optional context.

    Attributes:
        context: The name of the parameter that receives the context, or None.
        signature: The other parameters.
        inner_shape: If the function only passes its arguments on, describes what may be passed.
    """

    inner_shape = ""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        every = list(signature_of(function).parameters.values())
        self.context = next((each.name for each in every if _is_context(each)), None)
        self._context_first = bool(every) and (
            every[0].name == self.context and every[0].kind is not Parameter.KEYWORD_ONLY
        )
        others = [
            each
            for each in every
            if each.name != self.context and each.kind is not Parameter.VAR_POSITIONAL
        ]
        for each in others:
            if each.kind is Parameter.POSITIONAL_ONLY:
                raise TypeError(f"parameter {each.name!r} must accept a keyword argument")
        self.signature = inspect.Signature(others)
        self._rest = next((p.name for p in others if p.kind is Parameter.VAR_KEYWORD), "")
        self._names = self.signature.parameters.keys() - {self._rest}
        self._resolved: dict[str, Any] = {}
        self._unchecked: list[tuple[str, Any, Any]] = []  # name, value and form; see `forms`

    def call(self, context: object, arguments: dict[str, Any]) -> Any:
        """Calls the function with decoded arguments, and with the context if it takes one."""
        if self._context_first:
            return self.function(context, **arguments)
        if self.context:
            arguments[self.context] = context
        return self.function(**arguments)

    def forms(self, arguments: Mapping[str, Any], *, declaring: bool = False) -> dict[str, Any]:
        """The JSON values that `decode` converts back to these arguments.

        Args:
            declaring: The module is still being imported. `check` tests the arguments whose
                annotations cannot be resolved yet.

        Raises:
            TypeError, ValueError: An argument cannot be sent, or would not arrive as it is.
        """
        forms = {}
        for name, value in arguments.items():
            try:
                annotation = self._annotation(name, value)
            except ValueError:  # `decode` reports it
                forms[name] = json.loads(_values.encode_arguments({name: value}))[name]
                if declaring:
                    self._unchecked.append((name, value, forms[name]))
            else:
                forms[name] = _values.form_for(value, annotation, name, self.function.__name__)
        return forms

    def decode(
        self, arguments: Mapping[str, Any], passed: Mapping[str, Any] | None = None
    ) -> dict[str, Any]:
        """Converts JSON values to the annotated types. Raises ValueError for one that differs.

        Args:
            passed: The caller's own values, whose types the error names.
        """
        decoded = dict(arguments)
        for name, value in arguments.items():
            parameter = self.signature.parameters.get(name)
            annotation = self._annotations.get(name if parameter else self._rest, Any)
            if annotation is Any or (value is None and parameter and parameter.default is None):
                continue
            try:
                decoded[name] = _values.decode(value, annotation)
            except ValueError as error:
                types = ", ".join(sorted(_values.converted_types((passed or {}).get(name))))
                note = f" (passed: {types})" if types else ""
                raise ValueError(f"argument {name!r}{note}: {error}") from None
        return decoded

    def named(self, values: Sequence[Any], keywords: Mapping[str, Any]) -> dict[str, Any]:
        """The arguments of a call by name. Raises TypeError for one that has no parameter."""
        named = dict(self.signature.bind_partial(*values, **keywords).arguments)
        rest = named.pop(self._rest, {})
        return {**named, **rest}

    def declaration(self, name: str) -> dict[str, Any]:
        """The type, choices and default of a job parameter, as the signature gives them."""
        parameter = self.signature.parameters.get(name)
        if parameter is None:
            return {}
        keys: dict[str, Any] = {}
        if parameter.default is not Parameter.empty:
            keys["default"] = parameter.default
        annotation = self._annotations.get(name)
        if typing.get_origin(annotation) is typing.Annotated:
            annotation = typing.get_args(annotation)[0]
        if typing.get_origin(annotation) is typing.Literal:
            keys["choices"] = typing.get_args(annotation)
        elif isinstance(annotation, enum.EnumMeta):
            keys["choices"] = tuple(annotation)
        elif isinstance(annotation, type) and annotation in _PARAM_TYPES:
            keys["type"] = _PARAM_TYPES[annotation]
        return keys

    def check(
        self,
        payload: bytes,
        params: Mapping[str, Any],
        *,
        complete: bool,
        passed: Mapping[str, Any] | None = None,
    ) -> None:
        """Raises TypeError or ValueError if a worker could not call the function with a payload.

        Args:
            params: The job's parameters, each with its value, or None if that is not known yet.
            complete: Whether a missing argument is an error.
            passed: See `decode`.
        """
        arguments = json.loads(payload or b"{}") | dict(params)
        if arguments.keys() != self._names:
            self._check_names(arguments, complete=complete)
        self.decode(
            {key: each for key, each in arguments.items() if params.get(key, ...) is not None},
            passed,
        )
        for name, value, form in self._unchecked:
            annotation = self._annotation(name, value)
            try:
                _values.check_arrival(value, form, annotation, name, self.function.__name__)
            except ValueError as error:
                raise ValueError(f"{error}; define its types above the function") from None
        self._unchecked.clear()

    def _check_names(self, arguments: Mapping[str, Any], *, complete: bool) -> None:
        self.signature.bind_partial(**arguments)  # reports a misspelt name before a missing one
        if not complete:
            return
        try:
            self.signature.bind(**arguments)
        except TypeError as error:
            if not hasattr(self.function, "__wrapped__"):
                raise
            raise TypeError(f"{error}; if a decorator supplies it, give it a default") from None

    def check_keys(self, payload: bytes) -> None:
        """Raises ValueError if the function would not receive a nested field of a payload."""
        self.check_values(json.loads(payload or b"{}"))

    def check_values(self, forms: Mapping[str, Any]) -> None:
        """Raises ValueError if a JSON value has the wrong type, or would lose a nested field."""
        for name, got in self.decode(forms).items():
            if got is not forms[name]:
                _values.check_keys(forms[name], got, name)

    def annotation_of(self, name: str) -> Any:
        """A parameter's type; `Any` if it has none, or that cannot be resolved."""
        try:
            return self._resolve(name)
        except ValueError:
            return Any

    def _annotation(self, name: str, value: object) -> Any:
        """The type that an argument is converted to. Raises ValueError."""
        parameter = self.signature.parameters.get(name)
        if value is None and parameter and parameter.default is None:
            return Any
        return self._resolve(name if parameter else self._rest)

    @functools.cached_property
    def _annotations(self) -> dict[str, Any]:
        """Resolved on first use, because they may name classes that are defined further down."""
        return {name: self._resolve(name) for name in self.signature.parameters}

    def _resolve(self, name: str) -> Any:
        if name in self._resolved:
            return self._resolved[name]
        parameter = self.signature.parameters.get(name)
        if parameter is None or parameter.annotation is Parameter.empty:
            return Any
        names = getattr(inspect.unwrap(self.function), "__globals__", {})
        # Read again, because Python evaluates an annotation further once its names exist.
        annotation = signature_of(self.function).parameters[name].annotation
        holder = SimpleNamespace(__annotations__={name: annotation})
        try:
            hint = typing.get_type_hints(holder, names, include_extras=True)[name]
            self._resolved[name] = _values.without_aliases(hint)
        except (NameError, AttributeError, SyntaxError, TypeError) as error:
            raise ValueError(
                f"the annotation of parameter {name!r} cannot be resolved: {error}; "
                "import its type at the top level of the module"
            ) from None
        return self._resolved[name]


def lacks_context(function: Callable[..., Any], *, raw: bool) -> bool:
    """Whether a plain handler has no parameter for the context, or declares it as data."""
    try:
        signature = signature_of(function)
    except TypeError, ValueError:
        return False  # It has no signature to check.
    try:
        first = next(iter(signature.bind_partial(*[None] * (2 if raw else 1)).arguments))
    except TypeError:
        return True
    annotation = signature.parameters[first].annotation
    return any(annotation in (kind, kind.__name__) for kind in _PARAM_TYPES)


def misfit(error: TypeError) -> str:
    """Why a plain handler cannot take some arguments, with advice if it lacks the context."""
    if str(error).startswith(("multiple values", "too many positional")):
        return f"{error}; its first parameter receives the context: add ctx, or use @worker.job"
    return str(error)


def _is_context(parameter: Parameter) -> bool:
    annotation = getattr(parameter.annotation, "__forward_arg__", parameter.annotation)
    if isinstance(annotation, type) and annotation is not Parameter.empty:
        annotation = f"{annotation.__module__}.{annotation.__qualname__}"
    return parameter.name == "ctx" or annotation in _CONTEXT_TYPES


def is_declared(function: object) -> bool:
    """Whether `Worker.job` returned this function, and not a wrapper that copied its attributes."""
    return function is not None and getattr(function, "_tocsin_declared", None) is function
