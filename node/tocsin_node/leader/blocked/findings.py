"""Groups the causes that block jobs (`Stall`s) into problems, for each subscription.

One problem, also called a condition, can block many jobs. It has a key that stays the same while
its description changes. The keys are stored in open incidents, so a release must keep their
meaning:

    job NAME            that job is held, has failed or was deleted, and blocks itself or others
    key_held RUN        that failed run holds its concurrency key
    rate NAME           runs keep arriving faster than that job's rate; see over_rate.py
    KIND SUBJECT        any other kind of stall, except for a missing worker
    queue QUEUE         no worker takes runs from the queue
    handler QUEUE NAME  the queue has workers, but none takes the runs of the handler
    handlers QUEUE      the same for any handler; it is reported instead if there are many
    host NAME           no worker on that host takes the runs of `each_host` jobs

A job whose clock has expired adds these; see expired.py:

    held_up NAME        the runs of that job do not finish, and block it or others
    stopped NAME        the same for a stop, if the key above stands for an earlier slow run
    limit KIND NAME     runs wait for a limit
    slots QUEUE [NAME]  workers do not start the runs of the queue, or of one handler
    unfired NAMESPACE   due times do not fire
    blocked NAMESPACE   the cause is unknown
    clock NAME          that job was reported as stopped in the incident, whatever its cause is now
    slow NAME           the same for a slow run or part; before schema 12, `clock` stood for both
    keys NAME HOUR      further keys of that `in_order` job are stuck; see stuck_keys.py
"""

import functools
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from tocsin_node.core.allowances import Loss
from tocsin_node.core.model import (
    ALL_WATCHERS,
    EventKind,
    Job,
    Notify,
    Overlap,
    ScopeKind,
    namespace_of,
)
from tocsin_node.core.rules.events import notifications, selection
from tocsin_node.core.rules.pauses import silence
from tocsin_node.core.store.state import State
from tocsin_node.leader.blocked import kinds, over_rate, stuck_keys
from tocsin_node.leader.blocked.clocks import Expiry
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.blocked.kinds import Stall
from tocsin_node.leader.blocked.suspects import NAMES_PER_STEP, Seen, suspects
from tocsin_node.leader.dispatch.features import HOST_PREFIX
from tocsin_node.leader.dispatch.sessions import Sessions
from tocsin_node.replica import Changes

JOBS_NAMED = 10
# If a queue lacks workers for more handlers than this, that is reported as one problem.
HANDLERS_MAX = 50
# Most problems of one kind that a scan keeps per subscription, besides those already reported.
CONDITIONS_MAX = 1_000

# One job can block others for several reasons at once. The problem is then described by the reason
# that comes first here.
_ROOTS = kinds.AUTO_PAUSED, kinds.HELD, kinds.NEEDS_UNMET
_HIDE_WORKERS = kinds.QUEUE_PAUSED, kinds.NOT_GRANTED


@dataclass(slots=True)
class Finding:
    """One problem, such as a paused queue, with the jobs that it blocks for one subscription."""

    stall: Stall
    namespaces: dict[str, None] = field(default_factory=dict)
    is_blocking: bool = False  # False if no worker offers a handler, but no run waits for it yet
    # The fields below leave out the jobs that must not be reported, such as silenced ones.
    is_reportable: bool = False
    has_variants: bool = False  # whether the problem's message differs between the blocked jobs
    jobs: list[str] = field(default_factory=list)
    job_count: int = 0
    run_count: int = 0
    last_job: str = ""
    main_job: str = ""  # the job that `stall` came from
    clocks: list[Expired] = field(default_factory=list)  # those that it newly reports
    delay_ms: int = 0  # how much longer than other problems it must last to be reported

    def add(self, job: str, stall: Stall, *, is_blocking: bool) -> None:
        self.has_variants |= bool(self.jobs) and stall.message != self.stall.message
        is_wider = (
            stall.message == self.stall.message and stall.repair_to_ms > self.stall.repair_to_ms
        )
        if not self.jobs or is_wider or _order(job, stall) < _order(self.main_job, self.stall):
            self.stall, self.main_job = stall, job
        self.is_reportable |= is_blocking
        self.run_count += stall.run_count
        if job != self.last_job:
            self.last_job, self.job_count = job, self.job_count + 1
            if len(self.jobs) < JOBS_NAMED:
                self.jobs.append(job)

    def mute(self) -> None:
        self.is_reportable, self.jobs = False, []


