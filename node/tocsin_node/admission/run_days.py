"""The settings and defaults that decide a run's day."""

from msgspec.structs import replace

from tocsin import params as rules
from tocsin.v1 import job_pb2
from tocsin_node.admission.errors import Violations
from tocsin_node.core import dates, schemas
from tocsin_node.core.model import Inferred, JobSpec, Param
from tocsin_node.schedule import BadSchedule, load_zone

_UNTYPED = "type of "  # begins the `Inferred` of such a parameter, until `with_types` removes it


def day_zone(job: job_pb2.Job, field: str, faults: Violations) -> str:
    if job.day_zone:
        try:
            load_zone(job.day_zone)
        except BadSchedule:
            faults.expected(f"{field}.day_zone", job.day_zone, "an IANA name such as Europe/Berlin")
    return job.day_zone


def storable(spec: JobSpec, schema: int) -> JobSpec:
    """A definition without the defaults that a cluster cannot store until it is upgraded."""
    if schema >= schemas.KEEPS_DAYS or not (spec.day_zone or spec.merges_days):
        return spec
    return replace(spec, day_zone="", merges_days=False)


def is_untyped_day(param: job_pb2.Param) -> bool:
    return not param.type and not param.choices and rules.names_run_day(param.default)


def unset_types(job: job_pb2.Job) -> list[Inferred]:
    return [Inferred(_UNTYPED + param.name) for param in job.params if is_untyped_day(param)]


def with_types(spec: JobSpec) -> JobSpec:
    """Makes a date of each parameter that `unset_types` has listed."""
    if not spec.params or spec.inferred is None:
        return spec
    params = (_as_date(each) if spec.infers(_UNTYPED + each.name) else each for each in spec.params)
    others = (each for each in spec.inferred if not each.setting.startswith(_UNTYPED))
    return replace(spec, params=tuple(params), inferred=tuple(others))


def _as_date(param: Param) -> Param:
    public = rules.Param(param.name, default=param.default)
    return replace(
        param,
        type="DATE",
        default=None,
        today_zone=rules.today_zone(public),
        yesterday=rules.is_yesterday(public),
    )


def with_own_days(spec: JobSpec, before: JobSpec) -> JobSpec:
    """Names the zone for a follower with earlier defaults, so that an edit keeps its days."""
    if not dates.may_follow(before):
        return spec
    zone = dates.schedule_zone(spec)
    params = (
        replace(each, today_zone=zone) if each.today_zone == "" and each in before.params else each
        for each in spec.params
    )
    return replace(spec, params=tuple(params))
