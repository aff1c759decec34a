"""The result of reconciling waiting runs with a deploy."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from tocsin.types._public import publish


@dataclass(frozen=True, kw_only=True)
class ReconciledJob:
    """One job of a `Reconciliation`.

    Attributes:
        job: The job's name.
        removed: A sync or a prune has removed the job, so its runs are cancelled, not updated.
        changed_count: The number of runs that were updated or cancelled.
        changed: The names of up to 20 of them.
        held_count: The number of runs that are unchanged. During a pause, the job itself is
            paused for them.
        held: The reason for each of the first 20 of them, by run name.
        running_count: How many of `held_count` are running. Their attempts continue.
        job_held: The job is paused now, so none of its runs starts. A dry run does not change that.
        unwanted_count: How many of `changed_count` were cancelled, because the current definition
            would not have created them.
        unwanted: The reason for each of the first 20 of them, by run name.
        listed: Those of `held` that have listed their parts. Once cancelled, they need a repair
            with `relist`.
        row_count: The rows of undone work that lost times which the current schedule lacks.
        displaced_count: The times and `after` runs that a bad definition lacked, now listed.
    """

    job: str
    removed: bool = False
    changed_count: int = 0
    changed: tuple[str, ...] = ()
    held_count: int = 0
    held: Mapping[str, str] = field(default_factory=dict)
    running_count: int = 0
    job_held: bool = False
    unwanted_count: int = 0
    unwanted: Mapping[str, str] = field(default_factory=dict)
    listed: tuple[str, ...] = ()
    row_count: int = 0
    displaced_count: int = 0


@dataclass(frozen=True, kw_only=True)
class Reconciliation:
    """The result of `Client.reconcile_runs`.

    Attributes:
        jobs: Up to 200 of the jobs that had such runs, by name. Those with unchanged runs are
            preferred.
        job_count: The number of jobs that had such runs.
        kept_lists: Up to 1,000 other unfinished runs that have listed their parts, or are listing
            them. Each keeps its list, which is wrong if the deploy changed the listing's code or
            data.
        kept_list_count: The number of such runs.
    """

    jobs: tuple[ReconciledJob, ...] = ()
    job_count: int = 0
    kept_lists: tuple[str, ...] = ()
    kept_list_count: int = 0


publish(__name__)
