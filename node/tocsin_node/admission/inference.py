"""Infers the settings that a definition leaves out from those that it has, and records which.

The job's own setting wins, then the inferred one, then the cluster file's. A write takes two steps:

1. `job_spec` reads a job `as_written`, gives it the cluster's defaults, and lists what is `unset`.
2. `completed` infers better values for those.

A job that is read names its inferred settings. An edit sends them back, so they are inferred again.
A job from before schema 13 has no such list. It keeps its settings until it is deployed whole.
"""

from collections.abc import Callable, Iterable
from typing import Literal, NamedTuple

from msgspec.structs import replace

from tocsin._parts import LISTING
from tocsin.v1 import job_pb2
from tocsin_node.admission import (
    every_time,
    in_order,
    min_parts,
    run_days,
    shells,
    subscriptions,
    tasks,
)
from tocsin_node.admission.fields import duration_text
from tocsin_node.config import Config
from tocsin_node.core import dates
from tocsin_node.core.model import Inferred, JobSpec, Misfire, Overlap

REASONS = {
    "": "",
    **every_time.REASONS,
    **in_order.REASONS,
    **subscriptions.REASONS,
    **tasks.REASONS,
}


class _Setting(NamedTuple):
    text: Callable[[job_pb2.Job], str]  # its value as in a job file; "" if it is unset
    clear: Callable[[job_pb2.Job], None]


def _policy(field: str, values: Iterable[tuple[str, int]]) -> _Setting:
    words = {number: name.lower().removeprefix(f"{field}_") for name, number in values}
    words[0] = ""
    return _Setting(
        lambda job: words.get(getattr(job, field), "unknown"), lambda job: setattr(job, field, 0)
    )


