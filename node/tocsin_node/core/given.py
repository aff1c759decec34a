"""Merges what a run's trigger gave with a definition of its job.

A trigger gives named values. Each reaches the handler as the parameter of that name, if the
definition has one, and otherwise as an argument. The definition supplies everything else.

A run stores the merged input, because every grant and every concurrency key reads it. It also
stores enough to take that input apart again, and each merge starts by doing so. No edit therefore
leaves a trace: after the edits A, B and A, a run has the input that it had before them.

    field of `Origin`   what it records
    default_args        the members of `payload` that are the job's
    omitted_args        the job's arguments that the trigger's own payload left out
    taken_args          the trigger's arguments, as it wrote them, that now fill parameters
    own_env             the variables of a command that are the trigger's

Input that cannot be read cannot be merged. It never counts as empty.
"""

import msgspec
from msgspec.structs import replace

from tocsin_node.core import param_values, payloads
from tocsin_node.core.model import JobSpec, Origin, Param
from tocsin_node.core.payloads import Arguments

# The payload of these handlers is not a JSON object of function arguments.
BUILT_IN_HANDLERS = frozenset({"shell", "http", "notify", "kubernetes"})
# As in the client's _owner_labels.py, which the state machine may not import.
_SIGNATURE_LABEL = "tocsin.signature"

type _Values = dict[str, object]


def signature_of(spec: JobSpec) -> str:
    """The digest of the parameters of a job's declared function; "" if it has none."""
    return dict(spec.labels).get(_SIGNATURE_LABEL, "")


def merged(origin: Origin, old: JobSpec, new: JobSpec) -> Origin | None:
    """A run's origin for the definition `new`, given its origin for `old`.

    Returns None if the input cannot be read, or if an argument is no valid value of the parameter
    that has its name.
    """
    if origin.payload is None and not origin.params:
        return origin
    if old.payload == new.payload and old.params == new.params:
        return origin
    if old.handler in BUILT_IN_HANDLERS or new.handler in BUILT_IN_HANDLERS:
        command = command_with_own_env(origin, new) if old.payload != new.payload else None
        return origin if command is None else replace(origin, payload=command)
    if payloads.is_opaque(origin.payload):
        return origin
    return _merged_arguments(origin, old, new)


def is_readable(origin: Origin, old: JobSpec, new: JobSpec) -> bool:
    """Whether `merged` can read all the payloads that it needs."""
    return None not in map(_read, (origin.payload, old.payload, new.payload))


def _read(payload: bytes | None) -> Arguments | None:
    return {} if payloads.is_opaque(payload) else payloads.arguments(payload)


def _merged_arguments(origin: Origin, old: JobSpec, new: JobSpec) -> Origin | None:
    values = _given_values(origin)
    lost = _lost_params(values, old, new)
    if origin.payload is None and not lost:
        return origin
    stored, before, after = map(_read, (origin.payload, old.payload, new.payload))
    if stored is None or before is None or after is None:
        return None

    own = _given_arguments(origin, stored)
    for name in lost:
        if _takes_argument(new, after, name):
            own[name] = msgspec.Raw(msgspec.json.encode(values.pop(name)))
    if origin.payload is None and not own:
        return origin

    taken: Arguments = {}
    for param in new.params:
        if param.name in own and param.name not in values:
            taken[param.name] = own.pop(param.name)
            values[param.name] = _value_of(param, taken[param.name])
    params = msgspec.json.encode(values) if values else b""
    if None in values.values() or len(params) > param_values.VALUES_BYTES_MAX:
        return None

    omitted = _omitted_args(origin, stored, old, before)
    not_from_job = {*own, *omitted, *(param.name for param in new.params)}
    defaults = {name: after[name] for name in after if name not in not_from_job}
    arguments = defaults | own
    is_same = origin.payload is not None and arguments == stored
    return replace(
        origin,
        payload=origin.payload if is_same else msgspec.json.encode(arguments),
        params=params,
        has_own_params=origin.has_own_params or (bool(params) and not origin.params),
        default_args=tuple(defaults),
        omitted_args=omitted,
        taken_args=msgspec.json.encode(taken) if taken else b"",
    )


