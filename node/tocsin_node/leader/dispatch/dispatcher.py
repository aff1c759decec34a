"""Gives waiting runs to workers: sessions, credit, and who gets what, on the leader alone.

Owns the ready order and what each worker has room for, both in memory only. Refuses to hold a run
that the state does not call waiting, and to believe a grant before its entry has been applied.

Each waiting run is in one place. Whatever happens to a run or to its job puts it there anew:

    READY     in the order of ready.py; also while its queue or namespace gives nothing out. A run
              of a herd is there without a note of it: of as many runs, each note waits for memory
    LATER     in the heap of instants: due, or to be tried again, at a known time
    BLOCKED   behind what holds its job or its concurrency key; looked at when one of these ends
    GRANTING  its grant is on its way into the log

A worker's credit is absolute: the slots it says are free after the assignments it has seen. What
was sent since, and what is being granted, is taken off here, so frames may repeat or come late.
"""

from __future__ import annotations

import asyncio
import enum
import heapq
import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import filterfalse, groupby, islice
from operator import attrgetter
from typing import Protocol, cast

from tocsin_node.core.batch import Fires, Grants, Group, size
from tocsin_node.core.command import Command, Release, TriggerJob
from tocsin_node.core.model import (
    FINAL_STATES,
    Job,
    JobSpec,
    Phase,
    Run,
    RunState,
    Scope,
    ScopeKind,
    Stage,
    namespace_of,
    utc_name,
)
from tocsin_node.core.result import Reason, Rejected, Result
from tocsin_node.core.rules import lease as rules
from tocsin_node.core.rules import limits
from tocsin_node.core.store.access import missing_grant
from tocsin_node.core.store.book import Book
from tocsin_node.core.store.cells import ReadyKey
from tocsin_node.core.store.herd import Herd
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.runs import book_of
from tocsin_node.leader.dispatch.ready import AGING_MS, PASSED_MAX, Key, Line, ReadyOrder
from tocsin_node.leader.leases import Leases
from tocsin_node.leader.loop import RETRY_MS, SLEEP_MS_MAX, LeaderLoop
from tocsin_node.raft.errors import RaftError
from tocsin_node.replica import PROPOSE_TIMEOUT_S, Changes, Replica

BATCH_MAX = 250  # grants in one proposal; applying them is one step of every event loop
BATCHES_IN_FLIGHT_MAX = 6  # they may share a log entry, and applying that holds up readers
SLICE_MS = 4  # work between two turns of the event loop
INHERITED_MAX = 250  # runs that the leader before left, taken in at a time
SLICE_STEPS = 50  # steps between two looks at the clock
TURN_SHARE = 64  # a session's turn is for such a part of its free slots, and one run at least
HERD_MIN = 1_000  # runs that wait, from which on there is enough for everybody
HERD_TURN_SHARE = 2  # the same then: a frame of assignments costs a worker what many runs do
HERD_LINE_TURN = 20  # runs of one namespace that are given out before those of another, then
AHEAD_MAX = 50  # jobs that fire together, up to which their runs are granted in the same entry
AGAIN_MS = 100  # before a run is tried again whose grant was refused though it looked ready
ASKED_MAX = 1_000  # worker processes that were asked to drain and did not answer
FRAME_BYTES_MAX = 1024 * 1024  # payloads in one frame of assignments
BACKLOG_BYTES_MAX = 4 * 1024 * 1024  # payloads on their way to one worker; it gets no more above

log = logging.getLogger(__name__)


Assigned = tuple[Run, JobSpec, bytes]  # definition without its payload, and what it is given


class Outlet(Protocol):
    """Where a session's frames go; nothing here waits for them to arrive."""

    def assign(self, seq: int, runs: Sequence[Assigned]) -> None:
        """Sends runs with the leases that they hold."""

    def cancel(self, run: str, attempt: int, token: int, reason: str) -> None:
        """Asks for the end of an attempt."""

    def drain(self, reason: str, deadline_ms: int | None) -> None:
        """Asks the worker to take nothing more, to finish, perhaps within a time, and to leave."""

    def backlog_bytes(self) -> int:
        """Payload bytes that wait to be sent."""

    def redirect(self) -> None:
        """Sends the worker to the next leader, and ends."""

    def replaced(self) -> None:
        """Ends, because the worker process has a newer stream."""


@dataclass(slots=True, eq=False)
class Session:
    """One stream of one worker process."""

    worker_id: str
    instance_id: str
    queues: tuple[str, ...]
    handlers: tuple[str, ...]
    slots: int
    sdk: str
    labels: Mapping[str, str]
    outlet: Outlet
    last_heartbeat_time_ms: int = 0
    draining: bool = False
    drain_deadline_ms: int | None = None  # as the worker said it; None: it finishes all that it has
    quiet: bool = False  # not heard of for longer than it may be: it may be frozen
    credit: int = 0  # nothing is assigned before the worker has said how much room it has
    granting: int = 0
    granting_bytes: int = 0
    seq: int = 0  # of the newest Assignments
    unseen: deque[tuple[int, int, int]] = field(default_factory=deque)  # (seq, items, token)
    unseen_items: int = 0
    turn: int = 0  # when it was last given something

    def free(self) -> int:
        if self.draining or self.quiet:
            return 0
        return self.credit - self.unseen_items - self.granting

    def has_room(self) -> bool:
        if self.free() <= 0:
            return False
        return self.outlet.backlog_bytes() + self.granting_bytes < BACKLOG_BYTES_MAX

    def offers(self, key: Key) -> bool:
        return key[0] in self.queues and key[1] in self.handlers


@dataclass(frozen=True)
class WorkerInfo:
    """A worker that has a session here."""

    worker_id: str
    instance_id: str
    queues: tuple[str, ...]
    handlers: tuple[str, ...]
    slots: int
    busy: int  # leases it holds
    last_heartbeat_time_ms: int  # UTC milliseconds
    draining: bool
    sdk: str
    labels: Mapping[str, str]


