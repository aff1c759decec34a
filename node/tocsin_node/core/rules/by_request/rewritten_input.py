"""How an edit adapted a run's input before `KEEPS_GIVEN_INPUT`. core/given.py does so now.

These rules forgot that a parameter had been an argument, and took a payload with many brackets for
an empty one. They stay because old journals need them.
"""

import msgspec
from msgspec.structs import replace

from tocsin_node.core import payloads, schemas
from tocsin_node.core.given import BUILT_IN_HANDLERS
from tocsin_node.core.model import JobSpec, Origin, Run
from tocsin_node.core.param_values import VALUES_BYTES_MAX, allowed, text_of
from tocsin_node.core.store.state import State


def current_origin(state: State, run: Run) -> Origin:
    filled = with_params(state, run)
    if run.origin.child is not None:
        return replace(run.origin, params=filled.origin.params)
    return with_args(state, filled)


def with_params(state: State, run: Run) -> Run:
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


def with_args(state: State, run: Run) -> Origin:
    job = state.jobs[run.job]
    if (
        state.schema < schemas.CURRENT_DEFAULT_ARGS
        or run.payload is None
        or run.version == job.version
    ):
        return run.origin
    return with_current_args(run, state.spec_of(run), job.spec)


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
            if not isinstance(given, str | int | float) or "\0" in (text := text_of(given)):
                return run
            moved[param.name] = allowed(param, text)
    values = msgspec.json.encode(msgspec.json.decode(origin.params or b"{}") | moved)
    if not moved or None in moved.values() or len(values) > VALUES_BYTES_MAX:
        return run
    members = payloads.members(origin.payload, msgspec.Raw) or {}
    payload = msgspec.json.encode({name: members[name] for name in members if name not in moved})
    return replace(run, origin=replace(origin, payload=payload, params=values))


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
