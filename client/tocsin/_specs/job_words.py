"""Converts a job to the keys and values of a job file, for `tocsin job diff` and `job export`.

This is the inverse of `job_documents`.
"""

import base64
import contextlib
import functools
import json
import operator
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any

import yaml

from tocsin import _scripts
from tocsin._specs.job_documents import BadDocuments
from tocsin._specs.job_fields import ATTRIBUTE_FIELDS
from tocsin._specs.job_parts import lists_in_payload
from tocsin._specs.read_back import read_back
from tocsin._specs.simple_yaml import Writer
from tocsin._specs.subscription_words import event_names
from tocsin._specs.times import shown_duration, shown_instant
from tocsin.params import today_zone
from tocsin.schedule import At, Cron, Every, Schedule
from tocsin.types import Job, OverlapPolicy
from tocsin.workers.http_payload import HANDLER as HTTP_HANDLER
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.kubernetes_payload import HANDLER as KUBERNETES_HANDLER
from tocsin.workers.kubernetes_payload import KubernetesPayloadError, read_template
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError

NOTHING = "-"
_UNSET: tuple[object, ...] = (None, "", [], {})
# Some readers take such text for a number or null, unless it is quoted.
_LOOKS_TYPED = re.compile(r"[-+0-9.eE]+|None|NONE")
_OTHER_LINE_BREAK = re.compile("[\x85\u2028\u2029]")

_BLANK = Job(name="", handler="")
_values = operator.attrgetter(*(field.path[0] for field in ATTRIBUTE_FIELDS))


def words_of(job: Job) -> dict[str, str]:
    """The display text for each job file key, with `-` for an unset one.

    Of the keys that describe what to run, only those that apply to this job are included.
    """
    values = {
        "schedules": None,
        "after": None,
        **_work(job),
        **{field.key: None for field in ATTRIBUTE_FIELDS},
        **_differences(job, _BLANK),
    }  # in this order
    if job.notify is not None and job.notify.events:
        values["notify_on"] = sorted(event_names(job.notify))
    return {key: _text(value) for key, value in values.items()}


def name_for_defaults(job: str) -> str:
    """A name under which to ask for defaults. The job's own would return its stored timeout."""
    return f"{job.partition('/')[0]}/tocsin-defaults"


def document_of(job: Job, defaults: Job | None = None) -> dict[str, Any]:
    """Converts a job to a document that reads back as exactly the same definition.

    Args:
        defaults: a job with the cluster's defaults. Values that equal them are omitted.
            Those that the cluster has inferred always are.

    Raises:
        ValueError: no document can express the job; the message says why.
    """
    job = _with_own_shell(with_own_days(job))
    chosen = _chosen_policies(job)
    left_out = {each.setting for each in job.inferred if each.reason or defaults is not None}
    if job.overlap_policy is OverlapPolicy.IN_ORDER and job.uid and job.hold_key is None:
        # The stored job holds no keys, but one from a file would.
        job = replace(job, hold_key=False)
    written = {
        key: value
        for key, value in _differences(job, defaults or _BLANK, always=chosen).items()
        if value not in _UNSET and key not in left_out
    }
    for key, required in (("on_excluded", job.exclusions), ("max_per_key", job.concurrency_key)):
        if not required:
            written.pop(key, None)
    if lists_in_payload(job):
        written.pop("parts", None)
    why = ""
    for work in _work_forms(job):
        document = {"job": job.name, **work, **written}
        try:
            read = read_back(document, dumped)
        except BadDocuments as error:
            why = why or str(error)
            continue
        if (read.handler, read.payload) == (job.handler, job.payload):
            return document
    raise ValueError(f"job {job.name} cannot be written as a document: {why}")


def _with_own_shell(job: Job) -> Job:
    """Names the shell of a payload that was stored without one, as a deploy would add another."""
    members = _scripts.read(job.payload) if job.handler == SHELL_HANDLER else None
    if members is None or _scripts.settled(job.payload, is_edit=False) == job.payload:
        return job
    return replace(job, payload=_scripts.encode({"shell": _scripts.PLAIN_SHELL} | members))


def with_own_days(job: Job) -> Job:
    """Names the zone of `today` for a stored job that does not yet take its upstream run's day."""
    if "params" not in job.outdated_defaults:
        return job
    zone = getattr(job.schedules[0], "time_zone", "UTC") if job.schedules else "UTC"
    params = (
        replace(each, default=f"{each.default} in {zone}") if today_zone(each) == "" else each
        for each in job.params
    )
    return replace(job, params=tuple(params))


def _chosen_policies(job: Job) -> Sequence[str]:
    """The policies to write even if they equal the defaults, since others might be inferred."""
    keys = [*job.outdated_defaults] if job.has_earlier_defaults else ["misfire", "overlap"]
    if job.needs:
        keys.append("overlap")  # With needs, the default is another.
    if job.notify is not None:
        keys += ["max_attempts", "retry_initial", "retry_max"]
    elif job.overlap_policy is OverlapPolicy.IN_ORDER:
        keys.append("max_attempts")
    if job.handler == KUBERNETES_HANDLER:
        keys.append("lease")
    return keys


def dumped(document: Mapping[str, Any]) -> str:
    """A document in YAML."""
    return _WRITER.dump(document)


class _Dumper(yaml.SafeDumper):
    """Writes repeated values in full, because job files do not allow aliases."""

    def ignore_aliases(self, data: Any) -> bool:
        return True


