"""The replicated state, with the indexes that answer the leader's questions quickly.

State holds the fields, lookups and simple setters. Changes that affect several indexes are
functions in jobs.py, runs.py, history.py and keys.py. Only machine.py and the code it
calls change replicated data. Indexes are never replicated; a restore rebuilds them.
Dicts that stand for ordered sets map to None, since a set's order differs from process to process.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import NamedTuple, TypeVar

from tocsin_node.core import schemas
from tocsin_node.core.access import Actor
from tocsin_node.core.cluster_records import Alarm, Restored, Term, TimeBase
from tocsin_node.core.command import Decision
from tocsin_node.core.incidents import OpenIncidents
from tocsin_node.core.model import (
    CHILD_MARK,
    BulkOperation,
    ByteLimits,
    Calendar,
    CalendarSpec,
    Dropped,
    Extra,
    Fence,
    FinishDeadline,
    Job,
    JobSpec,
    LastRun,
    Limits,
    Origin,
    Pause,
    Run,
    RunProgress,
    Scope,
    ScopeKind,
    ScopeLimits,
    UsedKeys,
    ZoneRules,
)
from tocsin_node.core.rerun import Rerun
from tocsin_node.core.shares import Holdings
from tocsin_node.core.silence import PauseTimes, Withheld
from tocsin_node.core.store.access import Access
from tocsin_node.core.store.alerts import Alerts
from tocsin_node.core.store.children import Families, Roster
from tocsin_node.core.store.counters import LeaseCounters
from tocsin_node.core.store.due import Due
from tocsin_node.core.store.extras import Extras
from tocsin_node.core.store.feed import ChangeFeed
from tocsin_node.core.store.fences import Fences
from tocsin_node.core.store.interning import Interner
from tocsin_node.core.store.keyed import KeyedRuns
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.ledger import Ledger
from tocsin_node.core.store.links import Links
from tocsin_node.core.store.moves import Moves
from tocsin_node.core.store.pauses_and_deadlines import EndTimes
from tocsin_node.core.store.relay import Relay
from tocsin_node.core.store.removed import RemovedJobs
from tocsin_node.core.store.requests import Requests
from tocsin_node.core.store.retention import Retention
from tocsin_node.core.store.run_index import Finished, Names, OrderedSet, RunIndex
from tocsin_node.core.store.sharding import Sharding
from tocsin_node.core.store.transfers import Transfers
from tocsin_node.core.store.usage import Usage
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


class State:
    """The state after applying the log up to and including entry `index`.

    Args:
        on_names: called with each new collection of names or ids that may grow very large. The node
            uses it to hide them from the garbage collector, which would be slow to scan them.
    """

    # Without slots, CPython looks attributes up more slowly in an object with over 30 of them.
    __slots__ = (
        "access",
        "active",
        "alarms",
        "alerts",
        "alone_index",
        "backup_time_ms",
        "base",
        "beginnings",
        "byte_limits",
        "calendar_jobs",
        "calendar_uses",
        "calendar_versions",
        "calendars",
        "captures",
        "changed_calendars",
        "changed_gates",
        "changed_jobs",
        "changed_runs",
        "changed_wide",
        "changed_zones",
        "counters",
        "deadlines",
        "dependants",
        "dismissed",
        "dropped_events",
        "dropped_runs",
        "due",
        "edits",
        "end_times",
        "ended",
        "entry_events",
        "extras",
        "failed",
        "failed_count",
        "failing",
        "families",
        "feed",
        "fences",
        "finished",
        "gates",
        "has_edits",
        "incarnation",
        "incidents",
        "index",
        "interner",
        "jobs",
        "jobs_by_namespace",
        "key_leases",
        "key_limits",
        "keyed",
        "last_runs",
        "leases",
        "ledger",
        "limits",
        "links",
        "loaded_templates",
        "moves",
        "namespace_leases",
        "needed_by",
        "outages",
        "pause_times",
        "pauses",
        "pending",
        "queue_leases",
        "relay",
        "removed",
        "reported",
        "requests",
        "reruns",
        "restored",
        "retention",
        "roster",
        "run_drops_left",
        "run_indexes",
        "runs",
        "runs_by_job",
        "schema",
        "sharding",
        "strays",
        "streaks",
        "subscriptions",
        "term",
        "terms",
        "time_ms",
        "tombstones",
        "transfers",
        "tzdata",
        "untriggered",
        "usage",
        "used_keys",
        "versions",
        "waiting",
        "wide",
        "wide_active",
        "withheld",
        "zone_rules",
        "zones",
    )

    def __init__(self, on_names: Callable[[Collection[str]], None] = lambda names: None) -> None:
        # The last applied entry's Raft index plus `sharding.index_offset`. Every log index that is
        # stored in the state includes that offset.
        self.index = 0
        self.term = 0
        self.schema = 1  # the newest command schema that every member supports
        self.terms: deque[Term] = deque(maxlen=TERMS_MAX)  # oldest first
        self.incarnation = ""  # changes when the cluster is founded or restored
        self.restored: Restored | None = None  # the latest restore from a backup
        self.outages: tuple[
            tuple[int, int], ...
        ] = ()  # oldest first; see rules/recovery/outages.py
        self.time_ms = 0  # cluster time: the newest timestamp of any applied log entry
        self.base: TimeBase | None = None  # the source of cluster time
        self.tzdata = ""  # release of the time zone database that the cluster plans with
        self.limits = Limits()
        self.byte_limits = ByteLimits()
        self.jobs: dict[str, Job] = keep_hashes({})
        self.runs: dict[str, Run] = keep_hashes({})  # in order of creation
        # Past definitions that something still refers to, by job name and version.
        self.versions = PastVersions()
        self.requests = Requests(on_names)
        self.retention = Retention()
        self.removed = RemovedJobs()
        self.fences = Fences()
        self.access = Access()
        self.transfers = Transfers()
        self.roster = Roster()
        self.sharding = Sharding()
        self.moves = Moves()
        self.relay = Relay()
        self.gates: dict[Scope, ScopeLimits] = {}
        self.pauses: dict[str, Pause] = {}  # by job
        self.pause_times: dict[str, PauseTimes] = {}  # by job; see rules/pauses/silence.py
        # The events whose delivery a pause has delayed, by job, or under "" for cluster alarms. See
        # rules/events/withheld.py.
        self.withheld: dict[str, tuple[Withheld, ...]] = {}
        self.deadlines: dict[str, FinishDeadline] = {}  # `finish_within` deadlines, by run or job
        self.calendars: dict[str, Calendar] = {}  # by name
        self.calendar_versions: dict[tuple[str, int], CalendarSpec] = {}  # by name and version
        self.wide: dict[int, BulkOperation] = {}  # active and recently ended bulk operations, by id
        self.reruns: dict[int, Rerun] = {}  # by the id of their backfill, oldest first
        self.zones: dict[str, str] = {}  # the current tzdata release of each zone in use
        self.zone_rules: dict[tuple[str, str], bytes] = {}  # by time zone and tzdata release
        self.run_drops_left = 0  # how many more finished runs the current log entry may evict
        # For each job that has had a failed run and no success since, the log index of the first
        # such failure. It is maintained only while there are subscriptions.
        self.failing: dict[str, int] = {}
        self.streaks: dict[str, int] = {}  # by job, its failed runs since its last success
        # By job, the subscriptions with `after_failures` that were notified of its current
        # failures.
        self.reported: dict[str, tuple[str, ...]] = {}
        # The cluster's alarms by kind. They are kept only while a subscription watches alarms.
        self.alarms: dict[str, Alarm] = {}
        self.backup_time_ms = 0  # of the newest recorded backup; only the home shard has it
        self.incidents = OpenIncidents()
        self.dropped_events: dict[str, Dropped] = {}  # by subscription
        self.dropped_runs: dict[str, Dropped] = {}  # by job, the failed triggered runs that it lost
        self.last_runs: dict[str, tuple[LastRun, ...]] = keep_hashes({})  # see last_runs.py
        # By job, the failed nominal times that an operator chose not to repair.
        self.dismissed: dict[str, tuple[int, ...]] = {}
        # A cache that lets similar runs of the current log entry share one `Origin` and one initial
        # `RunProgress`. The key is the `Decision` for a scheduled run, or the payload for a
        # triggered one.
        self.beginnings: dict[Decision | bytes | None, tuple[Origin, RunProgress]] = {}
        self.entry_events = 0  # how many notifications the current log entry has created
        self.captures = 0  # how many snapshots this process has begun; see `Ledger.epoch`
        # The job definitions, without payloads, that have been read so far from a snapshot or from
        # a moved namespace's data. The job rows that follow refer to them by position. The list is
        # cleared after loading.
        self.loaded_templates: list[JobSpec] = []
        self.interner = Interner()
        self.changed_gates: dict[Scope, None] = {}
        # The runs and jobs that the current entry has changed. None means removed.
        self.changed_runs: dict[str, Run | None] = {}
        self.changed_jobs: dict[str, Job | None] = {}
        # For the archive: the runs that the current entry ended and the definitions that it stored,
        # even if it has also evicted or replaced them. A move adds nothing.
        self.ended: list[Run] = []
        self.edits: list[Edit] = []
        self.has_edits = False  # whether this entry changed a job other than by firing it
        self.changed_calendars: OrderedSet = {}
        self.changed_wide: dict[int, None] = {}
        self.changed_zones: dict[tuple[str, str], None] = {}  # zone rules that this entry stored
        # -- indexes
        self.jobs_by_namespace = Holdings()
        self.run_indexes: dict[str, RunIndex] = keep_hashes({})  # by job; see `index_of`
        self.ledger = _Ledgers(self.jobs, self.run_indexes)
        self.runs_by_job = _ByJob(self.run_indexes, "runs")
        self.active = _ByJob(self.run_indexes, "active")
        self.pending = _ByJob(self.run_indexes, "pending")
        self.untriggered = _ByJob(self.run_indexes, "untriggered")
        self.waiting: dict[str, RunIndex] = keep_hashes({})  # runs in PENDING or RETRY_WAIT
        self.leases: dict[str, int] = keep_hashes({})  # fencing token of each live lease, by run
        self.finished = Finished()
        self.families = Families()
        self.keyed = KeyedRuns()
        self.used_keys: dict[str, UsedKeys] = {}  # by job
        # For each concurrency key, how many jobs declare each value of `max_concurrent_per_key`.
        # The leased runs in `strays` are counted too.
        self.key_limits: dict[Scope, Counter[int]] = {}
        # `RunIndex.failed` of each job that has a failed run: there, in `extras` or in `last_runs`.
        self.failed: dict[str, Names] = {}
        self.failed_count = 0
        self.alerts = Alerts(self.jobs)
        self.end_times = EndTimes(self.pauses, self.deadlines, self.gates)
        self.tombstones: OrderedSet = {}  # deleted jobs that still have runs
        # By job name, the jobs that list that job in `after`.
        self.dependants: dict[str, OrderedSet] = {}
        # By job name, the jobs that list that job in `needs`.
        self.needed_by: dict[str, OrderedSet] = {}
        self.links = Links()
        # By the name of a job or namespace, the subscriptions that watch it.
        self.subscriptions: dict[str, OrderedSet] = {}
        # By calendar name, the jobs that use that calendar.
        self.calendar_jobs: dict[str, OrderedSet] = {}
        # The active bulk operations by id, oldest first.
        self.wide_active: dict[int, BulkOperation] = {}
        # The number of references to each calendar version, by calendar name and version.
        self.calendar_uses: Counter[tuple[str, int]] = Counter()
        self.usage = Usage()
        self.extras = Extras(self.usage, self.versions)
        kinds = ScopeKind.QUEUE, ScopeKind.NAMESPACE, ScopeKind.KEY
        self.counters = {kind: LeaseCounters(kind, self.gates, self.usage.forget) for kind in kinds}
        self.queue_leases, self.namespace_leases, self.key_leases = self.counters.values()
        # The log index of the newest grant that was made under a concurrency limit of one, in any
        # scope. rules/resources/limits.py uses it to refuse a second grant in the same entry and
        # scope.
        self.alone_index = 0
        # By run, the concurrency key and limit of each leased run whose job was deleted or has
        # changed its key.
        self.strays: dict[str, tuple[Scope, int]] = {}
        self.feed = ChangeFeed(self.runs)
        self.due = Due(self.jobs, on_names)

    # -- queries

    @property
    def log_index(self) -> int:
        """The newest entry's Raft index, without the offset. Use it to compare with Raft's."""
        return self.index - self.sharding.index_offset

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
                return parent.origin.payload
        job = self.jobs[run.job]
        if job.version == run.version:
            return job.payload
        return self.versions[run.job, run.version].spec.payload

    def held_in(self, scope: Scope) -> int:
        """How many live leases a scope has."""
        kind, name = scope
        counter = (self.run_indexes if kind is ScopeKind.JOB else self.counters[kind]).get(name)
        return 0 if counter is None else counter.held

    def calendars_of(self, spec: JobSpec) -> tuple[CalendarSpec, ...]:
        """The calendars that a stored definition was planned under, as they were then."""
        return tuple(
            self.calendar_versions[named]
            for named in zip(spec.exclusions, spec.calendars, strict=True)
        )

    def current_calendars(self, spec: JobSpec) -> tuple[int, ...] | None:
        """The current versions of a definition's calendars; None if one is missing."""
        found = [self.calendars.get(name) for name in spec.exclusions]
        versions = tuple(each.version for each in found if each is not None)
        return versions if len(versions) == len(found) else None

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
            if job in self.extras.undone or len(own.untriggered) < len(own.pending):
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
        self.ended, self.edits = [], []
        self.run_drops_left = RUNS_DROPPED_MAX
        self.requests.begin_entry()
        self.families.ended.clear()
        self.fences.begin_entry()
        self.entry_events, self.beginnings, self.has_edits = 0, {}, False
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

    def put_pause(self, pause: Pause) -> None:
        self.pauses[pause.job] = pause
        self.end_times.add(pause)

    def put_deadline(self, deadline: FinishDeadline) -> None:
        self.deadlines[deadline.name] = deadline
        self.end_times.add(deadline)

    def put_gate(self, gate: ScopeLimits) -> None:
        self.gates[gate.kind, gate.name] = gate
        self.counters[gate.kind][gate.name].gate = gate
        self.changed_gates[gate.kind, gate.name] = None
        self.end_times.add(gate)

    def drop_gate(self, scope: Scope) -> None:
        del self.gates[scope]
        kind, name = scope
        self.counters[kind][name].gate = None
        self.changed_gates[scope] = None

    def spend(self, scope: Scope, gate: ScopeLimits) -> None:
        """Stores a queue's or namespace's limits with a new level of their rate limit's bucket.

        The settings are unchanged, so the scope is not added to `changed_gates`.
        """
        self.gates[scope] = self.counters[gate.kind][gate.name].gate = gate

    def put_wide(self, change: BulkOperation) -> None:
        self.wide[change.id] = change
        if change.end_time_ms is None:
            self.wide_active[change.id] = change
        else:
            self.wide_active.pop(change.id, None)
        self.changed_wide[change.id] = None

    def drop_wide(self, id_: int) -> None:
        del self.wide[id_]

    def put_zone_rules(self, rules: ZoneRules) -> None:
        named = rules.key, rules.release
        self.zone_rules[named] = rules.data
        self.changed_zones[named] = None

    def drop_zone_rules(self, named: tuple[str, str]) -> None:
        del self.zone_rules[named]
