"""Validates the parameters that a job declares, and the input that a trigger gives."""

import contextlib
import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

import msgspec

from tocsin import params as rules
from tocsin._convert.params import from_param
from tocsin.v1 import job_pb2
from tocsin.workers import shell_payload
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError
from tocsin_node.admission import run_days
from tocsin_node.admission.errors import Violations
from tocsin_node.core import dates, payloads
from tocsin_node.core.model import Extra, JobSpec, Param, Run
from tocsin_node.planning import days
from tocsin_node.schedule import BadSchedule, load_zone

DECLARED_BYTES_MAX = 32 * 1024


def declared(job: job_pb2.Job, field: str, faults: Violations) -> tuple[Param, ...]:
    if not job.params:
        return ()
    field = f"{field}.params"
    if len(job.params) > rules.PARAMS_MAX:
        faults.expected(field, f"{len(job.params)} parameters", f"at most {rules.PARAMS_MAX}")
        return ()
    if (size := sum(each.ByteSize() for each in job.params)) > DECLARED_BYTES_MAX:
        faults.expected(field, f"{size} bytes", f"at most {DECLARED_BYTES_MAX}")
        return ()
    if job.HasField("notify"):
        faults.add(field, "got a value, allowed: none when notify is set")
    found: dict[str, Param] = {}
    for number, message in enumerate(job.params):
        where = f"{field}[{number}]"
        try:
            rules.check(param := from_param(message))
            if zone := rules.today_zone(param):
                load_zone(zone)
            elif run_days.is_untyped_day(message):
                load_zone(rules.today_zone(rules.Param("day", default=message.default)) or "UTC")
        except (ValueError, BadSchedule) as error:
            faults.add(where, str(error))
            continue
        if param.name in found:
            faults.add(where, f"got {param.name} twice, allowed: each once")
        if param.default is None and (job.schedules or job.after or job.fixed_delay.ByteSize()):
            hint = "; give it one such as today" if param.type is rules.ParamType.DATE else ""
            faults.add(
                where, f"{param.name} needs a default, because the job starts by itself{hint}"
            )
        found[param.name] = Param(
            param.name,
            str(param.type),
            None if param.default is None or zone is not None else rules.text_of(param.default),
            tuple(map(rules.text_of, param.choices)),
            message.minimum if message.HasField("minimum") else None,
            message.maximum if message.HasField("maximum") else None,
            param.description,
            zone,
            rules.is_yesterday(param),
        )
    params = tuple(found.values())
    _encoded(_defaults(params), field, faults)
    return params


def given(spec: JobSpec, texts: Mapping[str, str], field: str, faults: Violations) -> bytes:
    """The values that a triggered run stores: those of `texts`. Their limit counts the defaults."""
    names = [param.name for param in spec.params]
    for name in sorted(texts.keys() - names)[: rules.PARAMS_MAX]:
        faults.expected(field, name, ", ".join(names) or "none; the job declares no parameters")
    values = _defaults(spec.params)
    for param in spec.params:
        if param.name in texts:
            try:
                values[param.name] = rules.allowed(_public(param), texts[param.name])
            except ValueError as error:
                faults.add(f"{field}.{param.name}", str(error))
        elif param.default is None and param.today_zone is None:
            faults.add(f"{field}.{param.name}", "this parameter is required")
    if values:
        _encoded(values, field, faults)
    own = {name: value for name, value in values.items() if name in texts}
    return rules.encoded(own) if own else b""


def values_of(run: Run) -> dict[str, rules.Value]:
    """The values of the parameters that a run's definition declares, in their order.

    After a retry with the current definition, the trigger may have stored others, or other types.
    """
    if run.stage.extra is Extra.AGED_INPUT:
        return {}
    params = run.template.params
    values, stored = _defaults(params), json.loads(run.origin.params or b"{}")
    for param in params:
        if param.name in stored:
            values[param.name] = stored[param.name]
            with contextlib.suppress(ValueError):  # before schema 7, a retry did not check them
                text = rules.text_of(stored[param.name])
                values[param.name] = rules.typed(rules.ParamType(param.type), text)
        elif param.today_zone is not None:
            values[param.name] = _day_of(run, param)
    return {param.name: values[param.name] for param in params if param.name in values}


