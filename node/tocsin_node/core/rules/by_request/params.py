"""Checks and adapts a run's input when the run switches to its job's current definition.

The checks repeat those that `tocsin.params` makes for a trigger. Rules cannot call that client
module, because it may change between releases and all replicas must get the same result. A test
checks that the two agree.
"""

import math
import re
from collections.abc import Sequence
from datetime import date

import msgspec
from msgspec.structs import replace

from tocsin_node.core import payloads, schemas, shares
from tocsin_node.core.model import JobSpec, Origin, Param, Run
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.policies import order
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.state import State

# The payload of these handlers is not a JSON object of function arguments.
BUILT_IN_HANDLERS = frozenset({"shell", "http", "notify", "kubernetes"})
_NUMBER_CHARS_MAX = 100
_VALUES_BYTES_MAX = 16 * 1024
_INTEGER = re.compile(r"[+-]?[0-9]{1,16}")
_NUMBER = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?")
_DATE = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")


def cannot_change_definition(state: State, run: Run) -> Reason | None:
    """Why a run cannot switch to its job's current definition; None if it can.

    If the run already has children, or was triggered for only some parts or hosts, the current
    definition must have the same parts, or select the same hosts.
    """
    spec = state.jobs[run.job].template
    is_split = run.origin.child is not None or (run.stage.family and run.stage.family.count)
    if (is_split or run.origin.only) and not children.may_take(state, run, spec):
        return Reason.PARTS_CHANGED
    if state.schema < schemas.CHECKED_PARAMS:
        return None
    filled = _with_params(state, run)
    if not fits(filled, spec):
        return Reason.PARAMS_CHANGED
    origin = _with_args(state, filled)
    if order.divides_line(state, run, replace(run, template=spec, origin=origin)):
        return Reason.KEY_CHANGED
    added_bytes = origin.input_bytes - run.origin.input_bytes
    is_full = capacity.refusal(state, shares.PAYLOADS, run.name, added_bytes) is not None
    return Reason.QUOTA_EXCEEDED if is_full else None


def current_origin(state: State, run: Run) -> Origin:
    """Returns a run's `origin` with its input adapted to the job's current definition."""
    filled = _with_params(state, run)
    if run.origin.child is not None:
        return replace(run.origin, params=filled.origin.params)
    return _with_args(state, filled)


def _with_params(state: State, run: Run) -> Run:
    if state.schema < schemas.ARGS_FILL_PARAMS:
        return run
    if (child := run.origin.child) is not None and state.schema >= schemas.PARTS_KEEP_INPUT:
        parent = state.runs.get(child.parent, run).origin  # It holds the arguments of its children.
        origin = replace(run.origin, payload=parent.payload, default_args=parent.default_args)
        run = replace(run, origin=origin)
    filled = with_args_as_params(run, state.jobs[run.job].template)
    if filled.origin.params and not run.origin.params and state.schema >= schemas.DECIDES_AGAIN:
        return replace(filled, origin=replace(filled.origin, has_own_params=True))
    return filled


def _with_args(state: State, run: Run) -> Origin:
    job = state.jobs[run.job]
    if (
        state.schema < schemas.CURRENT_DEFAULT_ARGS
        or run.payload is None
        or run.version == job.version
    ):
        return run.origin
    return with_current_args(run, state.spec_of(run), job.spec)


def fits(run: Run, spec: JobSpec) -> bool:
    """Whether a definition accepts the values and arguments that a run was triggered with."""
    if spec.params == run.template.params:
        return True
    values = msgspec.json.decode(run.origin.params or b"{}")
    arguments = {} if spec.handler in BUILT_IN_HANDLERS else given_arguments(run)
    declared = {param.name for param in run.template.params}
    if _seems_renamed(run.template.params, spec.params, values):
        return False  # the new parameter's default would silently replace the trigger's value
    for param in spec.params:
        if param.today_zone is not None and param.name not in values:
            if param.name not in declared and param.name in arguments:
                # The new parameter defaults to the run's date, which would override the argument of
                # the same name that the trigger gave.
                return False
            continue
        text = _text(values[param.name]) if param.name in values else param.default
        if text is None or (value := allowed(param, text)) is None:
            return False
        if param.name not in declared and arguments.get(param.name, value) != value:
            # The new parameter would override an argument of the same name that the trigger gave.
            return False
    return True


def with_args_as_params(run: Run, spec: JobSpec) -> Run:
    """Turns the arguments that a run's trigger gave into the new parameters of the same names.

    It changes nothing if one of them is no valid value, so that `fits` refuses the run.
    """
    origin, old = run.origin, run.template
    if origin.payload is None or spec.params == old.params:
        return run
    if old.handler in BUILT_IN_HANDLERS or spec.handler in BUILT_IN_HANDLERS:
        return run
    arguments, declared = given_arguments(run), {param.name for param in old.params}
    moved = {}
    for param in spec.params:
        if param.name in arguments and param.name not in declared:
            given = arguments[param.name]
            if not isinstance(given, str | int | float) or "\0" in (text := _text(given)):
                return run
            moved[param.name] = allowed(param, text)
    values = msgspec.json.encode(msgspec.json.decode(origin.params or b"{}") | moved)
    if not moved or None in moved.values() or len(values) > _VALUES_BYTES_MAX:
        return run
    members = payloads.members(origin.payload, msgspec.Raw) or {}
    payload = msgspec.json.encode({name: members[name] for name in members if name not in moved})
    return replace(run, origin=replace(origin, payload=payload, params=values))


def dropped(run: Run, spec: JobSpec) -> str:
    """The first parameter that a run's trigger set and that a definition lacks; "" if none."""
    if spec.params == run.template.params or not run.origin.params:
        return ""
    values, kept = msgspec.json.decode(run.origin.params), {param.name for param in spec.params}
    gone = (param for param in run.template.params if param.name not in kept)
    return next((param.name for param in gone if _was_given(param, values)), "")


