"""The replicated state, with the indexes that answer the leader's questions quickly.

`State` has the core's fields, and inherits the features' from features.py. Changes that affect
several indexes are functions in jobs.py, runs.py, history.py and keys.py. Only machine.py and the
code it calls change replicated data. Indexes are never replicated; a restore rebuilds them.
Dicts that stand for ordered sets map to None, since a set's order differs from process to process.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import NamedTuple, TypeVar

from tocsin_node.core import given, schemas
from tocsin_node.core.access import Actor
from tocsin_node.core.cluster_records import Term, TimeBase
from tocsin_node.core.command import Decision
from tocsin_node.core.model import (
    CHILD_MARK,
    Dropped,
    Extra,
    Fence,
    Job,
    JobSpec,
    Origin,
    Run,
    RunProgress,
    Scope,
    ScopeKind,
)
from tocsin_node.core.store.due import Due
from tocsin_node.core.store.features import FeatureState
from tocsin_node.core.store.feed import ChangeFeed
from tocsin_node.core.store.fences import Fences
from tocsin_node.core.store.interning import Interner
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.ledger import Ledger
from tocsin_node.core.store.requests import Requests
from tocsin_node.core.store.run_index import Finished, Names, OrderedSet, RunIndex
from tocsin_node.core.store.versions import PastVersions

TERMS_MAX = 1_000  # how many of the newest Raft terms are recorded
# Runs that one entry may evict, plus one for each run that it ends. Later entries evict the rest.
RUNS_DROPPED_MAX = 500

_D = TypeVar("_D")


class Edit(NamedTuple):
    """New jobs, or a new version of the job `before`. A deletion is a version too."""

    jobs: Sequence[Job]
    before: Job | None = None
    actor: Actor | None = None


class _Ledgers:
    """Ledgers by job name. A job with no ledger gets an empty one, which is not stored."""

    __slots__ = ("_indexes", "_jobs")

    def __init__(self, jobs: dict[str, Job], indexes: dict[str, RunIndex]) -> None:
        self._jobs, self._indexes = jobs, indexes

    def __getitem__(self, name: str) -> Ledger:
        own = self._indexes.get(name)
        return (own.ledger if own else None) or Ledger(self._jobs[name].anchor_time_ms)

    def of_all_jobs(self) -> Iterator[Ledger | None]:
        """The stored ledger of each job, in the order of the jobs."""
        return (own.ledger if own else None for own in map(self._indexes.get, self._jobs))


class _ByJob:
    """A view that maps a job's name to one field of its `RunIndex`, such as its pending runs."""

    __slots__ = ("_field", "_indexes")

    def __init__(self, indexes: dict[str, RunIndex], field: str) -> None:
        self._indexes = indexes
        self._field: Callable[[RunIndex], Names] = attrgetter(field)

    def get(self, job: str, default: _D) -> Collection[str] | _D:
        own = self._indexes.get(job)
        return default if own is None else self._field(own)


