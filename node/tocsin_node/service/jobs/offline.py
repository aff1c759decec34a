"""Validates jobs and previews schedules without a cluster, for the command line."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path

from tocsin import _scripts
from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.admission import RequestError, Violations, inference
from tocsin_node.config import Config, parse
from tocsin_node.core.model import JobSpec
from tocsin_node.core.store.state import State
from tocsin_node.schedule import Fire, describe, preview, surprises
from tocsin_node.service import _convert
from tocsin_node.service.jobs.review import Review, read_related

_SMALLEST_CLUSTER = """
version: 1
cluster_id: offline
data_dir: data
nodes: [{id: n1, raft: "127.0.0.1:7101", api: "127.0.0.1:7102", http: "127.0.0.1:7103"}]
"""


def validate(job: job_pb2.Job, config: Config | None = None) -> None:
    """Raises ValueError if a cluster would reject the job regardless of its state."""
    faults = Violations()
    admission.job_name(job.name, "job.name", faults)
    admission.job_spec(job, faults, config or _default_config())
    _raise_if_any(faults)


def warnings(
    job: job_pb2.Job, related: Sequence[job_pb2.Job], config: Config | None, now_ms: int
) -> list[str]:
    """The warnings that a cluster without jobs would give for a valid job."""
    faults, config = Violations(), config or _default_config()
    name = admission.job_name(job.name, "job.name", faults)
    if job.handler == _scripts.HANDLER:
        job.payload = _scripts.settled(job.payload, is_edit=False)  # as a client would
    others: dict[str, JobSpec] = {}
    for parsed in read_related(related, faults, config):
        others |= parsed
    review = Review(State(), others, lambda _: True, now_ms, knows_stored=False)
    spec = inference.completed_with_payload(admission.job_spec(job, faults, config))
    return review.warnings(name, job, spec)


def preview_schedules(
    schedules: Sequence[job_pb2.Schedule], *, now_ms: int, after_ms: int, count: int
) -> job_pb2.PreviewFireTimesResponse:
    """Previews schedules like the PreviewFireTimes RPC, but with this host's time zone database.

    Raises ValueError if a schedule is invalid.
    """
    faults = Violations()
    valid = admission.schedules(schedules, "schedules", faults)
    _raise_if_any(faults)
    response = job_pb2.PreviewFireTimesResponse()
    fires: dict[int, Fire] = {}
    for schedule in valid:
        response.descriptions.append(describe(schedule))
        response.warnings.extend(surprises(schedule))
        for fire in preview(schedule, after_ms, count, now_ms):
            fires.setdefault(fire.time_ms, fire)
    for time_ms, fire in sorted(fires.items())[:count]:
        proto = response.fires.add(local_time=fire.local_time, dst_note=fire.dst_note)
        _convert.put_time(proto.time, time_ms)
    return response


@cache
def _default_config() -> Config:
    return parse(_SMALLEST_CLUSTER, path=Path("cluster.yaml"), env={})


def _raise_if_any(faults: Violations) -> None:
    try:
        faults.refuse_if_any()
    except RequestError as error:
        raise ValueError(error.message) from None