def has_own_input(run: Run, spec: JobSpec) -> bool:
    """Whether a run's trigger gave it other input than a scheduled run of `spec`, its own, gets."""
    return is_other_input(spec, msgspec.json.decode(run.origin.params or b"{}"), run.payload)


def is_other_input(spec: JobSpec, values: dict[str, object], payload: bytes | None) -> bool:
    """Whether a trigger's parameters or payload differ from the defaults of a definition."""
    if any(_was_given(param, values) for param in spec.params):
        return True
    if payload in (None, spec.payload):
        return False
    arguments = payloads.members(payload, object)
    return arguments is None or arguments != payloads.members(spec.payload, object)


def possibly_defaulted(run: Run, spec: JobSpec) -> str:
    """The first parameter whose stored value may be a default that `spec` lacks; "" if none."""
    if run.origin.has_own_params or not run.origin.params or spec.params == run.template.params:
        return ""
    values, current = msgspec.json.decode(run.origin.params), {p.name: p for p in spec.params}
    for param in run.template.params:
        is_default = param.name in values and not _was_given(param, values)
        if is_default and current.get(param.name, param).default != param.default:
            return param.name
    return ""


def required(spec: JobSpec) -> str:
    """The name of the first parameter that has no default; "" if there is none."""
    without = (each for each in spec.params if each.default is None and each.today_zone is None)
    return next((param.name for param in without), "")


def _seems_renamed(old: Sequence[Param], new: Sequence[Param], values: dict[str, object]) -> bool:
    """Whether an edit seems to have renamed a parameter that the trigger set.

    It seems so if that parameter is gone, and a new parameter has the same type and default.
    """
    kept = {param.name for param in old} & {param.name for param in new}
    added = {(param.type, param.default) for param in new if param.name not in kept}
    return any(
        param.name not in kept
        and (param.type, param.default) in added
        and _was_given(param, values)
        for param in old
    )


def _was_given(param: Param, values: dict[str, object]) -> bool:
    """Whether a run has a value for a parameter, other than its default."""
    default = None if param.default is None else _typed(param.type, param.default)
    return values.get(param.name, default) != default


def allowed(param: Param, text: str) -> str | float | None:
    """Parses a parameter's value. Returns None if it violates the type, choices or bounds."""
    value = _typed(param.type, text)
    if value is None or (
        param.choices and value not in [_typed(param.type, choice) for choice in param.choices]
    ):
        return None
    if isinstance(value, str):
        return value
    is_low = param.minimum is not None and value < param.minimum
    is_high = param.maximum is not None and value > param.maximum
    return None if is_low or is_high else value


def _typed(kind: str, text: str) -> str | float | None:
    if kind == "INTEGER":
        return int(text) if _INTEGER.fullmatch(text) and abs(int(text)) < 2**53 else None
    if kind == "NUMBER":
        if len(text) > _NUMBER_CHARS_MAX:
            return None
        if not _NUMBER.fullmatch(text) or not math.isfinite(float(text)):
            return None
        return int(text) if _INTEGER.fullmatch(text) else float(text)
    if kind == "BOOLEAN":
        return {"true": True, "false": False}.get(text.lower())
    if kind == "DATE":
        try:
            return text if _DATE.fullmatch(text) and date.fromisoformat(text) else None
        except ValueError:
            return None
    return text


def _text(value: object) -> str:
    return value if isinstance(value, str) else str(value).lower()


def given_arguments(run: Run) -> dict[str, object]:
    """The arguments that a run's trigger gave."""
    members = payloads.members(run.origin.payload, object) or {}
    for name in run.origin.default_args:
        members.pop(name, None)
    return members


def with_current_args(run: Run, old: JobSpec, new: JobSpec) -> Origin:
    """Returns a run's origin with its arguments updated from definition `old` to `new`.

    Arguments that the trigger gave are kept, and all other arguments come from `new`. If the
    trigger's payload omitted an argument that `old` has, that argument is still omitted.
    """
    origin = run.origin
    if origin.payload is None or old.payload == new.payload:
        return origin
    if (command := with_own_env(origin, new)) is not None:
        return replace(origin, payload=command)
    if old.handler in BUILT_IN_HANDLERS or new.handler in BUILT_IN_HANDLERS:
        return origin
    own, before, after = (
        payloads.members(each, msgspec.Raw) for each in (origin.payload, old.payload, new.payload)
    )
    if own is None or before is None or after is None:
        return origin
    omitted = before.keys() - own.keys()
    for name in origin.default_args:
        own.pop(name, None)
    defaults = {name: after[name] for name in after if name not in own and name not in omitted}
    if not defaults and not origin.default_args:
        return origin
    payload = msgspec.json.encode(defaults | own)
    return replace(origin, payload=payload, default_args=tuple(defaults))


def with_own_env(origin: Origin, spec: JobSpec) -> bytes | None:
    """A definition's command with the variables that a trigger gave. None if they do not fit."""
    if not origin.own_env or spec.handler != "shell":
        return None
    own, command = payloads.members(origin.payload, object), payloads.members(spec.payload, object)
    if own is None or command is None:
        return None
    given, env, secrets = own.get("env"), command.get("env", {}), command.get("secret_env", {})
    if not (isinstance(given, dict) and isinstance(env, dict) and isinstance(secrets, dict)):
        return None
    taken = {*secrets, *(f"TOCSIN_PARAM_{param.name.upper()}" for param in spec.params)}
    if not taken.isdisjoint(origin.own_env):
        return None
    variables = env | {name: given[name] for name in origin.own_env}
    return msgspec.json.encode(command | {"env": variables})