def _order(job: str, stall: Stall) -> tuple[bool, bool, int, str]:
    """The stall that describes a problem best comes first. It is one of the subject's own team."""
    is_foreign = stall.kind.about_job and namespace_of(stall.subject) != namespace_of(job)
    is_victim = stall.cause not in ("", kinds.own_cause(job), kinds.stop_cause(job))
    rank = _ROOTS.index(stall.kind) if stall.kind in _ROOTS else len(_ROOTS)
    return is_foreign, is_victim, rank, stall.message


class Expired(NamedTuple):
    """A job whose clock has expired."""

    job: str
    clock: str  # the key of the signal
    stall: Stall
    keys: tuple[str, ...]  # of the problems that account for it, and are reported without a clock


def clock_keys(job: str) -> tuple[str, str]:
    """The keys of a job's two signals: stopped, and slow."""
    return f"clock {job}", f"slow {job}"


@dataclass(slots=True)
class Audience:
    """A subscription to `blocked` or `unblocked` events, with the problems found for it."""

    subscription: Job
    notify: Notify
    told: set[str] = field(default_factory=set)  # keys of the problems already reported to it
    told_jobs: set[str] = field(default_factory=set)  # the jobs that those reports named
    told_runs: set[str] = field(default_factory=set)  # the runs that they blamed
    findings: dict[str, Finding] = field(default_factory=dict)
    beginning: set[str] = field(default_factory=set)  # keys of those that this pass reports
    expired: list[Expired] = field(default_factory=list)
    _counts: Counter[str] = field(default_factory=Counter)

    def selects(self, job: Job) -> bool:
        return selection.selects(self.notify, job.template.labels)

    def follows(self, job: Job) -> bool:
        """Whether a job matters to it. A change of labels must not end an open incident."""
        return self.selects(job) or job.name in self.told_jobs or self.knows_clock(job.name)

    def knows_clock(self, job: str) -> bool:
        return not self.told.isdisjoint(clock_keys(job))

    def add(self, key: str, job: str, stall: Stall, *, is_blocking: bool, is_muted: bool) -> None:
        if (finding := self.findings.get(key)) is None:
            is_handler = key.startswith("handler ")
            group = f"handler {stall.subject}" if is_handler else key.partition(" ")[0]
            most = HANDLERS_MAX + 1 if is_handler else CONDITIONS_MAX
            if self._counts[group] >= most and key not in self.told:
                return
            self._counts[group] += 1
            finding = self.findings[key] = Finding(stall)
        finding.namespaces[namespace_of(job)] = None
        finding.is_blocking |= is_blocking
        if not is_muted:
            finding.add(job, stall, is_blocking=is_blocking)

    def choose_handler_keys(self) -> Iterator[None]:
        """Chooses for each queue between reporting its missing handlers together or one by one.

        They are reported together, under the key `handlers QUEUE`, if there are too many or if they
        were already reported that way. The findings for the other form are muted.
        """
        for key, finding in self.findings.items():
            if key.startswith("handler"):
                queue = finding.stall.subject
                whole = f"handlers {queue}"
                is_whole = whole in self.told or self._counts[f"handler {queue}"] > HANDLERS_MAX
                if is_whole != (key == whole):
                    finding.mute()
            yield


class JobsByRoute:
    """Indexes active jobs by namespace, queue and handler. `refresh` rebuilds it after an edit."""

    def __init__(self) -> None:
        self.names: dict[tuple[str, str, str], list[str]] = {}
        self._edit_count, self._indexed_count = 1, 0

    def on_changes(self, changes: Changes) -> None:
        self._edit_count += changes.state.has_edits or changes.is_resync

    def refresh(self, state: State, batches: Iterator[list[str]] | None = None) -> Iterator[None]:
        """Indexes all jobs, or those in `batches`. Calls may overlap, and may be abandoned."""
        if (count := self._edit_count) == self._indexed_count:
            return
        names: dict[tuple[str, str, str], list[str]] = {}
        for batch in batches or _batches(state):
            for job in filter(None, map(state.job, batch)):
                if not (job.paused or job.finished or (spec := job.template).notify):
                    route = namespace_of(job.name), spec.queue, spec.handler
                    names.setdefault(route, []).append(job.name)
            yield
        self.names, self._indexed_count = names, count