def _represented(dumper: yaml.SafeDumper, text: str) -> yaml.ScalarNode:
    """Writes multi-line text as a block, and quotes text that looks like a number or null."""
    style = "|" if "\n" in text.strip() else "'" if _LOOKS_TYPED.fullmatch(text) else None
    if _OTHER_LINE_BREAK.search(text):
        style = '"'  # YAML reads these as line breaks unless they are escaped.
    return dumper.represent_scalar("tag:yaml.org,2002:str", text, style=style)


_Dumper.add_representer(str, _represented)
_WRITER = Writer(_Dumper, width=96)


def _work_forms(job: Job) -> Iterator[dict[str, Any]]:
    """The ways to write the handler and payload, most readable first. Some are lossy."""
    work = dict(_work(job))
    for key in ("args", "http", "kubernetes"):
        if key in work:
            work[key] = _reduced(json.loads(work[key])) if key == "http" else json.loads(work[key])
    if "payload" not in work:
        yield {key: value for key, value in work.items() if value}
    if not job.payload.startswith(b"@"):  # in a job file, that would name a file to read
        yield {"handler": job.handler, "payload": job.payload.decode("utf-8", "replace")}
    yield {"handler": job.handler, "payload_base64": base64.b64encode(job.payload).decode()}


def _reduced(request: Any) -> Any:
    """An HTTP request without the fields that have their default values."""
    if not isinstance(request, dict):
        return request
    usual = _usual_request()
    return {key: value for key, value in request.items() if usual.get(key, ...) != value}


@functools.cache
def _usual_request() -> Any:
    return json.loads(HttpPayload(url="http://x", timeout_s=None).to_json_bytes())


def _differences(job: Job, other: Job, always: Collection[str] = ()) -> dict[str, Any]:
    """The written form of a job's schedules and attributes, where another job's differs.

    Most attributes are equal, and comparing them is cheaper than writing them.
    """
    written = {}
    if job.schedules != other.schedules:
        written["schedules"] = [written_schedule(schedule) for schedule in job.schedules]
    for field, own, others in zip(ATTRIBUTE_FIELDS, _values(job), _values(other), strict=True):
        if field.key in always:
            written[field.key] = field.written(job)
        elif own != others and (value := field.written(job)) != field.written(other):
            written[field.key] = value
    return written


def payload_words(job: Job) -> str:
    """The payload as it is stored."""
    return _text(job.payload.decode("utf-8", "replace"))


def input_words(handler: str, payload: bytes) -> dict[str, str]:
    """A run's input, as display text by job file key."""
    if not payload:
        return {}
    work = _work(Job(name="", handler=handler, payload=payload))
    return {key: _text(value) for key, value in work.items() if key != "handler"}


def _work(job: Job) -> Mapping[str, Any]:
    """The handler and payload as job file keys."""
    if job.handler == SHELL_HANDLER:
        try:
            shell = ShellPayload.from_json_bytes(job.payload)
        except ShellPayloadError:
            shell = None  # not a valid shell payload, so show it unparsed
        if shell is not None and shell.stdin is None:
            # Without `shell`, a `#!` line would count when the job is applied again.
            overrides = not shell.shebang and _scripts.interpreter(shell.command)
            is_default = shell.shell == _scripts.default_shell(shell.command) and not overrides
            said = {
                "command": shell.command,
                "parts_command": shell.parts_command,
                "shell": "" if is_default else shell.shell,
                "env": dict(shell.env),
                "cwd": shell.cwd,
                "secret_env": dict(shell.secret_env),
                "user": shell.user,
                "background": "" if shell.background == "leave" else shell.background,
                "kill_grace": shell.kill_grace_s is not None
                and shown_duration(timedelta(seconds=shell.kill_grace_s)),
                "snooze": shell.snooze_s and shown_duration(timedelta(seconds=shell.snooze_s)),
                "snooze_exit_code": shell.snooze_exit_code,
            }
            return {key: value for key, value in said.items() if value}
    text = job.payload.decode("utf-8", "replace")
    if job.handler == HTTP_HANDLER:
        return {"http": text}
    if job.handler == KUBERNETES_HANDLER:
        with contextlib.suppress(KubernetesPayloadError):  # A program may use this name too.
            read_template(job.payload)
            return {"kubernetes": text}
    if not text:
        return {"handler": job.handler}
    return {"handler": job.handler, "args" if _is_object(text) else "payload": text}


def _is_object(text: str) -> bool:
    try:
        return isinstance(json.loads(text), dict)
    except ValueError, RecursionError:
        return False


def written_schedule(schedule: Schedule) -> dict[str, str]:
    """A schedule as the keys and values of a job file."""
    if isinstance(schedule, At):
        return {"at": shown_instant(schedule.time)}
    if isinstance(schedule, Every):
        said = {"every": shown_duration(schedule.interval)}
    else:
        assert isinstance(schedule, Cron)
        said = {"cron": schedule.expr, "tz": schedule.time_zone or "UTC"}
        for key, rule in (("dst_gap", schedule.dst_gap), ("dst_fold", schedule.dst_fold)):
            if rule is not next(iter(type(rule))):
                said[key] = rule.lower()
    for key, time in (("start", schedule.start_time), ("end", schedule.end_time)):
        if time is not None:
            said[key] = shown_instant(time)
    return said


def _text(value: Any) -> str:
    if isinstance(value, list | dict) and value:
        shown = yaml.safe_dump(
            value, default_flow_style=True, sort_keys=False, allow_unicode=True, width=1 << 30
        )
        return str(shown).strip()
    return NOTHING if value in _UNSET else str(value)