class _Place(enum.Enum):
    READY = enum.auto()
    LATER = enum.auto()
    BLOCKED = enum.auto()
    GRANTING = enum.auto()


# Looking up a member of an enumeration costs more than what is done with it.
_READY, _LATER, _BLOCKED, _GRANTING = _Place
_origin_and_stage = attrgetter("origin", "stage")
_herd_of: Callable[[Run], Herd | None] = attrgetter("herd")


@dataclass(slots=True, eq=False)
class _Batch:
    """Runs whose grants to one session are on their way."""

    session: Session
    runs: list[str] = field(default_factory=list)
    work: list[tuple[JobSpec, bytes]] = field(default_factory=list)  # of each, as in `Assigned`
    alone: list[str] = field(default_factory=list)  # jobs of those that exclude all others
    payload_bytes: int = 0

    def count(self, taken: int, taken_bytes: int) -> None:
        """Notes what the session is about to be given beyond what was noted before."""
        self.payload_bytes += taken_bytes
        self.session.granting += taken
        self.session.granting_bytes += taken_bytes


class Dispatcher(LeaderLoop):
    """Gives the waiting runs of one replica to the workers that have a session with this node."""

    def __init__(self, replica: Replica, leases: Leases) -> None:
        super().__init__("dispatcher", wake_after_task=True)
        self._replica = replica
        self._leases = leases
        self.progress: dict[str, float] = {}  # of leased runs, 0..1, as their workers last said
        self._sessions: dict[str, Session] = {}  # by instance id
        self._turns = itertools.count(1)
        # By run; of a herd in the ready order there is none, until one of its runs is granted.
        self._places: dict[str, _Place] = {}
        self._ready = ReadyOrder(self._is_ready)
        # For whom there was too much to pass over when something was last sought, by instance id.
        self._cut_short: dict[str, None] = {}
        self._later: list[tuple[int, str]] = []  # heap; may hold runs that left
        # By what they wait for, heaps of rank and run; may hold runs that left.
        self._blocked: dict[Scope, dict[Key, list[tuple[int, str]]]] = {}
        self._blocked_at: dict[str, tuple[Scope, Key]] = {}  # by run
        self._granting: dict[Scope, int] = {}  # grants on their way, where they are counted
        self._counted: dict[str, tuple[Scope, ...]] = {}  # in which, by run; most are not
        self._permit_time_ms: int | None = None  # when a rate next lets something through
        self._granting_alone: dict[str, None] = {}  # jobs of which one excludes all others
        self._holders: dict[str, dict[str, int]] = {}  # tokens by run, by instance id
        self._holder_of: dict[str, str] = {}  # instance id by run
        self._held_key: dict[str, Scope] = {}  # concurrency keys, by run that is held
        # Reason and deadline for worker processes that have not said yet that they drain, by id.
        self._asked_to_drain: dict[str, tuple[str, int | None]] = {}
        self._cancelled: dict[str, int] = {}  # token by run, of what the worker was told to end
        self._changed: dict[str, None] = {}  # runs to look at
        self._freed: dict[Scope, None] = {}  # what may let in again what waits for it
        self._inherited: Iterator[str] = iter(())  # held or waiting since before this leader
        self.session_watchers: set[asyncio.Event] = (
            set()
        )  # set when a session comes, goes or drains
        self.begun_ms = 0  # when this leader began, on the clock that only elapses
        replica.subscribe(self._on_changes)

    @property
    def permit_time_ms(self) -> int | None:
        """When a rate next lets something through that waits for it (UTC milliseconds)."""
        return self._permit_time_ms

    @property
    def started(self) -> bool:
        """Whether sessions may be attached."""
        return self._loop is not None

    def _on_start(self) -> None:
        """Begins with the runs that the state holds, and no session."""
        self._forget()  # what answers have left that came after the last term
        self.begun_ms = self._replica.clock.elapsed_ms()
        state = self._replica.state
        # Looked at in slices, as changes are. Lists: a dict of as many names takes far longer.
        self._inherited = itertools.chain(list(state.leases), state.waiting.names())

    def _forget(self) -> None:
        for memory in (
            self.progress,
            self._places,
            self._blocked,
            self._blocked_at,
            self._granting,
            self._counted,
            self._granting_alone,
            self._holders,
            self._holder_of,
            self._held_key,
            self._cancelled,
            self._asked_to_drain,
            self._changed,
            self._freed,
            self._cut_short,
        ):
            memory.clear()
        keep_hashes(self._places)
        self._ready.clear()
        self._later.clear()
        self._inherited = iter(())

    def _on_stop(self) -> None:
        for session in list(self._sessions.values()):
            session.outlet.redirect()
        self._sessions.clear()

    async def _clean_up(self) -> None:
        self._forget()  # not when the next term begins: it takes a while if much was waiting

    # -- sessions ----------------------------------------------------------------------------------

    def attach(self, session: Session) -> None:
        """Takes a session in; an older one of the same worker process ends."""
        assert self.started, "sessions are for the leader"
        self._evict(session.instance_id)
        self._sessions[session.instance_id] = session
        for run in self._holders.get(session.instance_id, ()):
            self._pass_on_cancel(run, again=True)
        if (asked := self._asked_to_drain.get(session.instance_id)) is not None:
            session.outlet.drain(*asked)
        self._tell_session_watchers()
        self._wake.set()

    def detach(self, session: Session) -> None:
        """Forgets a session. Its leases stay until they expire or are renewed by its next one."""
        if self._sessions.get(session.instance_id) is session:
            del self._sessions[session.instance_id]
            self._tell_session_watchers()

    def _tell_session_watchers(self) -> None:
        for event in self.session_watchers:
            event.set()

    def _evict(self, instance_id: str) -> None:
        """Ends the session of a worker process that has opened a newer stream."""
        session = self._sessions.pop(instance_id, None)
        if session is not None:
            session.outlet.replaced()

    def credit(self, session: Session, *, slots: int, seen_assign_seq: int) -> None:
        """Takes in how many slots are free after the assignments up to `seen_assign_seq`."""
        session.credit = slots
        unseen = session.unseen
        while unseen and unseen[0][0] <= seen_assign_seq:
            _, items, token = unseen.popleft()
            session.unseen_items -= items
            if not unseen or unseen[0][2] != token:  # else there are more frames of it
                self._leases.received(token, session.instance_id)
        self._wake.set()

    def ask_to_drain(self, session: Session, reason: str, deadline_ms: int | None) -> None:
        """Asks a worker process to leave; in its next session as well, until it says that it does.

        One that is frozen loses its session, and with it what it has not read.
        """
        asked = self._asked_to_drain
        asked.pop(session.instance_id, None)
        if len(asked) >= ASKED_MAX:
            del asked[next(iter(asked))]
        asked[session.instance_id] = reason, deadline_ms
        session.outlet.drain(reason, deadline_ms)

    def drain(self, session: Session, deadline_ms: int | None = None) -> None:
        """Gives the session nothing more: its worker says that it drains, and within what time."""
        self._asked_to_drain.pop(session.instance_id, None)
        session.draining = True
        session.drain_deadline_ms = deadline_ms
        self._tell_session_watchers()

    def sessions_of(self, worker_id: str) -> list[Session]:
        """Of all processes that go by this id."""
        return [each for each in self._sessions.values() if each.worker_id == worker_id]

    def has_room_again(self) -> None:
        """Tells that frames of a session have left, or that it has been heard of again."""
        self._wake.set()

    def held_by(self, instance_id: str) -> dict[str, int]:
        """Tokens of the leases that a worker process has, by run."""
        return dict(self._holders.get(instance_id, {}))

    def workers(
        self, after: tuple[str, str] = ("", ""), most: int | None = None
    ) -> list[WorkerInfo]:
        """Workers with a session, by worker id and instance id; the first so many after these."""
        by_ids = {(one.worker_id, one.instance_id): one for one in self._sessions.values()}
        following = sorted(ids for ids in by_ids if ids > after)
        return [self.info(by_ids[ids]) for ids in following[:most]]

    def info(self, session: Session) -> WorkerInfo:
        """A worker that has a session, as it is now."""
        return WorkerInfo(
            session.worker_id,
            session.instance_id,
            session.queues,
            session.handlers,
            session.slots,
            len(self._holders.get(session.instance_id, ())),
            session.last_heartbeat_time_ms,
            session.draining,
            session.sdk,
            session.labels,
        )

    def lost(self) -> list[tuple[str, str, int]]:
        """Worker processes with leases and no session: worker id, instance id, leases."""
        found: list[tuple[str, str, int]] = []
        for instance_id, held in self._holders.items():
            run = self._replica.state.runs.get(next(iter(held)))
            if instance_id not in self._sessions and run is not None and run.lease is not None:
                found.append((run.lease.worker_id, instance_id, len(held)))
        return sorted(found)

    def oldest_due_time_ms(self) -> int | None:
        """Of the runs that are ready and nobody was given."""
        return self._ready.oldest_due_time_ms()

    def explain(self, run: Run) -> str:
        """Why a run waits, for people; "" when it does not, or when only the leader knows."""
        if run.state is RunState.LEASED or run.state in FINAL_STATES:
            return ""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        if state.jobs[run.job].deleted:
            return "its job was deleted, and it is about to be cancelled"
        if run.ready_time_ms > now_ms:
            if run.state is RunState.RETRY_WAIT:
                most = state.template_of(run).retry.max_attempts
                attempt = f"attempt {run.attempt_count + 1} of {most}"
                return f"waits until {_utc(run.ready_time_ms)} for {attempt}"
            return f"due at {_utc(run.ready_time_ms)}"
        if state.access.withholds(queue := state.queue_of(run), run.job):
            return missing_grant(queue, run.job)
        other = rules.excluded_by(state, run)
        if other is not None:
            return f"waits for run {other} of the same job to end"
        if rules.past_deadline(state, run, now_ms=now_ms):
            return "its start deadline has passed"
        why = limits.explain(state, run, now_ms=now_ms)
        if why or not self.started:
            return why
        return self._explain_ready(run, state.template_of(run))

    def _explain_ready(self, run: Run, spec: JobSpec) -> str:
        offering = [s for s in self._sessions.values() if s.offers((spec.queue, spec.handler))]
        if not offering:
            return f"no worker offers handler {spec.handler!r} on queue {spec.queue!r}"
        taking = [session for session in offering if not session.draining]
        if not taking:
            return (
                f"all workers that offer handler {spec.handler!r} on queue {spec.queue!r} "
                "are draining"
            )
        if all(session.quiet for session in taking):
            return f"no worker that offers handler {spec.handler!r} has sent a recent heartbeat"
        if not any(session.has_room() for session in taking):
            slots = sum(session.slots for session in taking)
            return f"all {slots} slots of the workers that offer handler {spec.handler!r} are busy"
        if self._places.get(run.name) is _BLOCKED:
            return "waits for another run that is being assigned to a worker"
        return "is being assigned to a worker"

    # -- the loop ----------------------------------------------------------------------------------

    def _on_changes(self, changes: Changes) -> None:
        if self._loop is None:
            return
        for stage, names in changes.leased:
            self._note_holders(stage, names)
            if stage.cancel_requested:
                self._changed.update(dict.fromkeys(names))  # their holders are to be told
        if changes.over:
            self._let_go(changes.over)
            for name in filter(self._places.__contains__, changes.over):
                self._leave(name)
        if changes.waiting:
            self._take_in_waiting(changes.waiting, 0 if changes.anew else changes.index)
        if self._blocked:
            for name in (*changes.over, *(run.name for run in changes.waiting)):
                self._freed[ScopeKind.JOB, _job_of(name)] = None
            for name in changes.edited:
                self._look_at_job(name)
            if changes.gates:  # a queue may have been granted
                self._freed.update(dict.fromkeys(self._blocked))
        if changes.runs or changes.jobs or changes.gates:
            self._wake.set()

    def _take_in_waiting(self, runs: Sequence[Run], index: int) -> None:
        """Makes ready at once what an entry made and nothing keeps back; the others later.

        Args:
            index: of the entry; 0: they may have been told of before.
        """
        state, alone = self._replica.state, self._granting_alone
        jobs = cast("dict[str, Job]", state.changed_jobs)  # none is gone whose run waits
        now_ms = self._replica.clock.now_ms()
        # In memory of this size each question costs a wait, so nothing is asked of new runs that
        # only others can be, and what they share is asked once.
        for (origin, stage), alike in groupby(runs, _origin_and_stage):
            is_new = origin.create_index == index and not stage.last_token
            if not is_new or stage.ready_time_ms > now_ms:
                names = [run.name for run in alike]
                self._changed.update(dict.fromkeys(names))
                if stage.last_token:
                    self._let_go(names)
                continue
            herds: dict[Herd | None, list[Run]] = {}
            for herd, together in groupby(alike, _herd_of):
                herds.setdefault(herd, []).extend(together)
            for herd, members in herds.items():
                if herd is not None:  # none of their jobs has another run that has not ended
                    names = [run.name for run in members]
                    if self._places.keys().isdisjoint(names):  # as ever but for `_pick_ahead`
                        own = [jobs[run.job] for run in members]
                        self._line(herd.key).push_alike(origin.due_time_ms, names, own)
                    else:
                        self._changed.update(dict.fromkeys(names))
                    continue
                for run in members:
                    book = state.waiting.books[run.name]
                    key = None if self._granting else _key_of(run, book)
                    if key is None or run.job in alone:
                        self._changed[run.name] = None
                    else:
                        self._places[run.name] = _READY
                        self._line(key).push(origin.due_time_ms, run.name)

    def _line(self, alike: ReadyKey) -> Line:
        return self._ready.line((alike.queue, alike.handler), alike.priority, alike.namespace)

    def _look_at_job(self, name: str) -> None:
        """A definition has changed, and with it perhaps the limits of what waits."""
        job = self._replica.state.jobs.get(name)
        if job is None:
            return
        self._freed[ScopeKind.JOB, name] = None
        if job.template.concurrency_key:
            key = f"{namespace_of(name)}/{job.template.concurrency_key}"
            self._freed[ScopeKind.KEY, key] = None

    async def _pass(self) -> None:
        """Takes in what changed, then proposes a batch of grants or sleeps until it may matter."""
        await self._take_in_changes()
        self._ripen()
        if len(self._tasks) < BATCHES_IN_FLIGHT_MAX:
            picks = self._pick()
            if picks:
                self._tasks.spawn(self._grant(picks), "a batch of grants")
            if picks or self._cut_short:
                await asyncio.sleep(0)
                return
        if not self._changed and not self._freed:
            await self._wake.wait(self._sleep_ms())

    def _sleep_ms(self) -> int | None:
        instants = [self._later[0][0]] if self._later else []
        if self._permit_time_ms is not None:
            instants.append(self._permit_time_ms)
        if not instants:
            return None
        return max(1, min(min(instants) - self._replica.clock.now_ms(), SLEEP_MS_MAX))

    async def _take_in_changes(self) -> None:
        # What is inherited comes first, so that nothing waits for a run whose holder is not known.
        while inherited := list(islice(self._inherited, INHERITED_MAX)):
            try:
                self._take_up(inherited)
            except Exception:
                self._changed.update(dict.fromkeys(inherited))
                raise
            await asyncio.sleep(0)
        clock = self._replica.clock
        began_ms, now_ms = clock.elapsed_ms(), clock.now_ms()
        # Taken as a whole: taking one change after the other off the front takes ever longer.
        while self._changed:
            names = iter(self._changed)
            self._changed = {}
            try:
                for steps, name in enumerate(names, start=1):
                    self._look_at(name, now_ms)
                    if steps % SLICE_STEPS == 0 and clock.elapsed_ms() - began_ms >= SLICE_MS:
                        await asyncio.sleep(0)
                        began_ms, now_ms = clock.elapsed_ms(), clock.now_ms()
            finally:
                self._changed.update(dict.fromkeys(names))  # what is left, if this was cut short
        while self._freed:
            self._look_again(self._freed.popitem()[0])
            if clock.elapsed_ms() - began_ms >= SLICE_MS:
                await asyncio.sleep(0)
                began_ms = clock.elapsed_ms()

    def _take_up(self, names: Iterable[str]) -> None:
        """Puts runs where they belong that had not ended when this leader began."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        runs = [run for name in names if (run := state.runs.get(name)) is not None]
        for herd, members in groupby(runs, _herd_of):
            alike: list[Run] = []
            for run in members:
                stage = run.stage
                is_new = not stage.last_token and stage.end_time_ms is None
                if herd is not None and is_new and stage.ready_time_ms <= now_ms:
                    alike.append(run)
                else:
                    self._look_at(run.name, now_ms)
            if herd is not None and alike:
                # Their jobs are defined as they were, or the runs would have left the herd.
                jobs = [state.jobs[run.job] for run in alike]
                due_time_ms = alike[0].origin.due_time_ms
                self._line(herd.key).push_alike(due_time_ms, [run.name for run in alike], jobs)

    def _look_at(self, name: str, now_ms: int) -> None:
        """Puts a run where it belongs now."""
        run = self._replica.state.runs.get(name)
        if run is None or (stage := run.stage).end_time_ms is not None:
            return
        if stage.lease is None:
            self._put(run, now_ms)
            return
        self._note_holders(stage, (name,))  # it was held before this leader
        if stage.cancel_requested:
            self._pass_on_cancel(name, again=False)

    def _put(self, run: Run, now_ms: int | None = None) -> None:
        """Finds the place of a waiting run.

        Args:
            now_ms: cluster time, if it was asked for a moment ago.
        """
        name = run.name
        place = self._places.get(name)
        if place is _GRANTING:
            return  # placed when the answer is here
        state = self._replica.state
        if now_ms is None:
            now_ms = self._replica.clock.now_ms()
        book = book_of(state, run)
        spec = book.template
        ready_time_ms, due_time_ms = run.stage.ready_time_ms, run.origin.due_time_ms
        if ready_time_ms > now_ms:
            self._leave(name)
            self._put_later(name, ready_time_ms)
        elif spec.start_deadline_ms is not None and rules.past_deadline(state, run, now_ms=now_ms):
            # It is about to be ended, unless it comes to cover a further occurrence.
            self._leave(name)
            self._put_later(name, now_ms + SLEEP_MS_MAX)
        elif (scope := self._waits_for(run, book)) is not None:
            key = (spec.queue, spec.handler)
            self._leave(name)
            self._places[name] = _BLOCKED
            self._blocked_at[name] = (scope, key)
            rank = due_time_ms - spec.priority * AGING_MS
            heap = self._blocked.setdefault(scope, {}).setdefault(key, [])
            heapq.heappush(heap, (rank, name))
        elif place is not _READY:
            if place is not None:
                self._leave(name)
            self._places[name] = _READY
            key = (spec.queue, spec.handler)
            self._ready.line(key, spec.priority, namespace_of(run.job)).push(due_time_ms, name)

    def _waits_for(self, run: Run, book: Book) -> Scope | None:
        """The job or concurrency key that lets no further run in now, grants under way counted.

        Args:
            book: that of its job, turned to the version that it executes.
        """
        state, job = self._replica.state, run.job
        if state.access.withholds(book.template.queue, job):
            return ScopeKind.JOB, job
        if book.is_plain and not (book.active or self._granting or job in self._granting_alone):
            return None  # as most are
        if job in state.tombstones:
            return ScopeKind.JOB, job  # and it will be cancelled
        if job in self._granting_alone:
            return ScopeKind.JOB, job
        if book.excludes and self._granting and (ScopeKind.JOB, job) in self._granting:
            return ScopeKind.JOB, job
        holding = book.active if book.excludes else book.excluding
        if holding and any(name != run.name for name in holding):
            return ScopeKind.JOB, job
        if not book.has_key and not state.jobs[job].template.max_concurrent_runs:
            return None
        for scope in book.scopes[2:]:
            most = limits.most_held(state, run, scope)
            if most and state.held_in(scope) + self._granting.get(scope, 0) >= most:
                return scope
        return None

    def _is_shut(self, scope: Scope) -> bool:
        """Whether a queue or a namespace gives nothing out now, grants under way counted."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        gate = state.gates.get(scope)
        if gate is None:
            return False
        granting = self._granting.get(scope, 0)
        if gate.paused or (gate.max_held and state.held_in(scope) + granting >= gate.max_held):
            return True
        if not gate.rate_runs:
            return False
        if limits.level(gate, now_ms) >= (granting + 1) * gate.rate_interval_ms:
            return False
        if not granting:
            at_ms = limits.permit_time_ms(gate, now_ms)
            self._permit_time_ms = min(at_ms, self._permit_time_ms or at_ms)
        return True

    def _put_later(self, name: str, at_ms: int) -> None:
        self._places[name] = _LATER
        heapq.heappush(self._later, (at_ms, name))

    def _leave(self, name: str) -> None:
        """Takes a run out of its place; heaps drop it when it comes up.

        One whose grant is on its way stays until the answer is here.
        """
        place = self._places.get(name)
        if place is None or place is _GRANTING:
            return
        del self._places[name]
        if place is _BLOCKED:
            del self._blocked_at[name]

    def _look_again(self, scope: Scope) -> None:
        """Makes ready what a job or a concurrency key lets in now.

        Of each queue and handler no more than it has room for: there may be many, and the others
        would be blocked again.
        """
        by_key = self._blocked.get(scope)
        if by_key is None:
            return
        state = self._replica.state
        for key in list(by_key):
            heap = by_key[key]
            room = BATCH_MAX
            while heap and room > 0:
                _, name = heap[0]
                if self._blocked_at.get(name) != (scope, key) or name not in state.waiting:
                    heapq.heappop(heap)  # it left, or its own change is still to be looked at
                    continue
                run = state.runs[name]
                if self._waits_for(run, book_of(state, run)) == scope:
                    break
                heapq.heappop(heap)
                self._put(run)
                most = limits.most_held(state, run, scope)
                if not rules.may_overlap(state, run):
                    room = 0
                elif most:
                    used = state.held_in(scope) + self._granting.get(scope, 0)
                    room = min(room, most - used)
                room -= 1
            if not heap:
                del by_key[key]
        if not by_key:
            self._blocked.pop(scope, None)

    def _ripen(self) -> None:
        """Puts anew what waited for an instant that has come."""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        for _ in range(BATCH_MAX):
            if not self._later or self._later[0][0] > now_ms:
                return
            _, name = heapq.heappop(self._later)
            if self._places.get(name) is _LATER and name in state.waiting:
                self._put(state.runs[name])
        self._wake.set()

    # -- who gets what -----------------------------------------------------------------------------

    def _pick(self) -> list[_Batch]:
        """Chooses runs for sessions with room, the least loaded first and in turns."""
        batches: dict[str, _Batch] = {}
        clock = self._replica.clock
        began_ms = clock.elapsed_ms()
        self._permit_time_ms = None
        for namespace in self._ready.parked():
            if not self._is_shut((ScopeKind.NAMESPACE, namespace)):
                self._ready.reopen(namespace)
        later, self._cut_short = self._cut_short, {}
        offers = [
            (session.instance_id in later, self._load(session), session.turn, order, session)
            for order, session in enumerate(self._sessions.values())
            if session.has_room()
        ]
        heapq.heapify(offers)
        known: dict[tuple[tuple[str, ...], tuple[str, ...]], list[Key]] = {}
        herd = len(self._replica.state.waiting) - len(self._later) >= HERD_MIN
        share = HERD_TURN_SHARE if herd else TURN_SHARE
        left = BATCH_MAX
        while offers and left:
            *_, order, session = offers[0]
            offered = (session.queues, session.handlers)
            keys = known.get(offered)
            if keys is None or self._may_shut(keys):
                keys = known[offered] = list(self._open_keys(session))
            batch = batches.setdefault(session.instance_id, _Batch(session))
            # Turns of one run each would cost a large worker more than they are worth.
            turn = 1 if self._may_shut(keys) else min(left, 1 + session.free() // share)
            taken = self._fill(batch, keys, turn, HERD_LINE_TURN if herd else 1)
            left -= taken
            if not taken and self._ready.looks_left:
                heapq.heappop(offers)
                continue
            session.turn = next(self._turns)
            if not taken:
                self._cut_short[session.instance_id] = None  # the others come first next time
                heapq.heappop(offers)
            elif session.has_room():
                offer = False, self._load(session), session.turn, order, session
                heapq.heapreplace(offers, offer)
            else:
                heapq.heappop(offers)
            if clock.elapsed_ms() - began_ms >= SLICE_MS:
                break
        return [batch for batch in batches.values() if batch.runs]

    def _load(self, session: Session) -> float:
        held = len(self._holders.get(session.instance_id, ()))
        return (held + session.granting) / session.slots

    def _fill(self, batch: _Batch, keys: Sequence[Key], most: int, line_turn: int) -> int:
        """Takes the first runs in the ready order that a session offers to work on; how many.

        Args:
            line_turn: so many of one namespace, before others have their turn.
        """
        session, taken = batch.session, 0
        clock = self._replica.clock
        began_ms, self._ready.looks_left = clock.elapsed_ms(), PASSED_MAX
        while taken < most:
            room_bytes = BACKLOG_BYTES_MAX - session.outlet.backlog_bytes() - session.granting_bytes
            line = self._ready.next_line(keys, self._is_namespace_shut) if room_bytes > 0 else None
            if line is None:
                break
            several = most - taken if line.is_alone else min(most - taken, line_turn)
            if self._replica.state.has_gate(line.key[0], line.namespace):
                count = self._take_from(line, batch, 1, room_bytes)  # which may shut it
            else:
                count = self._take_alike(line, batch, several, room_bytes)
                count = count or self._take_from(line, batch, several, room_bytes)
            if count:
                self._ready.gave(line, count, turn=line_turn)
            taken += count
            if clock.elapsed_ms() - began_ms >= SLICE_MS:
                self._ready.looks_left = 0  # more may be ready, so the next pass looks again
                break
        return taken

    def _take_from(self, line: Line, batch: _Batch, most: int, room_bytes: int) -> int:
        """Takes the first runs of a line, or looks at one alone if others may have their turn then.

        Returns:
            How many were taken; those that wait for something are put where they belong.
        """
        state, places, alone = self._replica.state, self._places, self._granting_alone
        runs, gates, granting = state.runs, state.gates, self._granting
        withheld = state.access.withholds(line.key[0], line.namespace)
        looks = taken = taken_bytes = 0
        most_looks = self._ready.looks_left if line.is_alone else 1
        for name in islice(line.take(), most_looks):
            looks += 1
            place = places.get(name)
            if place not in (None, _READY) or (run := runs.get(name)) is None:
                continue
            stage = run.stage
            if stage.lease is not None or stage.end_time_ms is not None:
                continue  # its change is still to be looked at
            book = book_of(state, run)  # not before: a job whose run is over may need none
            spec = book.template
            if (spec.queue, spec.handler) != line.key or spec.priority != line.priority:
                # It was made once more, of a job that is another one by now.
                self._leave(name)
                self._put(run)
                continue
            is_free = book.is_plain and not (book.active or granting or run.job in alone)
            if (withheld or not is_free) and self._waits_for(run, book) is not None:  # as few do
                self._put(run)  # among the blocked
                continue
            places[name] = _GRANTING
            if book.excludes:
                alone[run.job] = None
                batch.alone.append(run.job)
            if gates or book.has_key or not book.excludes:
                self._count_grant(name, book)
            payload = book.payload if (own := run.origin.payload) is None else own
            batch.runs.append(name)
            batch.work.append((spec, payload))
            taken += 1
            taken_bytes += len(payload) + len(stage.checkpoint)
            # After one that was of a herd, others may go together.
            if taken >= most or taken_bytes >= room_bytes or run.herd is not None:
                break
        self._ready.looks_left -= looks - taken
        batch.count(taken, taken_bytes)
        return taken

    def _take_alike(self, line: Line, batch: _Batch, most: int, room_bytes: int) -> int:
        """As `_take_from` for the first runs of a line, up to one of which there is more to say."""
        alone = self._granting_alone
        names: list[str] = []
        jobs: dict[str, None] = {}
        work: list[tuple[JobSpec, bytes]] = []
        taken_bytes = 0
        before: Phase | None = None  # of the job before this one
        left: dict[str, None] = {}  # those that have left its herd
        for name, job in line.next_alike(most):
            if job.phase is not before:
                before = job.phase
                assert before.trail is not None, f"{name} is of no herd"
                herd = before.trail.herds[-1]
                if not herd.under_way:
                    break
                left = herd.left
            if name in left or job.name in alone or taken_bytes >= room_bytes:
                break
            names.append(name)
            jobs[job.name] = None
            work.append((job.template, job.payload))
            taken_bytes += len(job.payload)
        taken = len(work)
        line.drop(taken)
        self._places.update(dict.fromkeys(names, _GRANTING))
        alone.update(jobs)
        batch.alone += jobs
        batch.runs += names
        batch.work += work
        batch.count(taken, taken_bytes)
        return taken

    def _count_grant(self, name: str, book: Book) -> None:
        """Counts a grant that is on its way, wherever that may keep another one back.

        Queues and namespaces without a gate are left out. A gate that is set meanwhile finds its
        count too low for a moment; the state machine refuses what would be too many.
        """
        gates, scopes = self._replica.state.gates, book.scopes
        counted = (*(scope for scope in scopes[:2] if scope in gates), *scopes[2:])
        self._counted[name] = counted
        for scope in counted:
            self._granting[scope] = self._granting.get(scope, 0) + 1

    def _is_namespace_shut(self, namespace: str) -> bool:
        if not self._replica.state.gates:
            return False
        return self._is_shut((ScopeKind.NAMESPACE, namespace))

    def _may_shut(self, keys: Iterable[Key]) -> bool:
        """Whether a grant may shut one of these queues."""
        gates = self._replica.state.gates
        return bool(gates) and any((ScopeKind.QUEUE, queue) in gates for queue, _ in keys)

    def _open_keys(self, session: Session) -> Iterator[Key]:
        """What a session offers, as far as something is ready and the queue gives it out."""
        known = self._ready.keys()
        if len(session.queues) * len(session.handlers) <= len(known):
            keys = [k for k in itertools.product(session.queues, session.handlers) if k in known]
        else:
            keys = [key for key in known if session.offers(key)]
        shut: dict[str, bool] = {}
        for key in keys:
            queue = key[0]
            if queue not in shut:
                shut[queue] = self._is_shut((ScopeKind.QUEUE, queue))
            if not shut[queue]:
                yield key

    def _is_ready(self, name: str) -> bool:
        return self._places.get(name, _READY) is _READY and name in self._replica.state.waiting

    async def _grant(self, batches: list[_Batch]) -> None:
        """Proposes grants; those that were applied go to their workers, the others back."""
        results: list[Result] | None = None
        try:
            results = await self._replica.execute_many(_grants(batches))
        except RaftError as error:
            # If they are applied after all, their leases are never acknowledged and soon released.
            log.info(
                "outcome of %d grants is unknown: %s",
                sum(len(each.runs) for each in batches),
                error,
            )
            await asyncio.sleep(RETRY_MS / 1_000)
        finally:
            self._end_granting(batches)
        if results is not None:
            self._assign_all(batches, results)
        self._wake.set()

    # -- a grant in the entry that makes the run ---------------------------------------------------

    async def execute_many(
        self,
        batch: Sequence[Command | Group],
        *,
        timeout: float = PROPOSE_TIMEOUT_S,
        reserved: bool = False,
    ) -> list[Result]:
        """As `Replica.execute_many`, for what makes runs; with it go their grants.

        So a run that nothing keeps back begins one commit after it was due or triggered, not two.
        Here that is only expected of it. Whether it may be granted is found out when the entry is
        applied, as ever, and a run of which too much was expected is given out like any other.
        """
        ahead = self._pick_ahead(batch) if self.started else []
        if not ahead:
            return await self._replica.execute_many(batch, timeout=timeout, reserved=reserved)
        everything = [*batch, *_grants(ahead)]
        try:
            results = await self._replica.execute_many(
                everything, timeout=timeout, reserved=reserved
            )
        finally:
            self._end_granting(ahead)
        asked = sum(map(size, batch))
        self._assign_all(ahead, results[asked:])
        return results[:asked]

    def _pick_ahead(self, making: Sequence[Command | Group]) -> list[_Batch]:
        """Chooses sessions for runs that are about to be made, and will be ready at once.

        For a few runs only: a herd is given out in its order. And never past a run that is ready.
        """
        state = self._replica.state
        if not self._sessions or sum(map(size, making)) > AHEAD_MAX:
            return []
        free = [session for session in self._sessions.values() if session.has_room()]
        free = [session for session in free if next(self._open_keys(session), None) is None]
        batches: dict[str, _Batch] = {}
        for name, run, own in _runs_of(making) if free else ():
            job = state.jobs.get(name)
            if job is None or run in state.runs or not self._is_free(job):
                continue
            if state.has_gate(job.template.queue, name):
                continue
            key = job.template.queue, job.template.handler
            offering = [each for each in free if each.has_room() and each.offers(key)]
            if offering:
                session = min(offering, key=lambda each: (self._load(each), each.turn))
                session.turn = next(self._turns)
                batch = batches.setdefault(session.instance_id, _Batch(session))
                self._take_ahead(batch, job, run, job.payload if own is None else own)
        return list(batches.values())

    def _is_free(self, job: Job) -> bool:
        """Whether the next run of a job could be granted as soon as it is made."""
        spec = job.template
        if spec.concurrency_key or spec.max_concurrent_runs or spec.start_deadline_ms is not None:
            return False
        return job.name not in self._granting_alone and self._replica.state.is_idle(job)

    def _take_ahead(self, batch: _Batch, job: Job, run: str, payload: bytes) -> None:
        self._places[run] = _GRANTING
        self._granting_alone[job.name] = None
        batch.alone.append(job.name)
        batch.runs.append(run)
        batch.work.append((job.template, payload))
        batch.count(1, len(payload))

    # -- after a grant -----------------------------------------------------------------------------

    def _end_granting(self, batches: Iterable[_Batch]) -> None:
        for batch in batches:
            self._end_batch(batch)

    def _end_batch(self, batch: _Batch) -> None:
        batch.session.granting -= len(batch.runs)
        batch.session.granting_bytes -= batch.payload_bytes
        for job in batch.alone:
            self._granting_alone.pop(job, None)  # gone if this leader has begun anew meanwhile
            if self._blocked:
                self._freed[ScopeKind.JOB, job] = None
        for name in batch.runs if self._counted else ():
            for scope in self._counted.pop(name, ()):
                self._granting[scope] -= 1
                if not self._granting[scope]:
                    del self._granting[scope]
                if self._blocked:
                    self._freed[scope] = None
        state, places = self._replica.state, self._places
        for name in batch.runs:
            places.pop(name, None)
        for name in filterfalse(self._holder_of.__contains__, batch.runs):  # as hardly any
            if name in state.waiting:
                self._put(state.runs[name])

    def _assign_all(self, batches: Iterable[_Batch], results: Iterable[Result]) -> None:
        answers = iter(results)
        for batch in batches:
            self._assign(batch, islice(answers, len(batch.runs)))

    def _assign(self, batch: _Batch, results: Iterable[Result]) -> None:
        """Sends a session what it was granted, as far as that still holds."""
        session, state = batch.session, self._replica.state
        there = self._sessions.get(session.instance_id) is session
        held: list[Assigned] = []
        lost: list[Release] = []
        for name, (spec, payload), result in zip(batch.runs, batch.work, results, strict=True):
            if isinstance(result, Rejected):
                self._refused(name, result)
                continue
            granted = result.value
            assert isinstance(granted, Run), f"a grant gave {granted!r}"
            if there and state.changed_runs.get(name) is granted:
                # By the newest entry, which has left it so; else it is to be looked for.
                held.append((granted, spec, payload))
                continue
            run = state.runs.get(name)
            if run is None:
                continue
            token, stage = granted.stage.last_token, run.stage
            if stage.last_token != token or stage.lease is None:
                continue  # ended in the meantime
            if not there:
                lost.append(Release(name, token, "its worker's session ended"))
            elif stage.cancel_requested:
                lost.append(Release(name, token, stage.reason))
            else:
                held.append((run, spec, payload))
        if held and batch.payload_bytes <= FRAME_BYTES_MAX:
            self._send_frame(session, held)
        elif held:
            self._send(session, held)
        if lost:
            self._leases.end_soon(lost)

    def _refused(self, name: str, rejected: Rejected) -> None:
        if self._places.get(name) is not _READY:
            return  # blocked, later or gone: the state says why
        if rejected.reason not in (Reason.BLOCKED, Reason.NOT_DUE, Reason.DEADLINE_PASSED):
            log.error("granting %s was refused: %s", name, rejected.message)
        self._put_later(name, self._replica.clock.now_ms() + AGAIN_MS)

    def _send(self, session: Session, runs: list[Assigned]) -> None:
        """Sends what may be too much for one frame."""
        frame: list[Assigned] = []
        frame_bytes = 0
        for assigned in runs:
            run, _, payload = assigned
            size_bytes = len(payload) + len(run.stage.checkpoint)
            if frame and frame_bytes + size_bytes > FRAME_BYTES_MAX:
                self._send_frame(session, frame)
                frame, frame_bytes = [], 0
            frame.append(assigned)
            frame_bytes += size_bytes
        self._send_frame(session, frame)

    def _send_frame(self, session: Session, frame: list[Assigned]) -> None:
        session.seq += 1
        session.unseen.append((session.seq, len(frame), frame[0][0].last_token))
        session.unseen_items += len(frame)
        session.outlet.assign(session.seq, frame)

    # -- who holds what ----------------------------------------------------------------------------

    def _note_holders(self, stage: Stage, names: Sequence[str]) -> None:
        """Takes in who holds runs that are at one stage, since they were granted together."""
        lease, state = stage.lease, self._replica.state
        assert lease is not None, f"{names[0]} is held without a lease"
        instance_id, holder_of, places = lease.instance_id, self._holder_of, self._places
        if not holder_of.keys().isdisjoint(names):  # as those of new grants are
            self._let_go([name for name in names if holder_of.get(name) != instance_id])
        holder_of.update(dict.fromkeys(names, instance_id))
        self._holders.setdefault(instance_id, {}).update(dict.fromkeys(names, lease.token))
        for name in names:
            if places.get(name, _GRANTING) is not _GRANTING:
                self._leave(name)
        if state.key_limits:
            for run in map(state.runs.__getitem__, names):
                if run.herd is None and (book := book_of(state, run)).has_key:
                    self._held_key[run.name] = book.scopes[-1]

    def _let_go(self, names: Sequence[str]) -> None:
        """Forgets who holds runs, of those that somebody does."""
        holder_of, holder = self._holder_of, ""
        held: dict[str, int] = {}
        for name in names:
            instance_id = holder_of.pop(name, None)
            if instance_id is None:
                continue
            if instance_id != holder:
                holder, held = instance_id, self._holders[instance_id]
            del held[name]
            if not held:
                del self._holders[holder]
                holder = ""
        for name in filter(self._held_key.__contains__, names) if self._held_key else ():
            self._freed[self._held_key.pop(name)] = None
        for memory in (self.progress, self._cancelled):
            for name in filter(memory.__contains__, names) if memory else ():
                del memory[name]

    def _pass_on_cancel(self, name: str, *, again: bool) -> None:
        """Tells the holder of a run that was asked to end; once per session and lease."""
        run = self._replica.state.runs.get(name)
        if run is None or run.lease is None or not run.cancel_requested:
            return
        session = self._sessions.get(run.lease.instance_id)
        if session is None or (self._cancelled.get(name) == run.lease.token and not again):
            return
        self._cancelled[name] = run.lease.token
        session.outlet.cancel(name, run.lease.attempt, run.lease.token, run.reason)


def _grants(batches: Iterable[_Batch]) -> list[Grants]:
    return [Grants(each.session.worker_id, each.session.instance_id, each.runs) for each in batches]


def _key_of(run: Run, book: Book) -> ReadyKey | None:
    """Where a new run that is due is put in order; None: there is more to ask of it."""
    if book.terms is None or book.version != run.version:
        return None
    return book.terms.ready_key if book.is_plain and not book.active else None


def _runs_of(making: Iterable[Command | Group]) -> Iterator[tuple[str, str, bytes | None]]:
    """Job, name and own payload of each run that commands are expected to make."""
    for one in making:
        if isinstance(one, TriggerJob):
            yield one.name, f"{one.name}/manual-{one.request.id}", one.payload
        elif isinstance(one, Fires) and len(one.decisions) == 1:
            occurrence_ms = one.decisions[0].occurrence_ms
            if occurrence_ms is not None:
                for name in one.names:
                    yield name, f"{name}/{utc_name(occurrence_ms)}", None


def _job_of(run: str) -> str:
    return run.rpartition("/")[0]


def _utc(time_ms: int) -> str:
    at = datetime.fromtimestamp(time_ms // 1_000, UTC)
    return f"{at:%Y-%m-%dT%H:%M:%S}.{time_ms % 1_000:03}Z"