def _batches(state: State) -> Iterator[list[str]]:
    names = list(state.jobs)
    for start in range(0, len(names), NAMES_PER_STEP):
        yield names[start : start + NAMES_PER_STEP]


class FindingScan:
    """Finds the problems that block jobs, and adds them to each subscription's `Audience`.

    While no worker is missing and no queue or namespace is paused, it examines only the jobs that
    `suspects` returns.

    Args:
        audiences: The subscriptions, by the name of the job or namespace that they watch.
    """

    def __init__(
        self, state: State, now_ms: int, sessions: Sessions, audiences: dict[str, list[Audience]]
    ) -> None:
        self._state, self._now_ms, self._sessions = state, now_ms, sessions
        self._audiences = audiences
        self._watched = set(map(namespace_of, audiences))
        self._serving = functools.cache(sessions.serving)
        self._diagnoses: dict[str, Diagnosis] = {}
        self._attended: set[str] = set()  # queues with a worker that responds
        self._served: set[str] = set()  # queues with a worker that responds and is not draining
        self._lacks_worker = False

    def next_times_ms(self) -> list[int | None]:
        """When the passing of time alone may next change the findings."""
        diagnoses = self._diagnoses.values()
        return [timed.next_ms for each in diagnoses for timed in (each.progress, each.clocks)]

    def steps(self, by_route: JobsByRoute) -> Iterator[None]:
        """Runs the scan, yielding after each small step. The state may change between steps."""
        for session in list(self._sessions):
            if not session.quiet:
                self._attended.update(session.queues)
                self._served.update(() if session.draining else session.queues)
            yield
        done = Seen()
        for name in self._candidates(by_route):
            if name is not None and self._covers(namespace_of(name)) and done.add(name):
                self._examine(name)
            yield
        yield from done.free()

    def _candidates(self, by_route: JobsByRoute) -> Iterator[str | None]:
        """Yields the jobs that may be blocked now, and then those whose next run would be."""
        state = self._state
        yield from suspects(state, self._now_ms, _batches(state))
        is_troubled = self._lacks_worker
        paused: set[tuple[ScopeKind, str]] = set()
        for gate in list(state.gates.values()):
            paused.update([(gate.kind, gate.name)] if gate.paused else ())
            yield None
        for queue, users in list(state.links.queue_jobs.items()):
            is_troubled = is_troubled or (
                queue not in self._attended and any(map(self._covers, users))
            )
            yield None
        if not (is_troubled or paused):
            return
        yield from by_route.refresh(state)
        for (namespace, queue, handler), names in by_route.names.items():
            scopes = (ScopeKind.NAMESPACE, namespace), (ScopeKind.QUEUE, queue)
            if self._covers(namespace) and (
                not paused.isdisjoint(scopes) or self._diagnosis("").unserved((queue, handler, ()))
            ):
                yield from names
            yield None

    def _covers(self, namespace: str) -> bool:
        state = self._state
        is_watched = namespace in self._watched or ALL_WATCHERS in self._watched
        return is_watched and state.sharding.owns(namespace) and not state.moves.halts(namespace)

    def _diagnosis(self, namespace: str) -> Diagnosis:
        """Returns a `Diagnosis` that may name only the jobs of `namespace`, or any job for ""."""
        if namespace not in self._diagnoses:
            self._diagnoses[namespace] = Diagnosis(
                self._state,
                self._now_ms,
                self._serving,
                lambda job: namespace in ("", namespace_of(job)),
            )
        return self._diagnoses[namespace]

    def _examine(self, name: str) -> None:
        job = self._state.job(name)
        if job is None or job.template.notify is not None:
            return
        namespace, find = namespace_of(name), self._audiences.get
        self._add(job, namespace, [*find(name, ()), *find(namespace, ())])
        self._add(job, "", find(ALL_WATCHERS, []))

    def _add(self, job: Job, viewer: str, audiences: list[Audience]) -> None:
        audiences = [each for each in audiences if each.follows(job)]
        if not audiences:
            return
        diagnosis = self._diagnosis(viewer)
        verdict = diagnosis.verdict(job)
        conditions = list(self._conditions(job, verdict.stalls, diagnosis))
        # A silent pause also keeps back the report of runs that it does not hold.
        is_silent = bool(verdict.expiries) and silence.covers(self._state, job, self._now_ms)
        for expiry in verdict.expiries:
            explaining = verdict.explaining(expiry)
            keys = tuple(
                each.key
                for each in conditions
                if each.stall in explaining or _explains_missed_deadline(each, expiry)
            )
            stopped, slow = clock_keys(job.name)
            clock = stopped if expiry.is_stop else slow
            expired = Expired(job.name, clock, diagnosis.explain(job, expiry), keys)
            for audience in audiences:
                if clock in audience.told or (audience.selects(job) and not is_silent):
                    audience.expired.append(expired)
        for key, stall, is_blocking, is_hidden in conditions:
            is_quiet = is_hidden or self._is_silenced(job, stall)
            for audience in audiences:
                has_own_event = stall.kind is kinds.AUTO_PAUSED and notifications.receives(
                    audience.notify, EventKind.AUTO_PAUSED
                )
                is_known = stall.kind is kinds.HELD_UP and audience.knows_clock(job.name)
                is_muted = is_quiet or has_own_event or is_known or not audience.selects(job)
                audience.add(key, job.name, stall, is_blocking=is_blocking, is_muted=is_muted)
        for stall in (each for each in verdict.stalls if each.kind is kinds.KEY_HELD):
            for audience in audiences:
                self._add_held_key(job, stall, audience)
        if verdict.expiries and job.template.overlap is Overlap.IN_ORDER:
            self._add_stuck_keys(job, diagnosis, audiences)
        if job.template.rate:
            self._keep_rate_incident(job, audiences)

    def _keep_rate_incident(self, job: Job, audiences: list[Audience]) -> None:
        key = over_rate.key_of(job.name)
        told = [each for each in audiences if key in each.told and key not in each.findings]
        if told and over_rate.lasts(self._state, job, self._now_ms):
            stall = over_rate.stall_of(job)
            for audience in told:
                audience.add(key, job.name, stall, is_blocking=True, is_muted=True)

    def _add_held_key(self, job: Job, stall: Stall, audience: Audience) -> None:
        """Reports a held key only to a subscription that has not heard of its run."""
        key = f"{stall.kind.name} {stall.blocked_by}"
        if stall.blocked_by in audience.told_runs and key not in audience.told:
            # It was reported while it was being retried. That incident has not ended.
            holder = self._state.runs[stall.blocked_by]
            keys = *clock_keys(job.name), kinds.own_cause(holder.job), stuck_keys.key_of(holder)
            for told in audience.told.intersection(keys):
                audience.add(told, job.name, stall, is_blocking=True, is_muted=True)
            return
        notify = audience.notify
        has_dead_letter = (
            notifications.receives(notify, EventKind.DEAD_LETTER)
            and not notify.after_failures
            and audience.subscription.name in selection.watchers(self._state, stall.subject)
        )
        is_muted = has_dead_letter or self._is_silenced(job, stall) or not audience.selects(job)
        audience.add(key, job.name, stall, is_blocking=True, is_muted=is_muted)

    def _add_stuck_keys(self, job: Job, diagnosis: Diagnosis, audiences: list[Audience]) -> None:
        if (clocks := diagnosis.clocks.of(job)) is None:
            return
        groups = stuck_keys.groups(clocks)
        # The report of a stopped job stands for all its keys.
        is_quiet = clocks.stopped() is not None or silence.covers(self._state, job, self._now_ms)
        for audience in audiences:
            room = stuck_keys.OPEN_MAX - len(audience.told.intersection(groups))
            for key, expiries in groups.items():
                if key in audience.told:
                    stall = diagnosis.explain(job, expiries[0])
                    audience.add(key, job.name, stall, is_blocking=True, is_muted=True)
                elif room > 0 and not is_quiet and audience.selects(job):
                    room -= _add_new_keys(audience, key, job, expiries, diagnosis)

    def _is_silenced(self, job: Job, stall: Stall) -> bool:
        root = self._state.job(stall.subject) if stall.kind.about_job else None
        jobs: Iterable[Job] = filter(None, (job, root))
        return any(silence.covers(self._state, each, self._now_ms) for each in jobs)

    def _conditions(
        self, job: Job, stalls: list[Stall], diagnosis: Diagnosis
    ) -> Iterator[_Condition]:
        is_idle = not (job.paused or job.finished)
        for stall in stalls:
            if stall.is_early:
                continue  # It is handled below, with the jobs that are only triggered.
            if stall.kind is kinds.KEY_HELD:
                continue  # See `_add_held_key`.
            if stall.kind is kinds.HELD_UP:
                cause = kinds.own_cause(job.name)
                yield _Condition(cause, stall, is_blocking=True, is_hidden=False)
                continue
            if stall.kind is kinds.NO_WORKER:
                is_idle = False
                yield from self._of_workers(stall, is_blocking=True, is_hidden=False)
                continue
            group = "job" if stall.kind.about_job else stall.kind.name
            yield _Condition(stall.cause or f"{group} {stall.subject}", stall, True, False)
            if stall.kind in _HIDE_WORKERS and stall.route is not None:
                # The queue is paused or not granted to the namespace, and it may also lack a
                # worker. Record the missing worker without announcing it, so that an incident that
                # is already open for that worker does not end.
                is_idle = False
                if (missing := diagnosis.missing_worker(stall.route)) is not None:
                    yield from self._of_workers(missing, is_blocking=True, is_hidden=True)
        route = job.template.queue, job.template.handler, ()
        if is_idle and (missing := diagnosis.missing_worker(route)) is not None:
            yield from self._of_workers(missing, is_blocking=False, is_hidden=False)

    def _of_workers(
        self, stall: Stall, *, is_blocking: bool, is_hidden: bool
    ) -> Iterator[_Condition]:
        assert stall.route is not None, "a stall for a missing worker has no route"
        queue, handler, features = stall.route
        self._lacks_worker = True
        is_hidden |= self._sessions.returns.awaits_fleet()  # neither begins nor ends an incident
        if queue not in self._served:
            is_deserted = queue not in self._attended
            yield _Condition(f"queue {queue}", stall, is_blocking or is_deserted, is_hidden)
            is_hidden = True
        if features and features[-1].startswith(HOST_PREFIX):
            keys = [f"host {features[-1].removeprefix(HOST_PREFIX)}"]
        else:
            keys = [f"handler {queue} {handler}", f"handlers {queue}"]
        for key in keys:
            yield _Condition(key, stall, is_blocking, is_hidden)