def _backoff(field: Literal["initial_backoff", "max_backoff"]) -> _Setting:
    def text(job: job_pb2.Job) -> str:
        if not job.retry_policy.HasField(field):
            return ""
        length = getattr(job.retry_policy, field)
        return duration_text(length.seconds * 1_000 + length.nanos // 1_000_000)

    return _Setting(text, lambda job: job.retry_policy.ClearField(field))


# The settings whose inferred values are stored in their own fields, by their keys in a job file.
_SETTINGS = {
    "misfire": _policy("misfire_policy", job_pb2.MisfirePolicy.items()),
    "overlap": _policy("overlap_policy", job_pb2.OverlapPolicy.items()),
    "hold_key": _Setting(
        lambda job: str(job.hold_key).lower() if job.HasField("hold_key") else "",
        lambda job: job.ClearField("hold_key"),
    ),
    "max_attempts": _Setting(
        lambda job: str(job.retry_policy.max_attempts or ""),
        lambda job: job.retry_policy.ClearField("max_attempts"),
    ),
    "min_parts": _Setting(
        lambda job: str(job.min_parts) if job.HasField("min_parts") else "",
        lambda job: job.ClearField("min_parts"),
    ),
    "retry_initial": _backoff("initial_backoff"),
    "retry_max": _backoff("max_backoff"),
}


def as_written(job: job_pb2.Job) -> job_pb2.Job:
    """Returns a job without the inferred values that an edit has sent back unchanged."""
    if not job.inferred:
        return job
    written = job_pb2.Job()
    written.CopyFrom(job)
    values = {each.setting: each.value for each in job.inferred}
    for key, setting in _SETTINGS.items():
        if setting.text(job) == values.get(key):
            setting.clear(written)
    return written


def unset(written: job_pb2.Job, overlap: Overlap) -> tuple[Inferred, ...] | None:
    """The settings that a job leaves to the cluster. None if it keeps its earlier defaults.

    Args:
        overlap: the job's own policy, or else its default.
    """
    if written.has_earlier_defaults:
        return None
    keys = {"misfire", "overlap", *subscriptions.inferable(written)}
    if overlap is Overlap.IN_ORDER:
        keys.update(in_order.SETTINGS)
    if LISTING in written.parts.names:
        keys.add(min_parts.SETTING)
    settings = (Inferred(key) for key in sorted(keys) if not _SETTINGS[key].text(written))
    return (*settings, *run_days.unset_types(written), *subscriptions.unset_events(written))


def completed(spec: JobSpec, *, uses_time: bool) -> JobSpec:
    """Infers the settings that a result of `job_spec` leaves unset.

    Args:
        uses_time: the result of `every_time.has_placeholder` for the job's payload.
    """
    if spec.inferred is None:
        return spec
    spec = in_order.applied(run_days.with_types(spec))
    spec = min_parts.applied(spec)
    spec = subscriptions.applied(spec)
    spec = tasks.applied(spec)
    return every_time.applied(spec, uses_time=uses_time)


def completed_with_payload(spec: JobSpec) -> JobSpec:
    return completed(spec, uses_time=every_time.has_placeholder(spec.payload))


def with_new_listing(spec: JobSpec, before: JobSpec, sent: Callable[[], job_pb2.Job]) -> JobSpec:
    """Gives `min_parts` its default if an edit adds listed parts to a job with earlier defaults."""
    if before.is_listed or not spec.is_listed:
        return spec
    return spec if sent().HasField("min_parts") else min_parts.with_default(spec)


def with_earlier_hold(spec: JobSpec, before: JobSpec, sent: Callable[[], job_pb2.Job]) -> JobSpec:
    """Leaves it to a deploy, whose diff says so, to make a stored job hold its keys."""
    if not in_order.was_left_out(before):
        return spec
    is_edit = bool(sent().inferred)
    return in_order.without_hold(spec) if is_edit else spec


def after_edit(spec: JobSpec, before: JobSpec, config: Config) -> JobSpec:
    """Infers the policies of a job with earlier defaults, if an edit changes which times matter."""
    if spec.inferred is not None:
        return spec
    uses_time = every_time.has_placeholder(spec.payload)
    is_needed = every_time.reason(spec, uses_time=uses_time)
    was_needed = every_time.reason(before, uses_time=every_time.has_placeholder(before.payload))
    if spec.latest_only == before.latest_only and (was_needed or not is_needed):
        return spec
    spec = run_days.with_own_days(spec, before)
    # Any other value was chosen, or has just been.
    misfires, overlaps = [Misfire.LATEST], [Overlap.QUEUE_ONE]
    if spec.latest_only:
        misfires.append(Misfire.ALL)
        overlaps.append(Overlap.QUEUE_ALL)
    defaults = []
    if spec.misfire is before.misfire and spec.misfire in misfires:
        spec = replace(spec, misfire=Misfire(config.scheduler.misfire))
        defaults.append(Inferred("misfire"))
    if spec.overlap is before.overlap and spec.overlap in overlaps and not spec.needs:
        spec = replace(spec, overlap=Overlap(config.scheduler.overlap))
        defaults.append(Inferred("overlap"))
    return every_time.applied(replace(spec, inferred=tuple(defaults)), uses_time=uses_time)


def outdated(spec: JobSpec) -> list[str]:
    """The settings of a stored job that its next deploy changes, unless it names them."""
    if spec.inferred is not None:
        return []
    uses_time = every_time.has_placeholder(spec.payload)
    keys = every_time.outdated(spec, uses_time=uses_time) + in_order.outdated(spec)
    keys += min_parts.outdated(spec)
    keys += subscriptions.outdated(spec)
    keys += shells.outdated(spec)
    keys += tasks.outdated(spec)
    return [*keys, "params"] if dates.may_follow(spec) else keys


def is_same_choice(stored: JobSpec, spec: JobSpec) -> bool:
    """Whether a write need not store its list of inferred settings, if all values are equal.

    Naming a default, or leaving it out, is no change. So neither an export nor an upgrade makes
    every job differ from its file.
    """
    if spec.inferred is not None and outdated(stored):
        return False  # The deploy shows that the job's author wants the earlier values.
    is_same_need = stored.needs_every_time == spec.needs_every_time
    return is_same_need and _with_reason(stored) == _with_reason(spec)


def _with_reason(spec: JobSpec) -> list[str]:
    inferred = (each.setting for each in spec.inferred or () if each.reason)
    return [key for key in inferred if key in _SETTINGS]


def describe(proto: job_pb2.Job, spec: JobSpec) -> None:
    """Adds what was inferred to the message that has a definition's values."""
    for each in spec.inferred or ():
        if each == subscriptions.NO_EVENTS:
            continue  # Only a definition that has not been completed has it.
        # `latest_only` stays the job's own setting, and is only ever inferred to be false.
        value = "false" if each.setting == "latest_only" else _SETTINGS[each.setting].text(proto)
        proto.inferred.add(setting=each.setting, value=value, reason=REASONS[each.reason])
