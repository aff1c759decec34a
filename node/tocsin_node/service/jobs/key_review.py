"""Warns of a definition that would not limit or order each key as its author expects."""

from collections.abc import Iterator, Mapping
from itertools import islice

from tocsin_node.core.model import CONCURRENT, JobSpec
from tocsin_node.core.store.counters import PARAM_PLACEHOLDER, PLACEHOLDER, key_scope
from tocsin_node.core.store.state import State

JOBS_READ = 100


def warnings(spec: JobSpec) -> Iterator[str]:
    if PARAM_PLACEHOLDER in spec.concurrency_key and spec.overlap not in CONCURRENT:
        yield (
            f"with overlap {spec.overlap} it runs one run at a time, whatever their concurrency "
            "keys; to run keys side by side, set overlap to in_order or allow"
        )


def of_shared_prefix(
    state: State, name: str, spec: JobSpec, related: Mapping[str, JobSpec]
) -> Iterator[str]:
    """Names a job with the same prefix and another limit. `related` replace the stored jobs."""
    scope = key_scope(name, spec)
    if scope is None or PLACEHOLDER not in spec.concurrency_key:
        return
    stored = (job for job in state.prefix_jobs.get(scope, ()) if job not in related)
    specs = {job: state.jobs[job].template for job in islice(stored, JOBS_READ)}
    specs |= {job: other for job, other in related.items() if key_scope(job, other) == scope}
    own = spec.max_concurrent_per_key
    limits = ((other.max_concurrent_per_key, job) for job, other in specs.items() if job != name)
    if others := [(limit, job) for limit, job in limits if limit != own]:
        limit, job = min(others)
        yield (
            f"job {job} shares the prefix of its concurrency key, with max_per_key {limit} instead "
            f"of {own}, so the lowest, {min(limit, own)}, applies to both; for separate limits, "
            "use another prefix"
        )
