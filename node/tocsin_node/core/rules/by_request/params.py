"""Decides whether a run's input fits its job's current definition. core/given.py merges the two."""

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from tocsin_node.core import given, payloads, schemas, shares
from tocsin_node.core.model import JobSpec, Origin, Param, Run
from tocsin_node.core.param_values import allowed, text_of, was_given
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.by_request import rewritten_input
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.policies import order
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.state import State


def cannot_change_definition(state: State, run: Run) -> Reason | None:
    """Why a run cannot switch to its job's current definition; None if it can.

    If the run already has children, or was triggered for only some parts or hosts, the current
    definition must have the same parts, or select the same hosts.
    """
    job = state.jobs[run.job]
    spec = job.template
    is_split = run.origin.child is not None or (run.stage.family and run.stage.family.count)
    if (is_split or run.origin.only) and not children.may_take(state, run, spec):
        return Reason.PARTS_CHANGED
    if state.schema < schemas.CHECKED_PARAMS:
        return None
    if state.schema < schemas.KEEPS_GIVEN_INPUT:
        filled = rewritten_input.with_params(state, run)
        origin = rewritten_input.with_args(state, filled)
    elif (merged := with_input_for(state, run, job.spec)) is not None:
        filled, origin = merged, merged.origin
    else:
        return Reason.PARAMS_CHANGED
    if not fits(state, filled, spec):
        return Reason.PARAMS_CHANGED
    if order.divides_line(state, run, replace(run, template=spec, origin=origin)):
        return Reason.KEY_CHANGED
    added_bytes = origin.input_bytes - run.origin.input_bytes
    is_full = capacity.refusal(state, shares.PAYLOADS, run.name, added_bytes) is not None
    return Reason.QUOTA_EXCEEDED if is_full else None


def current_origin(state: State, run: Run) -> Origin:
    """A run's `origin` for its job's current definition. Check first that the run can take that."""
    if state.schema < schemas.KEEPS_GIVEN_INPUT:
        return rewritten_input.current_origin(state, run)
    merged = with_input_for(state, run, state.jobs[run.job].spec)
    return (merged or run).origin


def with_input_for(state: State, run: Run, spec: JobSpec) -> Run | None:
    """The run with its own definition, but its input for `spec`; None if they cannot be merged."""
    if state.schema < schemas.KEEPS_GIVEN_INPUT:
        return rewritten_input.with_args_as_params(run, spec)
    child = run.origin.child
    # A parent holds the arguments of its children.
    whole = run if child is None else state.runs.get(child.parent, run)
    origin = given.merged(whole.origin, state.spec_of(whole), spec)
    if origin is None:
        return None
    if child is not None:
        origin = replace(run.origin, params=origin.params)
    return replace(run, origin=origin)


def takes_own_env(state: State, origin: Origin, spec: JobSpec) -> bool:
    """Whether a definition's command can take the variables that a trigger gave."""
    if state.schema < schemas.KEEPS_GIVEN_INPUT:
        return rewritten_input.with_own_env(origin, spec) is not None
    return given.command_with_own_env(origin, spec) is not None


def fits(state: State, run: Run, spec: JobSpec) -> bool:
    """Whether a definition's parameters accept the input of a run from `with_input_for`."""
    if spec.params == run.template.params:
        return True
    values = msgspec.json.decode(run.origin.params or b"{}")
    arguments: dict[str, object] = {}  # those that could not become parameters
    if state.schema < schemas.KEEPS_GIVEN_INPUT and spec.handler not in given.BUILT_IN_HANDLERS:
        arguments = rewritten_input.given_arguments(run)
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
        text = text_of(values[param.name]) if param.name in values else param.default
        if text is None or (value := allowed(param, text)) is None:
            return False
        if param.name not in declared and arguments.get(param.name, value) != value:
            # The new parameter would override an argument of the same name that the trigger gave.
            return False
    return True


def dropped(run: Run, spec: JobSpec) -> str:
    """The first parameter that a run's trigger set and that a definition lacks; "" if none."""
    if spec.params == run.template.params or not run.origin.params:
        return ""
    values, kept = msgspec.json.decode(run.origin.params), {param.name for param in spec.params}
    gone = (param for param in run.template.params if param.name not in kept)
    return next((param.name for param in gone if was_given(param, values)), "")


def has_own_input(run: Run, spec: JobSpec) -> bool:
    """Whether a run's trigger gave it other input than a scheduled run of `spec`, its own, gets."""
    return is_other_input(spec, msgspec.json.decode(run.origin.params or b"{}"), run.payload)


def is_other_input(spec: JobSpec, values: dict[str, object], payload: bytes | None) -> bool:
    """Whether a trigger's parameters or payload differ from the defaults of a definition."""
    if any(was_given(param, values) for param in spec.params):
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
        is_default = param.name in values and not was_given(param, values)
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
        param.name not in kept and (param.type, param.default) in added and was_given(param, values)
        for param in old
    )
