"""Validates the `needs` of a job."""

from msgspec.structs import replace

from tocsin.v1 import job_pb2
from tocsin_node.admission.errors import Violations
from tocsin_node.admission.fields import duration_ms, job_name
from tocsin_node.core.model import (
    DAY_MS,
    DEFAULT_NAMESPACE,
    SECOND_MS,
    JobSpec,
    Need,
    Overlap,
    namespace_of,
)

NEEDS_MAX = 16
LONGEST_MS = 31 * DAY_MS  # of an offset, and of the timeout


def with_needs(spec: JobSpec, job: job_pb2.Job, field: str, faults: Violations) -> JobSpec:
    """The definition with its needs, their timeout, and the overlap policy that they imply."""
    has_timeout = bool(job.needs_timeout.seconds or job.needs_timeout.nanos)
    if not job.needs:
        if has_timeout:
            faults.add(f"{field}.needs_timeout", "got a duration, allowed: only with needs")
        return spec
    if len(job.needs) > NEEDS_MAX:
        faults.add(f"{field}.needs", f"got {len(job.needs)} jobs, allowed: at most {NEEDS_MAX}")
        return spec
    if not job.schedules:
        faults.add(
            f"{field}.needs",
            "the job has no schedule; give it that of a needed job, or use `after` instead"
            + (", which does not wait for all of them" if len(job.needs) > 1 else ""),
        )
    overlap = spec.overlap if job.overlap_policy else Overlap.QUEUE_ALL
    if overlap not in (Overlap.QUEUE_ALL, Overlap.ALLOW):
        faults.add(
            f"{field}.overlap_policy",
            f"got {overlap}, allowed with needs: queue_all or allow, so that a run which waits "
            "does not affect later ones",
        )
    namespace = namespace_of(job.name) if "/" in job.name else DEFAULT_NAMESPACE
    needs = tuple(
        _need(item, namespace, f"{field}.needs[{at}]", faults) for at, item in enumerate(job.needs)
    )
    if len({need.job for need in needs}) < len(needs):
        faults.add(f"{field}.needs", "got a job twice, allowed: each once")
    timeout_ms = DAY_MS
    if has_timeout:
        timeout_ms = duration_ms(
            job.needs_timeout, f"{field}.needs_timeout", faults, least=SECOND_MS, most=LONGEST_MS
        )
    return replace(spec, needs=needs, needs_timeout_ms=timeout_ms, overlap=overlap)


def _need(item: job_pb2.Need, namespace: str, field: str, faults: Violations) -> Need:
    name = item.job if "/" in item.job or not item.job else f"{namespace}/{item.job}"
    offset_ms = duration_ms(
        item.offset, f"{field}.offset", faults, least=-LONGEST_MS, most=LONGEST_MS
    )
    if offset_ms % SECOND_MS:
        faults.add(f"{field}.offset", "got a fraction of a second, allowed: whole seconds")
    elif item.same_day and offset_ms % DAY_MS:
        faults.add(f"{field}.offset", "got part of a day, allowed when matching by day: whole days")
    return Need(
        job_name(name, f"{field}.job", faults),
        item.only_last,
        offset_ms,
        item.ignore_skipped,
        item.fail_fast,
        item.same_day,
    )
