"""The defaults of schema 13 for parameters that name the run's day."""

from msgspec.structs import replace

from tocsin import params as rules
from tocsin.v1 import job_pb2
from tocsin_node.core import dates
from tocsin_node.core.model import Inferred, JobSpec, Param

_UNTYPED = "type of "  # begins the `Inferred` of such a parameter, until `with_types` removes it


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
