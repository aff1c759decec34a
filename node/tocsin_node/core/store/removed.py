"""Records of deleted jobs: whose history the archive may serve, and when their times stopped."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Annotated

from msgspec.structs import replace

from tocsin_node.core.compat import Since
from tocsin_node.core.model import Awaited, JobSpec, Record, namespace_of
from tocsin_node.core.undone import LateSuccess

REMOVED_MAX = 100_000


class Removed(Record, frozen=True):
    """A deleted job. In `State.removed`, it keeps its archived runs.

    Under the name `namespace/`, it instead records that the history of the namespace's jobs with a
    lower uid was erased.
    """

    name: str
    uid: int
    time_ms: int
    # In `State.deleted_schedules`, the first nominal time that had not fired; 0 if there was none.
    next_time_ms: Annotated[int, Since(11)] = 0
    # The rest is also only in `State.deleted_schedules`. See planning/returning.py.
    was_paused: Annotated[bool, Since(12)] = False  # other than by its removal from a deploy
    was_finished: Annotated[bool, Since(12)] = False
    runs_left: Annotated[int, Since(12)] = 0  # under `max_runs`; 0: no limit
    create_time_ms: Annotated[int, Since(12)] = 0
    removal_time_ms: Annotated[int, Since(12)] = 0  # when a sync or a prune paused it, if one did
    inputs: Annotated[tuple[str, ...], Since(12)] = ()  # the jobs whose output it used
    created: Annotated[tuple[str, ...], Since(12)] = ()  # as in `CreateJob`, once it has returned
    # Set if a deploy removed the job. If it returns with this schedule, it continues from here.
    schedule_digest: Annotated[bytes, Since(13)] = b""
    run_count: Annotated[int, Since(13)] = 0
    mark_time_ms: Annotated[int, Since(13)] = 0
    anchor_time_ms: Annotated[int, Since(13)] = 0
    # Its runs are gone, so a follower that returns reads these; see planning/missed_followers.py.
    late_successes: Annotated[tuple[LateSuccess, ...], Since(14)] = ()
    # For a dated job, the settings that gave its times their days; see service/jobs/moved_days.py.
    dated: Annotated[JobSpec | None, Since(14)] = None
    # Its days are decided from here on. That precedes its creation if it had been deleted before.
    dated_since_ms: Annotated[int, Since(14)] = 0
    # These two are only in `State.removed`; see rules/recovery/lost_jobs.py.
    is_lost: Annotated[bool, Since(14)] = False  # It was not deleted, but lost in a restore.
    is_erased: Annotated[bool, Since(14)] = False  # Its runs have been erased since.
    # Only in `State.deleted_schedules`, for a follower; see planning/awaited.py.
    awaited: Annotated[tuple[Awaited, ...], Since(14)] = ()


class RemovedJobs:
    __slots__ = ("by_namespace", "change_count", "count")

    def __init__(self) -> None:
        self.by_namespace: dict[str, dict[str, tuple[Removed, ...]]] = {}  # oldest first
        self.count = 0
        self.change_count = 0  # lets the archive notice a change

    @property
    def has_room(self) -> bool:
        return self.count < REMOVED_MAX

    def of(self, name: str) -> tuple[Removed, ...]:
        records = self._with_erased(name)
        return records and tuple(each for each in records if not each.is_erased)

    def knows(self, job: str, uid: int) -> bool:
        return any(each.uid == uid for each in self._with_erased(job))

    def keeps(self, job: str, uid: int) -> bool:
        return any(each.uid == uid for each in self.of(job))

    def rows(self, namespaces: Iterable[str]) -> Iterator[Removed]:
        for namespace in namespaces:
            yield from chain.from_iterable(list(self.by_namespace.get(namespace, {}).values()))

    def put(self, record: Removed) -> None:
        self._set(record.name, (*self._with_erased(record.name), record))

    def add(self, record: Removed) -> None:
        """As `put`. At the bound, the namespace with the most names loses its oldest record."""
        self.put(record)
        if self.count > REMOVED_MAX:
            _, largest = max((len(names), each) for each, names in self.by_namespace.items())
            oldest = next(iter(self.by_namespace[largest]))
            self._set(oldest, self._with_erased(oldest)[1:])

    def drop(self, name: str) -> None:
        """Forgets a job, or everything in `namespace/`."""
        if name.endswith("/"):
            self.count -= sum(map(len, self.by_namespace.pop(namespace_of(name), {}).values()))
            self.change_count += 1
        elif self.of(name):
            lost = (each for each in self._with_erased(name) if each.is_lost)
            self._set(name, tuple(replace(each, is_erased=True) for each in lost))

    def _with_erased(self, name: str) -> tuple[Removed, ...]:
        return self.by_namespace.get(namespace_of(name), {}).get(name, ())

    def _set(self, name: str, records: tuple[Removed, ...]) -> None:
        names = self.by_namespace.setdefault(namespace := namespace_of(name), {})
        self.count += len(records) - len(names.get(name, ()))
        self.change_count += 1
        names[name] = records
        if not records:
            del names[name]
            if not names:
                del self.by_namespace[namespace]