def _day_of(run: Run, param: Param) -> str:
    found = dates.of_run(run, param)
    return days.resolved(run.template, found).isoformat()


def merged(
    spec: JobSpec,
    payload: bytes,
    args: str,
    env: Mapping[str, str],
    *,
    field: str,
    faults: Violations,
) -> bytes:
    """A payload with some of its arguments, or of its command's variables, replaced."""
    if args:
        changes, stored = _object(args.encode()), _object(payload or b"{}")
        if changes is None:
            faults.add(f"{field}args", "expected a JSON object")
        elif spec.handler in rules.BUILT_IN_HANDLERS or stored is None:
            faults.add(f"{field}args", "the job's payload is not a JSON object of arguments")
        else:
            payload = msgspec.json.encode(stored | changes)
    if env and spec.handler != shell_payload.HANDLER:
        faults.add(f"{field}env", "the job does not run a command")
    elif env:
        for name in (p.name for p in spec.params if f"TOCSIN_PARAM_{p.name.upper()}" in env):
            faults.add(f"{field}env", f"set {name} as a parameter, not as a variable")
        try:
            command = ShellPayload.from_json_bytes(payload)
            payload = replace(command, env={**command.env, **env}).to_json_bytes()
        except ShellPayloadError as error:
            faults.add(f"{field}env", str(error))
    return payload


def default_args(
    job_payload: bytes, override: bytes | None, named: Sequence[str], args: str
) -> tuple[str, ...]:
    """The arguments in a trigger's merged payload that come from the job."""
    members = _object(job_payload if override is None else override) or {}
    own = _object(args.encode()) or {}
    names = members if override is None else dict.fromkeys(named)
    return tuple(name for name in names if name in members and name not in own)


def take_arguments(
    spec: JobSpec,
    payload: bytes,
    texts: dict[str, str],
    from_job: Collection[str],
    *,
    field: str,
    faults: Violations,
) -> tuple[bytes, bytes]:
    """Moves each argument that has a parameter's name to `texts`.

    Returns the other arguments, and the trigger's own that have moved; see `Origin.taken_args`.

    Args:
        from_job: the arguments that the caller only copied from its idea of the job. They give way
            to a parameter's value or default.
    """
    if not spec.params or spec.handler in rules.BUILT_IN_HANDLERS:
        return payload, b""
    arguments = _object(payload or b"{}")
    if arguments is None:
        if not payloads.is_opaque(payload):  # A default could override one of its arguments.
            faults.add(field, "the job has parameters, so its arguments must be valid JSON")
        return payload, b""
    taken = {}
    named = [param for param in spec.params if param.name in arguments]
    for param in named:
        name, raw = param.name, arguments.pop(param.name)
        has_default = param.default is not None or param.today_zone is not None
        if name in from_job and (name in texts or has_default):
            continue
        try:
            text = rules.text_of(msgspec.json.decode(raw, type=str | int | float | bool))
        except msgspec.DecodeError, UnicodeError:
            faults.add(field, f"{name} is a parameter, so it must be text, a number or a boolean")
            continue
        if texts.setdefault(name, text) != text:
            faults.add(field, f"{name} has different values as an argument and as a parameter")
        if name not in from_job:
            taken[name] = raw
    others = msgspec.json.encode(arguments) if named else payload
    return others, msgspec.json.encode(taken) if taken else b""


def _object(data: bytes) -> dict[str, msgspec.Raw] | None:
    """The members of a JSON object, each with its text unchanged."""
    try:
        return msgspec.json.decode(data, type=dict[str, msgspec.Raw])
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None


def _defaults(params: tuple[Param, ...]) -> dict[str, Any]:
    return {
        param.name: rules.typed(rules.ParamType(param.type), param.default)
        for param in params
        if param.default is not None
    }


@lru_cache(maxsize=1_024)  # Building one checks all its choices.
def _public(param: Param) -> rules.Param:
    return rules.Param(
        param.name, param.type, choices=param.choices, minimum=param.minimum, maximum=param.maximum
    )


def _encoded(values: dict[str, Any], field: str, faults: Violations) -> bytes:
    data = rules.encoded(values)
    if len(data) > rules.VALUES_BYTES_MAX:
        faults.expected(field, f"{len(data)} bytes of values", f"at most {rules.VALUES_BYTES_MAX}")
    return data
