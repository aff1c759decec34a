"""Builds the entries with which a deleted job's gap enters the list of undone work."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

from tocsin_node.core import schemas
from tocsin_node.core.model import Job, JobSpec, namespace_of
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.core.store.removed import Removed
from tocsin_node.core.store.state import State
from tocsin_node.core.undone import Entry, Kind, span, split_of
from tocsin_node.planning import deletions, gaps

DEPLOY_MS = 10 * 60_000  # changes this close to a job's removal count as the same deploy
CREATED_MAX = 5
REASON = "the job was deleted at the time"


class Returns:
    """Serves any number of new jobs. It caches a namespace's recent deploy, which takes a scan.

    Args:
        names: lists the jobs of a namespace.
    """

    def __init__(self, names: Callable[[str], Iterable[str]]) -> None:
        self._names = names
        self._key, self._removal_ms = ("", 0), 0
        self._found: list[Removed] = []

    def gap(
        self, state: State, name: str, spec: JobSpec, anchor_ms: int, now_ms: int
    ) -> tuple[Entry, ...]:
        """The entries for a job that is created now."""
        deletion = deletions.with_gap(state, name)
        if deletion is None or state.schema < schemas.UNDONE_WORK or spec.latest_only:
            return ()
        gap = gaps.of_new_job(state, name, spec, anchor_ms=anchor_ms, now_ms=now_ms)
        if gap is None or not (stretches := list(islice(gap.stretches(), undone.ENTRIES_MAX))):
            return ()
        deploy = self._deploy(state, deletion)
        # A pipeline that was deleted whole returns from the top, before anything follows this job.
        had_followers = any(name in each.inputs for each in deploy)
        if undone.is_latest_only(state, _unstored(name, spec)) and not had_followers:
            return ()
        created = self.created(state, name)
        return tuple(
            Entry(
                Kind.GAP,
                span(each.first_ms, each.last_ms, max(1, each.size)),
                now_ms,
                REASON,
                split=split_of(spec),
                is_exact=each.is_exact,
                created=created,
            )
            for each in stretches
        )

    def created(self, state: State, name: str) -> tuple[str, ...]:
        """Some of the jobs that were created by the deploy that deleted a job."""
        deletion = deletions.with_gap(state, name)
        if deletion is None or state.schema < schemas.UNDONE_WORK:
            return ()
        new = (
            each.name for each in self._deploy(state, deletion) if _is_new(state, each, deletion)
        )
        return tuple(sorted(set(islice(new, CREATED_MAX))))

    def _deploy(self, state: State, deletion: Removed) -> list[Removed]:
        """The namespace's scheduled and `after` jobs that were created or deleted around then."""
        namespace, removal_ms = namespace_of(deletion.name), _removal_ms(deletion)
        is_over = state.time_ms > removal_ms + DEPLOY_MS
        key = namespace, 0 if is_over else state.index
        if key == self._key and abs(self._removal_ms - removal_ms) < DEPLOY_MS // 10:
            return self._found
        jobs = filter(None, map(state.job, self._names(namespace)))
        found = [
            Removed(job.name, job.uid, 0, create_time_ms=job.create_time_ms)
            for job in jobs
            if abs(job.create_time_ms - removal_ms) <= DEPLOY_MS
            if job.template.schedules or job.template.after
        ]
        found += [
            each
            for each in state.deleted_schedules.rows([namespace])
            if min(abs(each.create_time_ms - removal_ms), abs(_removal_ms(each) - removal_ms))
            <= DEPLOY_MS
        ]
        self._key, self._removal_ms, self._found = key, removal_ms, found
        return found


def _removal_ms(deletion: Removed) -> int:
    return deletion.removal_time_ms or deletion.time_ms


def _is_new(state: State, other: Removed, deletion: Removed) -> bool:
    """Whether the deploy that removed one job created another, which did not just return."""
    if abs(other.create_time_ms - _removal_ms(deletion)) > DEPLOY_MS or other.uid <= deletion.uid:
        return False
    earlier = deletions.latest(state, other.name)
    return (
        earlier is None
        or not _removal_ms(deletion) - DEPLOY_MS <= earlier.time_ms <= other.create_time_ms
    )


def _unstored(name: str, spec: JobSpec) -> Job:
    return Job(name, spec, 0, 0, 0, 0, 0, 0, 0)