def without_params_from_arguments(origin: Origin) -> Origin:
    """The origin with each value where its trigger put it, so that it can be triggered again."""
    stored = payloads.arguments(origin.payload) if origin.taken_args else None
    if stored is None:
        return origin
    values, taken = _given_values(origin), _taken(origin)
    return replace(
        origin,
        payload=msgspec.json.encode(stored | taken),
        params=msgspec.json.encode(values) if values else b"",
        taken_args=b"",
    )


def arguments_of(origin: Origin) -> Arguments | None:
    """The arguments that a run's trigger gave; None if they cannot be read."""
    stored = payloads.arguments(origin.payload)
    return None if stored is None else _given_arguments(origin, stored)


def _given_arguments(origin: Origin, stored: Arguments) -> Arguments:
    from_job = set(origin.default_args)
    own = {name: stored[name] for name in stored if name not in from_job}
    return own | _taken(origin)


def _given_values(origin: Origin) -> _Values:
    """The values that a trigger gave as parameters."""
    values, taken = msgspec.json.decode(origin.params or b"{}"), _taken(origin)
    return {name: values[name] for name in values if name not in taken}


def _taken(origin: Origin) -> Arguments:
    return msgspec.json.decode(origin.taken_args or b"{}", type=dict[str, msgspec.Raw])


def _lost_params(values: _Values, old: JobSpec, new: JobSpec) -> list[str]:
    """The parameters that a trigger has set, and that the new definition lacks."""
    kept = {param.name for param in new.params}
    gone = (param for param in old.params if param.name not in kept)
    return [param.name for param in gone if param_values.was_given(param, values)]


def _takes_argument(spec: JobSpec, arguments: Arguments, name: str) -> bool:
    """Whether a handler will use or refuse an argument, and so cannot silently ignore its value."""
    if payloads.is_opaque(spec.payload):
        return False
    return name in arguments or bool(signature_of(spec))


def _value_of(param: Param, argument: msgspec.Raw) -> object:
    """An argument as a parameter's value; None if the parameter does not allow it."""
    try:
        value = msgspec.json.decode(argument, type=str | int | float | bool)
    except msgspec.DecodeError, UnicodeError:
        return None
    text = param_values.text_of(value)
    return None if "\0" in text else param_values.allowed(param, text)


def _omitted_args(
    origin: Origin, stored: Arguments, old: JobSpec, before: Arguments
) -> tuple[str, ...]:
    """They stay left out, even if a definition in between lacks them."""
    if origin.payload is None:
        return ()
    present = {*stored, *(param.name for param in old.params)}
    return tuple(sorted({*origin.omitted_args, *(before.keys() - present)}))


def command_with_own_env(origin: Origin, spec: JobSpec) -> bytes | None:
    """A definition's command with the variables that a trigger gave. None if they do not fit."""
    if not origin.own_env or spec.handler != "shell":
        return None
    own, command = payloads.arguments(origin.payload), payloads.arguments(spec.payload)
    if own is None or command is None:
        return None
    given = _member(own, "env")
    env = _member(command, "env")
    secrets = _member(command, "secret_env")
    if given is None or env is None or secrets is None:
        return None
    reserved = {*secrets, *(f"TOCSIN_PARAM_{param.name.upper()}" for param in spec.params)}
    if not reserved.isdisjoint(origin.own_env):
        return None
    variables = env | {name: given[name] for name in origin.own_env if name in given}
    return msgspec.json.encode({**command, "env": variables})


def _member(command: Arguments, name: str) -> Arguments | None:
    return payloads.arguments(bytes(command.get(name, b"{}")))
