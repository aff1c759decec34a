"""Infers that a job needs a run for every scheduled time, and gives it the policies for that."""

import re

from msgspec.structs import replace

from tocsin_node.admission.errors import RequestError, refuse_field
from tocsin_node.core.model import (
    DAY_MS,
    Inferred,
    JobSpec,
    Misfire,
    OnExcluded,
    Overlap,
    Schedule,
    ScheduleKind,
)

REASONS = {
    "latest_only": "it is not latest-only",
    "day": "a parameter defaults to the run's day",
    "placeholder": "its payload uses the nominal time",
    "listed": "it has listed parts",
    "misfire": "it sets misfire: all",
    "overlap": "its overlap policy queues every time",
}
_NOMINAL_TIME = re.compile(rb"TOCSIN_NOMINAL_TIME|\{\{\s*nominal_time\s*\}\}")
_COVERED_TIMES = re.compile(rb"TOCSIN_COVERS_|\{\{\s*covers_")
_ONE_TIME_OF_DAY = re.compile(
    r"(?:\d+\s+){2,3}\S+\s+\S+\s+\S+|@(?:daily|midnight|weekly|monthly|yearly|annually)"
)
_QUEUEING = Overlap.QUEUE_ALL, Overlap.IN_ORDER
_DROPPING = Overlap.QUEUE_ONE, Overlap.SKIP, Overlap.CANCEL_RUNNING


def has_placeholder(payload: bytes) -> bool:
    """Whether a payload uses a run's nominal time, and not the period that the run covers."""
    return bool(_NOMINAL_TIME.search(payload)) and not _COVERED_TIMES.search(payload)


def reason(spec: JobSpec, *, uses_time: bool) -> str:
    """The key in `REASONS` for why a job needs every time; "" if it does not.

    Args:
        uses_time: the result of `has_placeholder` for its payload.
    """
    return next(iter(_reasons(spec, uses_time=uses_time)), "")


def _reasons(spec: JobSpec, *, uses_time: bool) -> list[str]:
    if spec.latest_only or not (spec.schedules or spec.after):
        return []
    shown_by = {
        "latest_only": spec.latest_only is False,
        "day": any(param.today_zone is not None for param in spec.params),
        "placeholder": uses_time,
        "listed": spec.is_listed,
        "misfire": spec.misfire is Misfire.ALL and not spec.infers("misfire"),
        "overlap": spec.overlap in _QUEUEING and _is_chosen_overlap(spec),
    }
    return list(filter(shown_by.get, shown_by))


def _is_chosen_overlap(spec: JobSpec) -> bool:
    if spec.inferred is None:
        return not spec.needs  # `needs` implies `queue_all`.
    return spec.overlap is Overlap.IN_ORDER or not spec.infers("overlap")


def applied(spec: JobSpec, *, uses_time: bool) -> JobSpec:
    """Replaces each default that would merge or drop times, if the job needs every time."""
    why = reason(spec, uses_time=uses_time)
    if not why or (spec.latest_only is None and own_merging_policies(spec)):
        return spec
    changed = [] if why == "latest_only" else ["latest_only"]
    if spec.schedules and spec.infers("misfire") and spec.misfire is not Misfire.ALL:
        spec = replace(spec, misfire=Misfire.ALL)
        changed.append("misfire")
    if spec.schedules and spec.infers("overlap") and spec.overlap in _DROPPING:
        spec = replace(spec, overlap=Overlap.QUEUE_ALL)
        changed.append("overlap")
    if _needs_only_each_day(spec, uses_time=uses_time):
        spec = replace(spec, merges_days=True)
    return with_reasons(spec, dict.fromkeys(changed, why))


def _needs_only_each_day(spec: JobSpec, *, uses_time: bool) -> bool:
    """Whether a job has several times a day, which are the same work; see `same_day` in core."""
    if _reasons(spec, uses_time=uses_time) != ["day"] or not spec.infers("overlap"):
        return False
    # A time that a calendar has delayed would delay those that it covered.
    if spec.overlap is not Overlap.QUEUE_ALL or spec.on_excluded is OnExcluded.NEXT:
        return False
    return len(spec.schedules) > 1 or any(map(_repeats_within_a_day, spec.schedules))


def _repeats_within_a_day(schedule: Schedule) -> bool:
    if schedule.kind is ScheduleKind.CRON:
        return not _ONE_TIME_OF_DAY.fullmatch(schedule.cron.strip())
    return 0 < schedule.every_ms < DAY_MS


def with_reasons(spec: JobSpec, reasons: dict[str, str]) -> JobSpec:
    """Records settings as inferred, each with its reason."""
    known = {each.setting: each.reason for each in spec.inferred or ()} | reasons
    return replace(spec, inferred=tuple(Inferred(*each) for each in sorted(known.items())))


def own_merging_policies(spec: JobSpec) -> dict[str, str]:
    """The policies that let one run cover several times, unless they are known to be defaults."""
    policies: dict[str, str] = {}
    if spec.schedules and spec.misfire is Misfire.LATEST and not spec.infers("misfire"):
        policies["misfire"] = spec.misfire.value
    if spec.schedules and spec.overlap is Overlap.QUEUE_ONE and not spec.infers("overlap"):
        policies["overlap"] = spec.overlap.value
    return policies


def outdated(spec: JobSpec, *, uses_time: bool) -> list[str]:
    """The settings of a job with earlier defaults that `applied` changes, if they are defaults."""
    if not reason(spec, uses_time=uses_time):
        return []
    return list(own_merging_policies(spec)) or ([] if spec.needs_every_time else ["latest_only"])


def contradiction(spec: JobSpec, before: JobSpec | None) -> RequestError | None:
    """Refuses `latest_only: false` with a merging policy, unless the stored job has both too."""
    if spec.latest_only is not False or spec.inferred is None:
        return None
    known = own_merging_policies(before) if before and before.latest_only is False else {}
    for key, value in own_merging_policies(spec).items():
        if key not in known:
            allowed = (
                f"a policy that gives each time its own run, because the job is not latest-only; "
                f"leave {key} out, or set latest_only: true if one run can cover several times"
            )
            return refuse_field(f"job.{key}_policy", value, allowed)
    return None