class State(FeatureState):
    """The state after applying the log up to and including entry `index`.

    Args:
        on_names: called with each new collection of names or ids that may grow very large. The node
            uses it to hide them from the garbage collector, which would be slow to scan them.
    """

    # Without slots, CPython looks attributes up more slowly in an object with over 30 of them.
    __slots__ = (
        "active", "altered", "base", "beginnings", "captures", "changed_jobs", "changed_runs",
        "due", "edits", "ended", "feed", "fences", "finished", "has_edits", "incarnation", "index",
        "interner", "jobs", "leases", "ledger", "loaded_templates", "pending", "requests",
        "run_indexes", "runs", "runs_by_job", "schema", "term", "terms", "time_ms", "tombstones",
        "untriggered", "versions", "waiting",
    )  # fmt: skip

    def __init__(self, on_names: Callable[[Collection[str]], None] = lambda names: None) -> None:
        # -- the log, and cluster time
        # The last applied entry's Raft index plus `sharding.index_offset`. Every log index that is
        # stored in the state includes that offset.
        self.index = 0
        self.term = 0
        self.schema = 1  # the newest command schema that every member supports
        self.terms: deque[Term] = deque(maxlen=TERMS_MAX)  # oldest first
        self.incarnation = ""  # changes when the cluster is founded or restored
        self.time_ms = 0  # cluster time: the newest timestamp of any applied log entry
        self.base: TimeBase | None = None  # the source of cluster time

        # -- jobs, runs, fences and requests
        self.jobs: dict[str, Job] = keep_hashes({})
        self.runs: dict[str, Run] = keep_hashes({})  # in order of creation
        # Past definitions that something still refers to, by job name and version.
        self.versions = PastVersions()
        self.fences = Fences()
        self.requests = Requests(on_names)

        # -- indexes of jobs and runs
        self.due = Due(self.jobs, on_names)
        self.run_indexes: dict[str, RunIndex] = keep_hashes({})  # by job; see `index_of`
        self.ledger = _Ledgers(self.jobs, self.run_indexes)
        self.runs_by_job = _ByJob(self.run_indexes, "runs")
        self.active = _ByJob(self.run_indexes, "active")
        self.pending = _ByJob(self.run_indexes, "pending")
        self.untriggered = _ByJob(self.run_indexes, "untriggered")
        self.waiting: dict[str, RunIndex] = keep_hashes({})  # runs in PENDING or RETRY_WAIT
        self.leases: dict[str, int] = keep_hashes({})  # fencing token of each live lease, by run
        self.finished = Finished()
        self.tombstones: OrderedSet = {}  # deleted jobs that still have runs
        self.feed = ChangeFeed(self.runs)
        self.interner = Interner()

        # -- the current log entry
        # The runs and jobs that the current entry has changed. None means removed.
        self.changed_runs: dict[str, Run | None] = {}
        self.changed_jobs: dict[str, Job | None] = {}
        # For the archive: the runs that the current entry ended and the definitions that it stored,
        # even if it has also evicted or replaced them. A move adds nothing.
        self.ended: list[Run] = []
        self.edits: list[Edit] = []
        self.altered: list[str] = []  # the runs that it changed without listing in `changed_runs`
        self.has_edits = False  # whether this entry changed a job other than by firing it
        # A cache that lets similar runs of the current log entry share one `Origin` and one initial
        # `RunProgress`. The key is the `Decision` for a scheduled run, or the payload for a
        # triggered one.
        self.beginnings: dict[Decision | bytes | None, tuple[Origin, RunProgress]] = {}

        # -- snapshots
        self.captures = 0  # how many snapshots this process has begun; see `Ledger.epoch`
        # The job definitions, without payloads, that have been read so far from a snapshot or from
        # a moved namespace's data. The job rows that follow refer to them by position. The list is
        # cleared after loading.
        self.loaded_templates: list[JobSpec] = []
        super().__init__(self.jobs, self.versions)

    # -- queries

    @property
    def log_index(self) -> int:
        """The newest entry's Raft index, without the offset. Use it to compare with Raft's."""
        return self.index - self.sharding.index_offset

    @property
    def is_time_provisional(self) -> bool:
        """Whether cluster time has yet to step to an agreed time; see recovery/provisional.py."""
        return self.base is not None and self.base.provisional_since_ms is not None

    def job(self, name: str) -> Job | None:
        """The job of that name, or None. A deleted job that still has runs gives None too."""
        job = self.jobs.get(name)
        return None if job is None or job.deleted else job

    def subscription(self, name: str) -> Job:
        """Returns a subscription's job, or this shard's copy if the job is in the home shard."""
        return self.relay.copies.get(name) or self.jobs[name]

    def spec_of(self, run: Run) -> JobSpec:
        """The definition that a run executes.

        This builds a new object, so use `run.template` if you do not need the payload.
        """
        return self.definition(run.job, run.version)

    def template_of(self, run: Run) -> JobSpec:
        """The definition that a run executes, without its payload."""
        return run.template

    def queue_of(self, run: Run) -> str:
        return run.template.queue

    def definition(self, name: str, version: int) -> JobSpec:
        """The current or a retained past version of a job's definition."""
        job = self.jobs.get(name)
        if job is not None and job.version == version:
            return job.spec
        return self.versions[name, version].spec

    def payload_of(self, run: Run) -> bytes:
        """The payload for a run's handler: its own, or that of its version of the job."""
        if run.origin.payload is not None:
            return run.origin.payload
        if run.stage.extra:
            return self.spec_of(run).payload if run.stage.extra is Extra.UNDONE else b""
        if (child := run.origin.child) is not None:
            parent = self.runs.get(child.parent)
            if parent is not None and parent.origin.payload is not None:
                return self._payload_of_part(run, parent)
        job = self.jobs[run.job]
        if job.version == run.version:
            return job.payload
        return self.versions[run.job, run.version].spec.payload

    def _payload_of_part(self, run: Run, parent: Run) -> bytes:
        """A part that has begun can keep its definition, while its parent takes a new one."""
        origin = parent.origin
        if run.version != parent.version:
            origin = given.merged(origin, self.spec_of(parent), self.spec_of(run)) or origin
        return origin.payload or b""

    def held_in(self, scope: Scope) -> int:
        """How many live leases a scope has."""
        kind, name = scope
        counter = (self.run_indexes if kind is ScopeKind.JOB else self.counters[kind]).get(name)
        return 0 if counter is None else counter.leased

    def fence(self, resource: str) -> Fence | None:
        """The fence of a resource, unless it has expired."""
        fence = self.fences.get(resource)
        return None if fence is None or fence.end_time_ms <= self.time_ms else fence

    def unfinished(self) -> list[str]:
        """Names of all waiting or leased runs. For started parents, see `families.started`."""
        return [*self.waiting, *self.leases]

    def ordinary_runs(self, job: str) -> Iterator[Run]:
        """A job's runs in no defined order, without two kinds of which there can be very many.

        Those are undone extra runs and, from schema 8, pending triggered runs.
        """
        names: Iterable[str] = self.runs_by_job.get(job, ())
        if names and self.schema >= schemas.TIMERS:
            own = self.run_indexes[job]
            if self.extras.has_kept(job) or len(own.untriggered) < len(own.pending):
                names = chain(own.failed, own.done, own.active, own.untriggered)
        return map(self.runs.__getitem__, names)

    def used_queues(self) -> Iterator[str]:
        """Yields the queue of each job and of each unfinished run.

        The caller may let the state change between items.
        """
        for job in list(self.jobs.values()):
            yield job.template.queue
        for name in self.unfinished():
            if (run := self.runs.get(name)) is not None:
                yield self.queue_of(run)

    def is_idle(self, job: Job) -> bool:
        """Whether each run of a job has ended."""
        own = self.run_indexes.get(job.name)
        return own is None or not (own.pending or own.active)

    # -- changes; only rules may call these

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        self.index = index
        self.time_ms = max(self.time_ms, stamp_ms)
        self.changed_runs, self.changed_jobs, self.changed_gates = {}, {}, {}
        self.changed_calendars, self.changed_wide, self.changed_zones = {}, {}, {}
        self.ended, self.edits, self.altered = [], [], []
        self.run_drops_left = RUNS_DROPPED_MAX
        self.requests.begin_entry()
        self.families.ended.clear()
        self.fences.begin_entry()
        self.entry_events, self.beginnings, self.has_edits = 0, {}, False
        self.entry_triggers, self.freed_keys, self.lines.shortened = 0, [], {}
        for counters in self.counters.values():
            counters.remove_unused()

    def end_entry(self) -> None:
        """Ends a log entry: updates `due` and `feed`, and carries out `Sharding.raise_index`."""
        if self.changed_jobs:
            self.due.pass_over(2 * len(self.changed_jobs))
        if self.changed_runs:
            self.feed.append(self.index, self.changed_runs)
        if floor := self.sharding.index_floor:
            step, self.sharding.index_floor = max(0, floor - self.index), 0
            self.sharding.index_offset += step
            self.index += step

    def index_of(self, job: Job) -> RunIndex:
        """A job's run index. It is created on first use and lasts until the job is removed."""
        name = job.name
        own = self.run_indexes.get(name)
        if own is None:
            namespace = self.namespace_leases[name.partition("/")[0]]
            namespace.references += 1
            most, watched = job.template.max_concurrent_runs, job.is_watched
            own = self.run_indexes[name] = RunIndex(name, namespace, most, watched)
        return own

    def index_for(self, run: Run) -> RunIndex:
        """The index that a run belongs in: its job's, or that of its job's children."""
        own = self.run_indexes.get(run.job) or self.index_of(self.jobs[run.job])
        if run.origin.child is None:
            return own
        if own.children is None:
            most = self.jobs[run.job].template.max_parallel
            own.children = RunIndex(own.name + CHILD_MARK, own.namespace, most, False)
        return own.children

    def begin_term(self, term: Term) -> None:
        self.term = term.term
        self.terms.append(term)

    def put_dropped(self, dropped: Dropped) -> None:
        self.dropped_events[dropped.job] = dropped
        self.changed_jobs[dropped.job] = self.jobs.get(dropped.job)