def _add_new_keys(
    audience: Audience, key: str, job: Job, expiries: list[Expiry], diagnosis: Diagnosis
) -> bool:
    """Adds the stuck keys of a group that no report has named. Returns whether there are any."""
    new = [each for each in expiries if each.run and each.run.name not in audience.told_runs]
    if not new:
        return False
    stall = diagnosis.explain(job, new[0])
    if stall.cause != kinds.own_cause(job.name):
        return False  # They wait for something that all keys share, such as a worker.
    if len(new) > 1:
        stall = replace(stall, message=f"{len(new)} more keys are stuck; {stall.message}")
    audience.add(key, job.name, stall, is_blocking=True, is_muted=False)
    if key in audience.findings:
        audience.findings[key].delay_ms = stuck_keys.LASTS_MS
    return True


class _Condition(NamedTuple):
    key: str
    stall: Stall
    is_blocking: bool
    is_hidden: bool  # not announced, because a broader problem is reported instead


def _explains_missed_deadline(condition: _Condition, expiry: Expiry) -> bool:
    """A queue without workers also accounts for the runs that no longer wait for one."""
    has_missed = expiry.run is None and expiry.owed and expiry.owed.loss is Loss.DEADLINE
    return bool(has_missed) and condition.is_blocking and condition.stall.kind is kinds.NO_WORKER
