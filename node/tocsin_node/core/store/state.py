"""The replicated state, with the indexes that answer the leader's questions quickly.

Owns where records are kept and how each index follows from them. Refuses to decide: only machine.py
and what it calls use the methods that change it. Indexes are never replicated; snapshot.py rebuilds
them.
Dicts that stand for ordered sets map to None, since a set's order differs from process to process.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Collection, Hashable, Iterator
from itertools import groupby
from operator import attrgetter
from typing import TypeVar

from msgspec.structs import replace

from tocsin_node.core.command import Decision, Plan, decode_definition
from tocsin_node.core.model import (
    BulkOperation,
    Calendar,
    CalendarSpec,
    Cause,
    Dropped,
    Fence,
    Job,
    JobSpec,
    Limits,
    Origin,
    Outcome,
    Overlap,
    Phase,
    Range,
    Request,
    Restored,
    Run,
    RunState,
    Scope,
    ScopeKind,
    ScopeLimits,
    Span,
    Stage,
    Term,
    TimeBase,
    ZoneRules,
    adjusted,
    namespace_of,
    utc_name,
)
from tocsin_node.core.store.book import Book, Finished, OrderedSet, without
from tocsin_node.core.store.cells import Cells, key_scope
from tocsin_node.core.store.due import Due
from tocsin_node.core.store.herd import Herd, Herds, Needs, Trail, run_under_way, runs_of
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.ledger import SHARED, Ledger
from tocsin_node.core.store.versions import PastVersion, PastVersions
from tocsin_node.core.store.waiting import Waiting

RECENT_MAX = 100_000  # changes of runs that are kept by log index, about
SHARED_MAX = 10_000  # definitions, and instants, of which every job has the same object
TERMS_MAX = 1_000  # terms whose first entry is known
# What one entry drops beyond as many as it adds, so that none takes long: further ones follow with
# later entries.
RUNS_DROPPED_MAX = 500
REQUESTS_DROPPED_MAX = 1_000
FENCES_DROPPED_MAX = 500
FENCE_ENDS_SPARE = 1_000  # ends that were put off, before they are swept out

_K = TypeVar("_K", bound=Hashable)
_D = TypeVar("_D")

# Looking up a member of an enumeration costs more than what is done with it.
_ALLOW = Overlap.ALLOW
_PENDING, _LEASED, _RETRY_WAIT = RunState.PENDING, RunState.LEASED, RunState.RETRY_WAIT
_FAILED, _RUN = RunState.FAILED, Outcome.RUN
_BACKFILL = Cause.BACKFILL
_OCCURRENCES = (Cause.SCHEDULE, Cause.MISFIRE)
_cells_of = attrgetter("shared")  # the same object for the books of most jobs
_herd_of: Callable[[Run], Herd | None] = attrgetter("herd")


class _Ledgers:
    """Ledgers by job name; of a job that has decided nothing, one that is not kept."""

    __slots__ = ("_jobs",)

    def __init__(self, jobs: dict[str, Job]) -> None:
        self._jobs = jobs

    def __getitem__(self, name: str) -> Ledger:
        job = self._jobs[name]
        return job.ledger or Ledger(job.anchor_time_ms)


class _ByJob:
    """What is known of each job's runs, for those who read it by the job's name.

    Args:
        field: of the job's book.
        has: whether the run of a job without a book is among them that has not ended; None: all
            runs are.
    """

    __slots__ = ("_books", "_field", "_has", "_jobs", "_runs")

    def __init__(
        self, state: State, field: str, has: Callable[[Job, Run], bool] | None = None
    ) -> None:
        self._books, self._jobs, self._runs = state.books, state.jobs, state.runs
        self._field, self._has = field, has

    def get(self, job: str, default: _D) -> Collection[str] | _D:
        book = self._books.get(job)
        if book is not None:
            names: Collection[str] = getattr(book, self._field)
            return names
        known = self._jobs.get(job)
        if known is None or known.trail is None:
            return default
        if self._has is None:
            return tuple(run.name for run in runs_of(known, self._runs)) or default
        run = run_under_way(known, self._runs)
        return default if run is None or not self._has(known, run) else (run.name,)


class State:
    """Everything that the log has led to, up to and including entry `index`.

    Args:
        on_names: told of each list of names or ids that may grow very long, when it is made.
    """

    # An instance with more than some 30 attributes is searched as a dict, which costs each step of
    # each entry more.
    __slots__ = (
        "_alerts",
        "_calendar_uses",
        "_cells",
        "_due",
        "_fence_drops_left",
        "_fence_ends",
        "_gated",
        "_moves",
        "_recent",
        "_recent_count",
        "_recent_floor",
        "_request_drops_left",
        "_request_ids",
        "_strays",
        "_templates",
        "_times",
        "_watched",
        "_written",
        "active",
        "alerted",
        "alone_index",
        "base",
        "beginnings",
        "books",
        "calendar_jobs",
        "calendar_versions",
        "calendars",
        "captures",
        "changed_calendars",
        "changed_gates",
        "changed_jobs",
        "changed_runs",
        "changed_wide",
        "changed_zones",
        "dependants",
        "dropped_events",
        "dropped_revision",
        "entry_events",
        "excluding",
        "failed",
        "failed_count",
        "failing",
        "fences",
        "finished",
        "gates",
        "has_edits",
        "herds",
        "incarnation",
        "index",
        "jobs",
        "jobs_by_namespace",
        "key_limits",
        "leases",
        "ledger",
        "left_books",
        "limits",
        "loaded_indexed",
        "loaded_templates",
        "pending",
        "plain",
        "request_floor_ms",
        "requests",
        "restored",
        "run_drops_left",
        "runs",
        "runs_by_job",
        "schema",
        "subscriptions",
        "term",
        "terms",
        "time_ms",
        "tombstones",
        "tzdata",
        "versions",
        "waiting",
        "wide",
        "wide_active",
        "zone_rules",
        "zones",
    )

    def __init__(self, on_names: Callable[[Collection[str]], None] = lambda names: None) -> None:
        self.index = 0
        self.term = 0
        self.schema = 1  # of the newest commands that every member understands
        self.terms: deque[Term] = deque(maxlen=TERMS_MAX)  # oldest first
        self.incarnation = ""  # what the cluster is since it was made or restored
        self.restored: Restored | None = None  # from a backup, last
        self.time_ms = 0  # cluster time: the newest stamp
        self.base: TimeBase | None = None  # of cluster time
        self.tzdata = ""  # release of the time zone database that the cluster plans with
        self.limits = Limits()
        self.jobs: dict[str, Job] = keep_hashes({})
        self.runs: dict[str, Run] = keep_hashes({})  # in order of creation
        # By job name and version: past ones that something refers to. A present one is the job's.
        self.versions = PastVersions()
        self.ledger = _Ledgers(self.jobs)
        self.requests: dict[str, Request] = keep_hashes({})  # oldest first
        self.request_floor_ms = 0  # every request accepted after it is known
        self.fences: dict[str, Fence] = {}  # by resource
        self.gates: dict[Scope, ScopeLimits] = {}
        self._gated: dict[ScopeKind, OrderedSet] = {ScopeKind.QUEUE: {}, ScopeKind.NAMESPACE: {}}
        self.calendars: dict[str, Calendar] = {}  # by name
        self.calendar_versions: dict[tuple[str, int], CalendarSpec] = {}  # by name and version
        self.wide: dict[int, BulkOperation] = {}  # by id, those that go on and the last that ended
        self.zones: dict[str, str] = {}  # the release whose rules each zone in use has now
        self.zone_rules: dict[tuple[str, str], bytes] = {}  # by zone and release, see zones.py
        self.run_drops_left = 0  # finished runs that retention may drop in this entry
        self._request_drops_left = 0
        self._fence_drops_left = 0
        self.failing: dict[str, int] = {}  # watched jobs, by the index of their first dead letter
        self.dropped_events: dict[str, Dropped] = {}  # by subscription
        # What runs began with that this entry made: by a decision, or by the payload of a trigger.
        self.beginnings: dict[Decision | bytes | None, tuple[Origin, Stage]] = {}
        self.entry_events = 0  # runs of subscriptions that this entry has made
        self.captures = 0
        self.loaded_templates: list[JobSpec] = []  # while a snapshot is read
        self.loaded_indexed: set[int] = set()  # which of them `is_indexed`
        # Definitions of which creations.py knows that they are plain, by id, and under which zones.
        self.plain: tuple[dict[str, str], dict[int, JobSpec]] = ({}, {})
        self._templates: dict[JobSpec, JobSpec] = {}  # themselves, of the definitions seen lately
        self._written: dict[bytes, JobSpec] = {}  # the same definitions, by their bytes
        self._times: dict[int, int] = {}  # themselves, of the instants planned lately
        self.changed_gates: dict[Scope, None] = {}
        # By the entry that is being applied, runs as it leaves them; None: gone.
        self.changed_runs: dict[str, Run | None] = {}
        # Jobs as well, but for their ledgers, which may have been written into since.
        self.changed_jobs: dict[str, Job | None] = {}
        self.has_edits = False  # whether jobs did more in that entry than to fire
        self.changed_calendars: OrderedSet = {}
        self.changed_wide: dict[int, None] = {}
        self.changed_zones: dict[tuple[str, str], None] = {}  # whose rules are kept from now on
        # -- indexes
        self.jobs_by_namespace: Counter[str] = Counter()
        # By job, of those of whose runs there is more to say than herd.py does; see `book`.
        self.books: dict[str, Book] = keep_hashes({})
        self.runs_by_job = _ByJob(self, "runs")
        self.active = _ByJob(self, "active", lambda job, run: run.lease is not None)
        self.excluding = _ByJob(self, "excluding", _excludes)
        self.pending = _ByJob(self, "pending", lambda job, run: run.state is _PENDING)
        self.leases: dict[str, int] = keep_hashes({})  # fencing token of each live lease, by run
        self.finished = Finished()
        self.key_limits: dict[Scope, Counter[int]] = {}  # what applies to each concurrency key
        self.failed: dict[str, OrderedSet] = {}  # dead letters, by job, of those that have any
        self.failed_count = 0
        self.alerted: OrderedSet = {}  # jobs that show an alert
        self.tombstones: OrderedSet = {}  # deleted jobs of which a run has not ended
        self.dependants: dict[str, OrderedSet] = {}  # jobs that run after one, by its name
        self.subscriptions: dict[str, OrderedSet] = {}  # by the job, or the namespace, they watch
        self.calendar_jobs: dict[str, OrderedSet] = {}  # jobs that name a calendar, by its name
        self.wide_active: dict[int, BulkOperation] = {}  # those that are not over, oldest first
        self._calendar_uses: Counter[tuple[str, int]] = Counter()  # by name and version
        self._cells = Cells()
        self.herds = Herds(self._cells)
        self.waiting = Waiting(self.runs, self.herds)
        # What the entry that is being applied has left. It knows of the grants of the entry, which
        # must not be forgotten before the entry is over.
        self.left_books: dict[str, Book] = {}
        # Phases that the entry being applied has led to, by the objects that they follow from; and
        # these, so that no other object comes to their places.
        self._moves: dict[tuple[int, int, int], tuple[Phase, Phase, Plan | None, Trail | None]] = {}
        self.alone_index = 0  # of the entry with the newest grant under a limit of one
        self._strays: dict[str, tuple[Scope, int]] = {}  # held runs whose job has left their key
        self._request_ids: deque[str] = deque()  # oldest first
        on_names(self._request_ids)
        # Log indexes and the runs that each changed, oldest first, from after `_recent_floor` on.
        self._recent: list[tuple[int, tuple[str, ...]]] = []
        self._recent_count = 0
        self._recent_floor = 0
        self.dropped_revision = 0  # of what is gone; whoever watches from before it may miss it
        self._watched: dict[str, int] = {}  # by job, its place in the heap of alerts
        self._alerts: list[tuple[int, str]] = []  # heap; may hold places that jobs have left
        self._fence_ends: list[tuple[int, str]] = []  # heap; may hold ends that were put off
        self._due = Due(self.jobs, on_names)

    # -- questions ---------------------------------------------------------------------------------

    def job(self, name: str) -> Job | None:
        """The job of that name; None also for one that is deleted and waits for its last lease."""
        job = self.jobs.get(name)
        return None if job is None or job.deleted else job

    def spec_of(self, run: Run) -> JobSpec:
        """The definition that a run executes, as it was when the run was made.

        It is put together each time: what needs no payload reads `template_of`.
        """
        return self.definition(run.job, run.version)

    def template_of(self, run: Run) -> JobSpec:
        """The same, of which only the payload may be missing."""
        book = self.books.get(run.job)
        if book is not None and book.version == run.version:
            return book.template
        return self._definition(run.job, run.version)[0]

    def queue_of(self, run: Run) -> str:
        return run.herd.key.queue if run.herd is not None else self.template_of(run).queue

    def definition(self, name: str, version: int) -> JobSpec:
        """A version of a job's definition, the present one or one that something refers to."""
        job = self.jobs.get(name)
        if job is not None and job.version == version:
            return job.spec
        return self.versions[name, version].spec

    def _definition(self, name: str, version: int) -> tuple[JobSpec, bytes]:
        """A version of a job's definition, of which the payload may be missing, and the payload."""
        job = self.jobs.get(name)
        if job is not None and job.version == version:
            return job.template, job.payload
        spec = self.versions[name, version].spec
        return spec, spec.payload

    def book(self, name: str) -> Book | None:
        """What is known of the runs of a job; None: it has none.

        From then on the job has a book, until it fires again and needs none. What only reads asks
        for less where it can: a book for each job weighs more than the jobs.
        """
        book = self.books.get(name)
        if book is not None:
            return book
        job = self.jobs.get(name)
        runs = () if job is None else runs_of(job, self.runs)
        if job is None or not runs:
            return None
        book = self.open_book(job)
        for run in runs:
            book.enter(run.name)
            if run.stage.last_token == self.index:
                book.granted_index = self.index
            assert run.herd is not None, f"{run.name} has no herd, and its job no book"
            if run.stage.end_time_ms is not None:
                book.enter_done(run.name)
                continue
            self._refer(run, None)
            self.herds.let_go(run.herd, run.name)
            if run.lease is None:
                book.enter_pending(run.name, first=True)
                self.waiting.leave_alike(1)
                self.waiting.books[run.name] = book
            else:
                book.enter_active(run.name)
        return book

    def _refer(self, run: Run, herd: Herd | None) -> None:
        """Has a run belong to a herd, or to none, which is no change of it."""
        self.runs[run.name] = run = replace(run, herd=herd)
        if run.name in self.changed_runs:
            self.changed_runs[run.name] = run

    def close_books(self) -> None:
        """Lets each job go on without a book that needs none."""
        for name in list(self.books):
            self.close_book(self.jobs[name])

    def close_book(self, job: Job) -> Job | None:
        """Lets a job go on without the book that it has.

        Returns:
            The job; None: it needs its book, as its runs do not say all there is to say.
        """
        book, needs = self.books[job.name], self.herds.needs_of(job.template)
        if book.pending or book.active or book.failed or book.granted_index == self.index:
            return None
        if needs is None or book.unusual in self.runs:
            return None
        runs = [self.runs[name] for name in book.runs]
        for run in reversed(runs):
            if run.version != job.version or run.cause not in _OCCURRENCES:
                book.unusual = run.name
                return None
        if tuple(book.done) != tuple(book.runs):
            book.unusual = runs[-1].name
            return None
        namespace = namespace_of(job.name)
        past = tuple(self.herds.of(run.origin, needs, namespace) for run in runs)
        for run, herd in zip(runs, past, strict=True):
            self.herds.forget(run)
            self._refer(run, herd)
        trail = self.herds.trail(past)
        alone = self.jobs[job.name] = replace(job, phase=self._along(job.phase, trail))
        self.herds.note_kept(len(runs))
        self._close(book)
        del self.books[job.name]
        return alone

    def book_of(self, run: Run) -> Book:
        """The book of a run's job, turned to the version that the run executes."""
        book = self.books.get(run.job) or self.book(run.job)
        assert book is not None, f"{run.name} is not a run of its job"
        if book.version != run.version:
            self._turn(book, run.version)
        return book

    def _turn(self, book: Book, version: int) -> None:
        name, before = book.name, book.terms
        template, payload = self._definition(name, version)
        terms = self._cells.terms_of(template, name)
        if before is not None:
            self._cells.leave_terms(before, name)
        book.version, book.terms, book.template, book.payload = version, terms, template, payload
        book.shared, book.excludes, book.has_key = terms.shared, terms.excludes, terms.has_key
        job = self.jobs[name]
        book.is_plain = terms.is_plain and _is_plain(job.template) and not job.deleted

    def _close(self, book: Book) -> None:
        """A book goes, or what it says has changed."""
        if book.terms is not None:
            self._cells.leave_terms(book.terms, book.name)
            book.terms, book.version = None, 0

    def open_book(self, job: Job) -> Book:
        """The book of a job, turned to its present definition; a new one if it has none."""
        book = self.books.get(job.name) or self._open_book(job.name)
        if book.version != job.version:
            self._turn(book, job.version)
        return book

    def _open_book(self, name: str) -> Book:
        """The book of a job whose first run is made."""
        left = self.left_books.pop(name, None)
        book = self.books[name] = left or Book(name)
        return book

    def scopes_of(self, run: Run) -> tuple[Scope, ...]:
        """What a run is counted in while it is held: the same from its making to its end."""
        return self.book_of(run).scopes

    def held_in(self, scope: Scope) -> int:
        """How many live leases a scope has."""
        if scope[0] is ScopeKind.JOB:
            book = self.books.get(scope[1])
            return len(self.active.get(scope[1], ())) if book is None else book.held
        return self._cells.held_in(scope)

    def has_gate(self, queue: str, name: str) -> bool:
        """Whether a queue has limits, or the namespace in the name of a job or a run."""
        if not self.gates:
            return False
        queues, namespaces = self._gated.values()
        return queue in queues or (bool(namespaces) and namespace_of(name) in namespaces)

    def calendars_of(self, spec: JobSpec) -> tuple[CalendarSpec, ...]:
        """The calendars that a stored definition was planned under, as they were then."""
        return tuple(
            self.calendar_versions[named]
            for named in zip(spec.exclusions, spec.calendars, strict=True)
        )

    def current_calendars(self, spec: JobSpec) -> tuple[int, ...] | None:
        """The present versions of the calendars that a definition names; None: one is missing."""
        found = [self.calendars.get(name) for name in spec.exclusions]
        versions = tuple(each.version for each in found if each is not None)
        return versions if len(versions) == len(found) else None

    def next_due_ms(self) -> int | None:
        """Start of the first second in which a job is due (UTC milliseconds); None: never."""
        return self._due.next_ms()

    def due_jobs(self, now_ms: int, limit: int) -> list[Job]:
        """At most `limit` jobs that are due at an instant, those that are due longest first."""
        return self._due.jobs(now_ms, limit)

    def walk_due_jobs(self, now_ms: int, step: int) -> Iterator[list[Job]]:
        """All jobs that are due at an instant, as `Due.walk` finds them: it may take a while."""
        return self._due.walk(now_ms, step)

    def changed_after(self, revision: int, most: int) -> list[str] | None:
        """Names of runs whose last change came after a log index, oldest change first.

        At least `most` if there are as many, and all of the last one's log index; None if the
        changes from there on are not known any more.
        """
        if revision < self._recent_floor:
            return None
        names: list[str] = []
        at = bisect_right(self._recent, revision, key=lambda entry: entry[0])
        while at < len(self._recent) and len(names) < most:
            index, changed = self._recent[at]
            for name in changed:
                run = self.runs.get(name)
                if run is not None and run.revision == index:
                    names.append(name)
            at += 1
        return names

    def fence(self, resource: str) -> Fence | None:
        """The fence of a resource, unless it is to be forgotten by now."""
        fence = self.fences.get(resource)
        return None if fence is None or fence.end_time_ms <= self.time_ms else fence

    def next_alert_ms(self) -> int | None:
        """Before this instant no alert is due (UTC milliseconds); None: never."""
        return self._alerts[0][0] if self._alerts else None

    def late_jobs(self, now_ms: int, limit: int) -> list[Job]:
        """At most `limit` jobs that have not succeeded in time, and of which no alert says so."""
        found: list[Job] = []
        while self._alerts and self._alerts[0][0] <= now_ms and len(found) < limit:
            queued_ms, name = heapq.heappop(self._alerts)
            if self._watched.get(name) != queued_ms:
                continue
            del self._watched[name]
            job = self.jobs.get(name)
            due_ms = None if job is None else job.alert_due_ms
            if job is None or due_ms is None:
                continue
            if due_ms <= now_ms:
                found.append(job)
            else:
                self._index_watch(job)
        for job in found:  # until the alert is raised
            self._index_watch(job)
        return found

    # -- changes, for what machine.py calls --------------------------------------------------------

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        self.index = index
        self.time_ms = max(self.time_ms, stamp_ms)
        self.changed_runs, self.changed_jobs, self.changed_gates = {}, {}, {}
        self.changed_calendars, self.changed_wide, self.changed_zones = {}, {}, {}
        self.run_drops_left, self._request_drops_left = RUNS_DROPPED_MAX, REQUESTS_DROPPED_MAX
        self._fence_drops_left = FENCES_DROPPED_MAX
        if self.left_books:
            self.left_books = {}
        self.entry_events, self.beginnings, self.has_edits = 0, {}, False
        if self._moves:
            self._moves = {}
        self._cells.begin_entry()
        self.herds.begin_entry()

    def end_entry(self) -> None:
        """Notes what the entry has changed, for those who ask by log index."""
        if self.changed_jobs:
            self._due.pass_over(2 * len(self.changed_jobs))
        if not self.changed_runs:
            return
        self._recent.append((self.index, tuple(self.changed_runs)))
        self._recent_count += len(self.changed_runs)
        if self._recent_count > 2 * RECENT_MAX:
            gone = 0
            while self._recent_count > RECENT_MAX:
                self._recent_floor, names = self._recent[gone]
                self._recent_count -= len(names)
                gone += 1
            del self._recent[:gone]

    def shared(self, spec: JobSpec) -> JobSpec:
        """A definition without its payload: one object for all that are alike, and seen lately."""
        if spec.payload:
            spec = replace(spec, payload=b"")
        known = self._templates.get(spec)
        if known is None:
            if len(self._templates) >= SHARED_MAX:
                self._templates.clear()
            known = self._templates[spec] = spec
        return known

    def written(self, data: bytes) -> JobSpec:
        """A definition without its payload, as `CreateJobs` holds it; shared as well."""
        known = self._written.get(data)
        if known is None:
            if len(self._written) >= SHARED_MAX:
                self._written.clear()
            known = self._written[data] = self.shared(decode_definition(data))
        return known

    def shared_time(self, at_ms: int | None) -> int | None:
        """An instant, which is that of other plans as far as possible."""
        if at_ms is None:
            return None
        if len(self._times) >= SHARED_MAX:
            self._times.clear()
        return self._times.setdefault(at_ms, at_ms)

    def shared_times(self, plan: Plan) -> Plan:
        """A plan of the same instants, which are those of other plans as far as possible."""
        times = self._times
        if len(times) >= SHARED_MAX:
            times.clear()
        mark_ms, next_ms, due_ms = plan.mark_time_ms, plan.next_time_ms, plan.due_time_ms
        mark_ms = times.setdefault(mark_ms, mark_ms)
        if next_ms is not None:
            next_ms = times.setdefault(next_ms, next_ms)
        if due_ms is not None:
            due_ms = times.setdefault(due_ms, due_ms)
        return Plan(mark_ms, next_ms, due_ms)

    def begin_term(self, term: Term) -> None:
        self.term = term.term
        self.terms.append(term)

    def put_job(self, job: Job) -> None:
        before = self.jobs.get(job.name)
        if before is None:
            self.jobs_by_namespace[namespace_of(job.name)] += 1
            self.jobs[job.name] = job
            self._use_calendars(job.template, +1)
            self._index_after(None, job)
            self._due.add(job)
            self._index_key(job)
        else:
            if before.trail is not None and before.version != job.version:
                self.book(job.name)  # its runs go on as they were made
            job = self._with_ledger(job)
            changed = before.template is not job.template or before.deleted != job.deleted
            moved = before.due_time_ms != job.due_time_ms or before.paused != job.paused
            if changed:
                self._unindex_key(before)
                self._index_after(before, job)
            if changed or moved:
                self._due.leave(before)
            if before.version != job.version:
                self._use_calendars(job.template, +1)
                self._keep_version(before)
            self.jobs[job.name] = job
            if (changed or before.version != job.version) and job.name in self.books:
                self._close(self.books[job.name])
            if changed or moved:
                self._due.add(job)
            if changed:
                self._index_key(job)
        if job.deleted:
            self.tombstones[job.name] = None
        if job.watch is not None or (before is not None and before.watch is not None):
            self._index_watch(job)
        self.changed_jobs[job.name], self.has_edits = job, True

    def add_jobs(self, names: list[str], jobs: list[Job], *, indexed: bool) -> None:
        """Stores jobs of which none was there, with what `put_job` does for the indexes of each.

        Args:
            indexed: whether the definition of any `is_indexed`.
        """
        self.has_edits = True
        self.jobs.update(zip(names, jobs, strict=True))
        self.jobs_by_namespace.update(count_namespaces(names))
        self._due.add_all(jobs)
        if not indexed:
            return
        for job in jobs:
            template = job.template
            if template.concurrency_key:
                self._index_key(job)
            if template.exclusions:
                self._use_calendars(template, +1)
            if template.after or template.exclusions or template.notify is not None:
                self._index_after(None, job)
            if job.watch is not None:
                self._index_watch(job)

    @staticmethod
    def is_indexed(template: JobSpec) -> bool:
        """Whether a job of such a definition is in more indexes than those of names and times."""
        return bool(
            template.concurrency_key
            or template.exclusions
            or template.after
            or template.notify is not None
            or template.must_succeed_within_ms
        )

    def move_on(self, moved: list[Job]) -> None:
        """Stores jobs that differ in their marks and plans alone, after a fire.

        They have one plan, and are neither paused nor deleted.
        """
        by_name = {job.name: self._with_ledger(job) for job in moved}
        self.jobs.update(by_name)
        self.changed_jobs.update(by_name)
        self._due.add_together(by_name)

    def end_version(self, job: Job) -> None:
        """Notes which nominal times a job's present version decided, before the next one begins."""
        span = Span(job.version, job.version_mark_time_ms, job.mark_time_ms)
        ledger = self._own_ledger(job.name)
        ledger.spans = (*ledger.spans, span)
        self._forget_spans(job, ledger)

    def _forget_spans(self, job: Job, ledger: Ledger) -> None:
        for gone in ledger.forget_spans():
            self._leave_version(job, gone.version)

    def drop_job(self, name: str) -> None:
        """Removes a job with its runs and its ledger."""
        for run in list(self.runs_by_job.get(name, ())):
            self.drop_run(run)
        job = self.jobs.pop(name)
        self.alerted.pop(name, None)
        self.tombstones.pop(name, None)
        self._index_after(job, None)
        self.jobs_by_namespace[namespace_of(name)] -= 1
        self._due.leave(job)
        self._unindex_key(job)
        if job.ledger is not None:
            for version in job.ledger.versions():
                self._leave_version(job, version)
        self._use_calendars(job.template, -1)
        self.failing.pop(name, None)
        self.dropped_events.pop(name, None)
        self.changed_jobs[name], self.has_edits = None, True

    def put_dropped(self, dropped: Dropped) -> None:
        self.dropped_events[dropped.job] = dropped
        self.changed_jobs[dropped.job] = self.jobs.get(dropped.job)

    def put_run(self, run: Run) -> None:
        name, book = run.name, self.books.get(run.job) or self.book(run.job)
        before = self.runs.get(name)
        if run.herd is not None:  # as it was before it got a book
            self.herds.forget(run)
            run = replace(run, herd=None)
        self.runs[name] = run
        self.changed_runs[name] = run
        if before is None:
            (book or self._open_book(run.job)).enter(name)
            self._index_run(run)
        elif before.state is not run.state or before.lease is not run.lease:
            self._unindex_run(before)
            self._index_run(run)

    # What nearly every run goes through, many at a time; anything else is for `put_run`.

    def begin_herds(
        self, jobs: list[Job], needs: list[Needs], plan: Plan, origin: Origin, stage: Stage
    ) -> None:
        """As `begin_runs`, of jobs that have no book, nor a run that has not ended.

        Args:
            needs: what the runs of each need.
        """
        time_ms = origin.nominal_time_ms
        assert time_ms is not None, "occurrences have a time"
        last_part = f"/{utc_name(time_ms)}"
        made: dict[str, Run] = {}
        moved: dict[str, Job] = {}
        joined: dict[Herd, list[str]] = {}
        herd: Herd | None = None
        names: list[str] = []  # of the runs that have joined that herd
        before: Phase | None = None  # of the job before this one
        after = jobs[0].phase  # and what becomes of it
        wanted, namespace = None, "/"  # no name begins so
        uid = version = 0
        for job, needed in zip(jobs, needs, strict=True):
            job_name = job.name
            if (
                job.phase is not before
                or needed is not wanted
                or not job_name.startswith(namespace)
            ):
                before, wanted = job.phase, needed
                uid, version = before.uid, before.version
                named = namespace_of(job_name)
                namespace = f"{named}/"
                herd = self.herds.of(origin, needed, named)
                names = joined.setdefault(herd, [])
                after = self._moved_on(job, plan, time_ms, self.herds.go_on(before.trail, herd))
                if after.ledger is None or after.ledger.epoch != SHARED:
                    before = None  # it is this job's own
            name = job_name + last_part
            names.append(name)
            made[name] = Run(name, job_name, uid, version, origin, stage, b"", herd)
            moved[job_name] = Job(job_name, job.template, after, job.payload, job.watch)
        for herd, names in joined.items():
            self.herds.enter(herd, names)
        self.waiting.enter_alike(len(made))
        self.runs.update(made)
        self.changed_runs.update(made)
        self.jobs.update(moved)
        self.changed_jobs.update(moved)
        self._due.add_together(moved)

    def _moved_on(self, job: Job, plan: Plan, time_ms: int, trail: Trail | None) -> Phase:
        """The phase of a job that has one more run now and goes on by a plan.

        One object for all jobs that shared one, unless the ledger is this job's own.
        """
        before = job.phase
        key = id(before), id(plan), id(trail)  # each group has a plan, and one time for all
        known = self._moves.get(key)
        if known is not None:
            return known[0]
        ledger = self._with_run(job, time_ms)
        after = Phase(
            before.uid,
            before.version,
            before.create_time_ms,
            before.update_time_ms,
            before.anchor_time_ms,
            before.version_mark_time_ms,
            plan.mark_time_ms,
            plan.next_time_ms,
            plan.due_time_ms,
            run_count=before.run_count + 1,
            ledger=ledger,
            trail=trail,
        )
        if ledger.epoch == SHARED:
            self._moves[key] = after, before, plan, trail
        return after

    def _along(self, before: Phase, trail: Trail) -> Phase:
        """The same phase with another trail; one object for all jobs that shared it."""
        key = id(before), 0, id(trail)
        known = self._moves.get(key)
        if known is None:
            after = replace(before, trail=trail)
            known = self._moves[key] = after, before, None, trail
        return known[0]

    def unfinished(self) -> list[str]:
        """Names of all runs that have not ended, each once; some that have may be among them."""
        runs = self.runs
        held = [name for name in self.leases if runs[name].herd is None]
        return [*self.waiting.names(), *held]

    def is_idle(self, job: Job) -> bool:
        """Whether each run of a job has ended."""
        if (book := self.books.get(job.name)) is not None:
            return not (book.pending or book.active)
        return run_under_way(job, self.runs) is None

    def _retain_last(self, job: Job) -> None:
        """As `end_runs` does, of a job that has no book."""
        self.run_drops_left += 1  # as many go as come
        herds = () if job.trail is None else job.trail.herds
        for herd in herds[: max(0, len(herds) - self.limits.runs_per_job)]:
            name = herd.run_of(job.name)
            if name in self.runs and self.run_drops_left > 0:
                self.retire_run(name)

    def begin_runs(
        self, jobs: list[Job], books: list[Book | None], plan: Plan, origin: Origin, stage: Stage
    ) -> None:
        """Gives each job a run of one nominal time, which the ledger notes, and moves it on.

        Args:
            jobs: at least one; all differ.
            books: the book of each; None: it has none, and no run.
            plan: where all go on, which is neither paused nor deleted.
            origin, stage: how all runs begin; they are PENDING.
        """
        time_ms = origin.nominal_time_ms
        assert time_ms is not None, "occurrences have a time"
        last_part = f"/{utc_name(time_ms)}"
        made: dict[str, Run] = {}
        moved: dict[str, Job] = {}
        placed: dict[str, Book] = {}
        for job, known in zip(jobs, books, strict=True):
            # The job's own name rather than an equal one, which would be one more for each run.
            job_name, version = job.name, job.version
            name = job_name + last_part
            made[name] = Run(name, job_name, job.uid, version, origin, stage)
            after = self._moved_on(job, plan, time_ms, job.trail)
            moved[job_name] = Job(job_name, job.template, after, job.payload, job.watch)
            book = known if known is not None and known.version == version else self.open_book(job)
            placed[name] = book
            if isinstance(book.runs, dict):
                book.runs[name] = None
            else:
                book.enter(name)
            if book.pending:
                book.enter_pending(name, first=True)
            else:
                book.pending = (name,)
        self.runs.update(made)
        self.changed_runs.update(made)
        self.waiting.books.update(placed)
        self.jobs.update(moved)
        self.changed_jobs.update(moved)
        self._due.add_together(moved)

    def hold_runs(self, granted: dict[str, Run], books: dict[str, Book]) -> None:
        """Stores runs that waited and are LEASED since this entry.

        Args:
            granted: by name.
            books: of their jobs, by run as well, and turned to it; a run without is of a herd.
        """
        index = self.index
        self.runs.update(granted)
        self.changed_runs.update(granted)
        self.leases.update(dict.fromkeys(granted, index))
        self.waiting.leave(books)
        for herd, alike in groupby(granted.values(), _herd_of):
            if herd is not None:
                herd.granted_index = index
                count = len(list(alike))
                self._cells.hold(herd.cells, count, index)
                self.waiting.leave_alike(count)
        for cells, turned in groupby(books.values(), _cells_of):
            self._cells.hold(cells, len(list(turned)), index)
        for name, book in books.items():
            pending = book.pending
            if name not in pending:  # it waited for a retry, and is active already
                book.retrying_count -= 1
            elif isinstance(pending, tuple) and not book.active:  # as for most jobs
                book.active, book.pending = pending, ()
                if not book.excludes:
                    book.allowing_count = 1
                if book.by_hand_count or book.shuffled:
                    book.by_hand_count, book.shuffled = 0, False
            else:
                book.leave_pending(name)
                book.enter_active(name)
            if book.has_key:
                self._index_stray(granted[name])

    def end_runs(self, ended: dict[str, Run], books: dict[str, Book]) -> None:
        """Stores runs that were LEASED and are SUCCEEDED since this entry, as `hold_runs` does.

        It also drops what a job has too many of then.
        """
        most, is_deep = self.limits.runs_per_job, False
        self.herds.note_kept(most)
        self.runs.update(ended)
        self.changed_runs.update(ended)
        self.finished.add(ended, self.index)
        deque(map(self.leases.pop, ended), maxlen=0)
        for herd, alike in groupby(ended.values(), _herd_of):
            if herd is not None:
                count = len(list(alike))
                self._cells.let_go(herd.cells, count)
                self.herds.end(herd, count)
                is_deep = is_deep or herd.depth > most
        for cells, turned in groupby(books.values(), _cells_of):
            self._cells.let_go(cells, len(list(turned)))
        if not (books or is_deep):
            self.run_drops_left += len(ended)
            return
        too_many: list[str] = []
        for name, run in ended.items():  # in this order, since an entry may drop only so many
            book = books.get(name)
            if book is None:
                self._retain_last(self.jobs[run.job])
                continue
            if book.has_key:
                self._unindex_stray(name)
            active, done = book.active, book.done
            if len(active) > 1:
                book.leave_active(name)
            else:
                book.active = ()
                if book.allowing_count:
                    book.allowing_count = 0
            if isinstance(done, dict):
                done[name] = None
            elif done or not isinstance(active, tuple):
                book.enter_done(name)
                done = book.done
            else:
                done = book.done = active  # of a job whose first run it was
            over = len(done) + len(book.failed) - most
            if over == 1:  # as many go as come
                oldest = next(iter(done))
                book.done = without(done, oldest)
                too_many.append(oldest)
            else:
                self.run_drops_left += 1
                if over > 1:
                    self.retain(book)
        if too_many:
            gone = list(map(self.runs.pop, too_many))
            self.finished.drop_all(gone)
            self._forget_runs(gone)

    def retire_run(self, name: str) -> None:
        """Drops a finished run for retention, which counts how many it drops in an entry."""
        self.run_drops_left -= 1
        self.drop_run(name)

    def retain(self, book: Book) -> None:
        """Drops finished runs of a job beyond their number; failed ones go last.

        What the entry may not drop any more goes when the job's next run ends.
        """
        most = self.limits.runs_per_job
        while len(book.done) + len(book.failed) > most and self.run_drops_left > 0:
            self.run_drops_left -= 1
            self.drop_run(next(iter(book.done or book.failed)))

    def drop_run(self, name: str) -> None:
        run = self.runs[name]
        if run.herd is not None and run.stage.end_time_ms is not None and run.job not in self.books:
            self._drop_ended(run)
            return
        self.book_of(run)
        run = self.runs.pop(name)
        self._unindex_run(run)
        self._forget_runs([run])

    def _drop_ended(self, run: Run) -> None:
        """As `drop_run`, of a job that has no book."""
        if run.stage.last_token == self.index:
            self.left_books[run.job] = Book(run.job, granted_index=self.index)
        del self.runs[run.name]
        self.finished.drop(run)
        self.herds.forget(run)
        self.changed_runs[run.name] = None
        self.dropped_revision = max(self.dropped_revision, run.revision)

    def _forget_runs(self, gone: list[Run]) -> None:
        """What is left to do about runs that are in no index of their state any more."""
        books, jobs = self.books, self.jobs
        for run in gone:
            self.herds.forget(run)
            job, book = jobs[run.job], books[run.job]
            book.runs = without(book.runs, run.name)
            if not book.runs:
                self._close(book)
                self.left_books[run.job] = book
                del books[run.job]
            if run.version != job.version:
                self._leave_version(job, run.version)
        self.changed_runs.update(dict.fromkeys([run.name for run in gone]))
        newest = max(run.revision for run in gone)
        self.dropped_revision = max(self.dropped_revision, newest)

    def put_gate(self, gate: ScopeLimits) -> None:
        self.gates[gate.kind, gate.name] = gate
        self._gated[gate.kind][gate.name] = None
        self.changed_gates[gate.kind, gate.name] = None

    def drop_gate(self, scope: Scope) -> None:
        del self.gates[scope]
        del self._gated[scope[0]][scope[1]]
        self.changed_gates[scope] = None

    def spend(self, scope: Scope, gate: ScopeLimits) -> None:
        """Notes the level of a gate's bucket; its settings are as they were."""
        self.gates[scope] = gate

    def put_calendar(self, calendar: Calendar) -> None:
        before = self.calendars.get(calendar.name)
        self.calendars[calendar.name] = calendar
        self.calendar_versions[calendar.name, calendar.version] = calendar.spec
        self._use_calendar((calendar.name, calendar.version), +1)
        if before is not None:
            self._use_calendar((before.name, before.version), -1)
        self.changed_calendars[calendar.name] = None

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

    def drop_calendar(self, name: str) -> None:
        calendar = self.calendars.pop(name)
        self._use_calendar((name, calendar.version), -1)
        self.changed_calendars[name] = None

    def begin_ledger(self, name: str, floor_ms: int) -> None:
        """Begins the ledger of a job that decides times before its creation."""
        self.put_ledger(name, Ledger(floor_ms, epoch=self.captures))

    def record(
        self,
        job: Job,
        from_ms: int,
        to_ms: int,
        count: int,
        outcome: Outcome,
        *,
        run: str = "",
        reason: str = "",
    ) -> None:
        """Writes into a job's ledger, and forgets there what the audit window has left behind."""
        ledger = self._own_ledger(job.name)
        ledger.add(from_ms, to_ms, count, self.index, (outcome, run, reason, job.version))
        if not ledger.older:
            return  # what the entry decides itself is kept
        dropped = ledger.forget(self.time_ms - self.limits.ledger_window_ms, self.index)
        for gone in dropped:
            self._leave_version(job, gone.version)
        if dropped and ledger.spans:
            self._forget_spans(job, ledger)

    def _with_run(self, job: Job, time_ms: int) -> Ledger:
        """A job's ledger after one more nominal time got a run of its own.

        If its epoch is `SHARED` it is right for each job that had the same one, and left as it is:
        whoever has more to say of one of them writes into a copy.
        """
        what, ledger = (_RUN, "", "", job.version), job.ledger
        if ledger is None:
            floor_ms = job.anchor_time_ms
            return Ledger(floor_ms, (), SHARED, (), time_ms, time_ms, 1, self.index, what)
        if ledger.older or ledger.what != what or not ledger.count:
            self.record(job, time_ms, time_ms, 1, _RUN)
            return self.ledger[job.name]
        floor_ms, from_ms, count = ledger.floor_ms, ledger.from_ms, ledger.count + 1
        return Ledger(floor_ms, ledger.spans, SHARED, (), from_ms, time_ms, count, self.index, what)

    def rewrite_ranges(
        self, job: str, run: str, from_ms: int, to_ms: int, change: Callable[[Range], Range]
    ) -> None:
        """Changes what a job's ledger says within an interval of the occurrences of one run."""
        for gone in self._own_ledger(job).rewrite(run, from_ms, to_ms, change):
            self._leave_version(self.jobs[job], gone.version)

    def divide_range(self, job: str, old: Range, parts: list[Range]) -> None:
        """Puts parts in place of a range of a job's ledger; all are of its version."""
        if (past := self.versions.get((job, old.version))) is not None:
            past.uses += len(parts)
        for gone in (old, *self._own_ledger(job).divide(old, parts)):
            self._leave_version(self.jobs[job], gone.version)

    def _own_ledger(self, name: str) -> Ledger:
        """A job's ledger to write into: a capture that may still be read from keeps the old one."""
        job = self.jobs[name]
        ledger = job.ledger
        if ledger is None:
            ledger = Ledger(job.anchor_time_ms, epoch=self.captures)
        elif ledger.epoch != self.captures:
            ledger = ledger.copy(self.captures)
        else:
            return ledger
        self.put_ledger(name, ledger)
        return ledger

    def put_ledger(self, name: str, ledger: Ledger) -> None:
        self.jobs[name] = adjusted(self.jobs[name], ledger=ledger)

    def _with_ledger(self, job: Job) -> Job:
        """A job with its present ledger: it may have been read before that was written into."""
        ledger = self.jobs[job.name].ledger
        return job if job.ledger is ledger else adjusted(job, ledger=ledger)

    def remember(self, request_id: str, request: Request) -> None:
        """Keeps a request's answer, and forgets those that are too old or too many.

        Of very many, some: the oldest go first, and the floor is at the last that has gone.
        """
        self.requests[request_id] = request
        self._request_ids.append(request_id)
        self._request_drops_left += 1
        oldest_ms = self.time_ms - self.limits.request_retention_ms
        while self._request_ids and self._request_drops_left > 0:
            first = self.requests[self._request_ids[0]]
            if len(self.requests) <= self.limits.request_ids and first.time_ms >= oldest_ms:
                break
            del self.requests[self._request_ids.popleft()]
            self._request_drops_left -= 1
            self.request_floor_ms = max(self.request_floor_ms, first.time_ms)

    def rewrite_request(self, request_id: str, request: Request) -> None:
        """Changes what is kept of a request; its age stays."""
        self.requests[request_id] = request

    def put_fence(self, fence: Fence) -> None:
        old = self.fences.get(fence.resource)
        self.fences[fence.resource] = fence
        if old is not None and old.end_time_ms == fence.end_time_ms:
            return
        heapq.heappush(self._fence_ends, (fence.end_time_ms, fence.resource))
        if len(self._fence_ends) > 2 * len(self.fences) + FENCE_ENDS_SPARE:
            self._fence_ends = [(each.end_time_ms, name) for name, each in self.fences.items()]
            heapq.heapify(self._fence_ends)

    def forget_fences(self) -> None:
        """Drops fences whose time is over, those that ended first, as many as an entry may.

        An end that was put off counts for nothing: which ones are in the heap depends on when the
        node loaded a snapshot, and what is dropped must not.
        """
        ends = self._fence_ends
        while ends and ends[0][0] <= self.time_ms and self._fence_drops_left > 0:
            end_time_ms, resource = heapq.heappop(ends)
            fence = self.fences.get(resource)
            if fence is not None and fence.end_time_ms == end_time_ms:
                del self.fences[resource]
                self._fence_drops_left -= 1

    # -- indexes -----------------------------------------------------------------------------------

    def _index_key(self, job: Job) -> None:
        """A key's limit is what definitions say that name it, and held runs whose job has moved."""
        scope = key_scope(job.name, job.template)
        if scope is not None and not job.deleted:
            self._count_key_limit(scope, job.template.max_concurrent_per_key, +1)
        for name in self.active.get(job.name, ()):
            if name in self.leases:
                self._index_stray(self.runs[name])

    def _unindex_key(self, job: Job) -> None:
        scope = key_scope(job.name, job.template)
        if scope is not None and not job.deleted:
            self._count_key_limit(scope, job.template.max_concurrent_per_key, -1)
        for name in self.active.get(job.name, ()):
            self._unindex_stray(name)

    def _index_stray(self, run: Run) -> None:
        spec, job = self.template_of(run), self.jobs[run.job]
        scope = key_scope(run.job, spec)
        if scope is not None and (job.deleted or key_scope(job.name, job.template) != scope):
            self._strays[run.name] = (scope, spec.max_concurrent_per_key)
            self._count_key_limit(scope, spec.max_concurrent_per_key, +1)

    def _unindex_stray(self, name: str) -> None:
        stray = self._strays.pop(name, None)
        if stray is not None:
            self._count_key_limit(*stray, -1)

    def _count_key_limit(self, scope: Scope, limit: int, step: int) -> None:
        counts = self.key_limits.setdefault(scope, Counter())
        counts[limit] += step
        if not counts[limit]:
            del counts[limit]
        if not counts:
            del self.key_limits[scope]

    def _index_watch(self, job: Job) -> None:
        """A switch that is set back keeps its place, and moves when that comes up."""
        if job.watch is None or job.watch.alert_time_ms is None or job.deleted:
            self.alerted.pop(job.name, None)
        else:
            self.alerted[job.name] = None
        due_ms = job.alert_due_ms
        if due_ms is not None and due_ms < self._watched.get(job.name, due_ms + 1):
            self._watched[job.name] = due_ms
            heapq.heappush(self._alerts, (due_ms, job.name))

    def _index_after(self, before: Job | None, job: Job | None) -> None:
        if before is not None:
            for after in before.template.after:
                _discard(self.dependants, after.job, before.name)
            for calendar in before.template.exclusions:
                _discard(self.calendar_jobs, calendar, before.name)
            for watched in _watched_by(before):
                _discard(self.subscriptions, watched, before.name)
        if job is not None and not job.deleted:
            for after in job.template.after:
                self.dependants.setdefault(after.job, {})[job.name] = None
            for calendar in job.template.exclusions:
                self.calendar_jobs.setdefault(calendar, {})[job.name] = None
            for watched in _watched_by(job):
                self.subscriptions.setdefault(watched, {})[job.name] = None
        if self.failing and not self.subscriptions:
            self.failing.clear()  # nobody keeps it from now on

    def _keep_version(self, job: Job) -> None:
        """A version that is over lives as long as a run or the ledger refers to it."""
        runs, kept = self.runs, job.ledger
        uses = sum(runs[name].version == job.version for name in self.runs_by_job.get(job.name, ()))
        if kept is not None:
            uses += kept.versions().count(job.version)
        if uses:
            self.versions[job.name, job.version] = PastVersion(job.spec, uses)
        else:
            self._use_calendars(job.template, -1)

    def _use_calendars(self, spec: JobSpec, step: int) -> None:
        """A calendar's version lives as long as it is the present one or a version names it."""
        for key in zip(spec.exclusions, spec.calendars, strict=True):
            self._use_calendar(key, step)

    def _use_calendar(self, key: tuple[str, int], step: int) -> None:
        self._calendar_uses[key] += step
        if not self._calendar_uses[key]:
            del self._calendar_uses[key]
            self.calendar_versions.pop(key, None)

    def _leave_version(self, job: Job, version: int) -> None:
        """One use of a version is over. The present one is the job's, however many it has."""
        if version == job.version:
            return
        past = self.versions[job.name, version]
        past.uses -= 1
        if not past.uses:
            del self.versions[job.name, version]
            self._use_calendars(past.spec, -1)

    def _index_run(self, run: Run) -> None:
        name, state, book = run.name, run.state, self.book_of(run)
        if state is _PENDING:
            scheduled = run.nominal_time_ms is not None and run.cause is not _BACKFILL
            first = scheduled and not run.last_token
            book.enter_pending(name, first=first)
            if first and run.hand_retry_count:
                book.shuffled = True
            self.waiting.books[name] = book
            return
        if state is _LEASED or state is _RETRY_WAIT:
            book.enter_active(name)
            if state is _RETRY_WAIT:
                book.retrying_count += 1
                self.waiting.books[name] = book
            elif run.lease is not None:
                self.leases[name] = run.lease.token
                for cell in book.shared:
                    cell.held += 1
                if book.has_key:
                    self._index_stray(run)
            return
        self.finished.add((name,), run.end_index)
        self.run_drops_left += 1
        if state is not _FAILED:
            book.enter_done(name)
            return
        if not book.failed:
            book.failed = self.failed[run.job] = {}
        book.failed[name] = None
        self.failed_count += 1

    def _unindex_run(self, run: Run) -> None:
        name, state, book = run.name, run.state, self.books[run.job]
        if state is _PENDING:
            del self.waiting.books[name]
            book.leave_pending(name)
        elif state is _LEASED or state is _RETRY_WAIT:
            book.leave_active(name)
            if state is _RETRY_WAIT:
                book.retrying_count -= 1
                del self.waiting.books[name]
            else:
                del self.leases[name]
                for cell in self.book_of(run).shared:
                    cell.held -= 1
                if book.has_key:
                    self._unindex_stray(name)
        else:
            self.finished.drop(run)
            if state is not _FAILED:
                book.done = without(book.done, name)
                return
            del self.failed[run.job][name]  # the same dict
            self.failed_count -= 1
            if not book.failed:
                del self.failed[run.job]


def _excludes(job: Job, run: Run) -> bool:
    return run.lease is not None and job.template.overlap is not _ALLOW


def count_namespaces(names: list[str]) -> Counter[str]:
    """How many of the names, of which there is one at least, each namespace has."""
    first, last = min(names), max(names)
    if (namespace := namespace_of(first)) == namespace_of(last):
        return Counter({namespace: len(names)})  # so has every name between these two
    return Counter(map(namespace_of, names))


def _is_plain(present: JobSpec) -> bool:
    """Whether a job's present definition does not limit its runs, and no alert waits for them."""
    return not (present.max_concurrent_runs or present.must_succeed_within_ms)


def _watched_by(job: Job) -> tuple[str, ...]:
    """What a subscription watches: jobs, or its namespace."""
    notify = job.template.notify
    return () if notify is None else notify.jobs or (namespace_of(job.name),)


def _discard(index: dict[_K, OrderedSet], key: _K, name: str) -> None:
    """Takes a name out of an index of ordered sets, and the set with it once it is empty."""
    names = index.get(key)
    if names is not None:
        names.pop(name, None)
        if not names:
            del index[key]
