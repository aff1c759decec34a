"""The leader loop that grants waiting runs to workers.

It follows the applied entries, proposes the grants that picking.py chooses, and sends a worker its
assignments only after their entry has been applied.
"""

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from operator import attrgetter, countOf

from tocsin_node.core.batch import Grants, Group, size
from tocsin_node.core.command import Command, Release
from tocsin_node.core.model import FINAL_STATES, Overlap, Run, RunProgress, RunState, namespace_of
from tocsin_node.core.result import HALTED, Applied, Reason, Rejected, Result
from tocsin_node.leader.dispatch import expected, explain, features, prefetch
from tocsin_node.leader.dispatch.ahead import Ahead, Choice
from tocsin_node.leader.dispatch.capacity import JOB
from tocsin_node.leader.dispatch.holders import Holders
from tocsin_node.leader.dispatch.paces import Paces
from tocsin_node.leader.dispatch.picking import Picker
from tocsin_node.leader.dispatch.placement import Batch, Placement
from tocsin_node.leader.dispatch.prompts import ROUND_MS
from tocsin_node.leader.dispatch.ready import (
    BLOCKED,
    GRANTING,
    NAMESPACE,
    NOWHERE,
    QUEUE,
    READY,
    Offer,
    Ticket,
)
from tocsin_node.leader.dispatch.returns import Returns
from tocsin_node.leader.dispatch.sessions import (
    Assigned,
    Session,
    Sessions,
    WorkerInfo,
    extra_bytes,
)
from tocsin_node.leader.dispatch.standbys import Standbys
from tocsin_node.leader.leases import Leases
from tocsin_node.leader.loop import RETRY_MS, SLEEP_MS_MAX, LeaderLoop
from tocsin_node.planning.causes import Causes, Sees, within_namespace
from tocsin_node.raft.errors import DiskFull, RaftError
from tocsin_node.replica import PROPOSE_TIMEOUT_S, Changes, Replica
from tocsin_node.runtime.gathering import GATHER_MS
from tocsin_node.runtime.slicing import SharedSlice, TimeSlice

# Most batches of grants that are proposed but not yet applied. Several batches may end up in one
# log entry, and applying a large entry delays reads.
BATCHES_IN_FLIGHT_MAX = 6
AHEAD_MAX = 50  # a proposal that creates more runs than this does not also grant them
LINGERING_LEASES_MAX = 32  # each report of a worker with more would cost too many checks
BUSY_WORKERS_MIN = 200  # with leases; so many are paced as a crowd
LATER_MS = 60_000  # a new leader dispatches before it loads the runs that wait longer than this
LATER_STEP = 200  # how many of those it loads in each pass
# The retry delays for a run whose grants are rejected although it looks ready. The last repeats.
REGRANT_MS = 100, 200, 400, 800, 1_600, 3_200, 10_000
REFUSALS_LOGGED = 4  # this many rejections in a row are logged, whatever their reason
# A grant can be rejected for these reasons without any bug, so they are not logged as errors, even
# if the run looks ready when the result is handled. After RUN_NOT_FOUND or NOT_READY, the run looks
# ready if a later log entry has created or retried it.
_TRANSIENT = (
    *HALTED,
    Reason.BLOCKED,
    Reason.NOT_DUE,
    Reason.DEADLINE_PASSED,
    Reason.RUN_NOT_FOUND,
    Reason.NOT_READY,
)

_state_of = attrgetter("stage.state")

log = logging.getLogger(__name__)


class Dispatcher(LeaderLoop):
    """Assigns waiting runs to the workers that are connected to this leader."""

    def __init__(self, replica: Replica, leases: Leases) -> None:
        super().__init__("dispatcher", wake_after_task=True)
        self._replica = replica
        self._leases = leases
        self._placement = Placement(replica)
        self._picker = Picker(replica, self._placement)
        self._ahead = Ahead(replica, self._placement)
        # Spreads the sending of assignments over several event loop iterations, because one log
        # entry can grant runs to thousands of workers.
        self._assigning = SharedSlice(replica.clock)
        self.holders = Holders(replica)
        self.progress = self.holders.progress
        self.sessions = Sessions(
            self._placement.ready, self.holders, leases, Returns(replica.clock), self._wake.set
        )
        self.paces = Paces(replica, self.sessions, lambda: self._placement)
        self.standbys = Standbys(replica, self.sessions, self.holders, self.paces)
        self.paces.is_crowded = self._are_many_busy
        self.sessions.on_acknowledged = self._end_turn
        # The unfinished runs from earlier terms that have not been loaded yet. None once all are.
        self._inherited: Iterator[str] | None = None
        self._later: deque[str] = deque()  # those that are left to load between grants
        self.upcoming: Callable[[], int] = lambda: 0  # counts due jobs that have yet to fire
        self._causes: Causes | None = None  # a cache for `explain`, dropped when the state changes
        # By run, the unforeseen rejections since it last changed.
        self._refusals: dict[str, int] = {}
        self.begun_ms = 0  # start of this term, on the monotonic clock
        replica.subscribe(self._on_changes)

    @property
    def permit_time_ms(self) -> int | None:
        """When a run that waits for a rate limit may next start, in UTC milliseconds."""
        return self._placement.capacity.next_refill_ms()

    @property
    def started(self) -> bool:
        """Whether the dispatcher is running. Workers may connect only while it is."""
        return self._loop is not None

    def workers(self) -> list[WorkerInfo]:
        return self.sessions.workers()

    def serving(self, queue: str, handler: str) -> list[Session] | None:
        """The workers that offer a handler on a queue, or None if this node cannot know that."""
        if not self.started or self.sessions.returns.awaits_fleet():
            return None
        return self.sessions.serving(queue, handler)

    def heard(self, session: Session) -> None:
        """Lets a worker that was quiet or resting get runs again."""
        if session.prompted:
            self._placement.prompts.answered(session)
            if session.offer is not None:
                self._placement.ready.crowd.heard(session.offer, self._replica.clock.elapsed_ms())
            self._wake.set()
        session.quiet = session.resting = session.prompted = False
        self.sessions.reconsider(session)

    def _end_turn(self, offer: Offer) -> None:
        crowd = self._placement.ready.crowd
        crowd.end_turn(offer, self._replica.clock.elapsed_ms())
        if crowd.has_turns():
            self._wake.set()

    def is_crowded(self) -> bool:
        """Whether free workers wait for their turn to get ready runs."""
        return self._placement.ready.crowd.is_active or self.standbys.has_backlog()

    def _are_many_busy(self) -> bool:
        return self.holders.worker_count() >= BUSY_WORKERS_MIN or self.is_crowded()

    def oldest_due_time_ms(self) -> int | None:
        """The earliest due time among ready, unassigned runs."""
        return self._placement.ready.oldest_due_time_ms()

    def knows(self, run: str) -> bool:
        """Whether a waiting run is accounted for. False means that a bug has overlooked the run.

        The dispatcher must track every waiting run, except those that cannot go to a worker: parent
        runs, and runs whose needs are not met yet.
        """
        stored = self._replica.state.runs.get(run)
        is_not_for_workers = stored is not None and (stored.awaits_needs or stored.is_parent)
        is_loading = bool(self._later)
        return self._placement.place_of(run) is not NOWHERE or is_not_for_workers or is_loading

    def is_stranded(self, run: str) -> bool:
        """Whether a run that could start is filed as blocked. If that lasts, it is a bug."""
        return self._placement.is_stranded(run, self.sessions)

    def causes(self) -> Causes:
        if self._causes is None or self._causes.state is not self._replica.state:
            self._causes = Causes(self._replica.state)
        return self._causes

    def explain(self, run: Run, sees: Sees | None = None) -> str:
        """Explains to a user why a run waits.

        Returns "" if the run is not waiting, or if the reason is known only to the leader and this
        node does not lead.

        Args:
            sees: returns whether the user may view a job. The explanation follows needs only to
                such jobs. By default, those are the jobs of the run's namespace.
        """
        if run.state is RunState.LEASED or run.state in FINAL_STATES:
            return ""
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        why = explain.from_state(self.causes(), run, now_ms, sees or within_namespace(run))
        if why or not self.started:
            return why
        spec, blocked = state.template_of(run), self._placement.place_of(run.name) is BLOCKED
        if run.is_parent:
            return "its children are about to be created"
        if blocked and run.name in state.successes.unsent:
            return "a success waits for the subscription's other deliveries"
        if self._waits_for_rate(run):
            return explain.rate(state.jobs[run.job].template.rate, spec)
        if (engine := self._replica.engine).disk_low:
            return f"the leader, {engine.node_id}, is low on disk space (see raft.disk_min_free)"
        if self._picker.awaits_better_worker(run.name, self.sessions):
            return "it waits for a busy worker, because the free ones keep failing its handler"
        offering = self.sessions.serving(spec.queue, spec.handler)
        required = features.required_by(run, state.payload_of(run))
        is_early = self.sessions.returns.awaits_fleet()
        return explain.from_workers(
            spec,
            required,
            offering,
            busy=self.sessions.busy,
            blocked=blocked,
            is_sharded=state.sharding.is_sharded,
            is_early=is_early,
        )

    def _waits_for_rate(self, run: Run) -> bool:
        ticket = self._placement.ticket_of(run.name)
        if ticket is None or ticket.place is GRANTING:
            return False
        has_rate = bool(self._replica.state.jobs[run.job].template.rate)
        return has_rate and self._placement.capacity.rates.room(ticket) <= 0

    def why_parts_are_unserved(self, parent: Run) -> str:
        """Explains why no worker takes a run's listed parts; "" if one may, or if none waits."""
        family, own = parent.stage.family, self._replica.state.run_indexes[parent.job].children
        if family is None or own is None or family.unfinished <= own.leased:
            return ""
        if not self.started or self.sessions.returns.awaits_fleet():
            return ""
        queue, handler = parent.template.queue, parent.template.handler
        offering = self.sessions.serving(queue, handler)
        return explain.unserved(queue, handler, features.of_listed(handler), offering)

    # -- the loop ----------------------------------------------------------------------------------

    def start(self, term: int) -> None:
        super().start(term)
        self.paces.start(term)
        self.standbys.start(term)

    async def _clean_up(self) -> None:
        await self.standbys.stop()
        await self.paces.stop()

    def _on_start(self) -> None:
        self.begun_ms = self._replica.clock.elapsed_ms()
        state = self._replica.state
        self._placement.capacity.rates.begin_term()
        self._placement.read_caps(state.access.namespaces)
        self._inherited = itertools.chain(list(state.leases), list(state.waiting))

    def _on_stop(self) -> None:
        self._placement, self._inherited = Placement(self._replica), None
        self._picker = Picker(self._replica, self._placement)
        self._ahead = Ahead(self._replica, self._placement)
        self.sessions.reset(self._placement.ready)
        self.holders.clear()
        self._replica.gathering.is_crowded = False
        self._later.clear()
        self._refusals.clear()

    def _on_changes(self, changes: Changes) -> None:
        self._causes = None
        if self._loop is None:
            return
        placement = self._placement
        for name in changes.runs if self._refusals else ():
            self._refusals.pop(name, None)
        for stage, names in changes.leased:
            self._on_leased(stage, names)
        returned = [run.name for run in changes.waiting if run.stage.last_token]
        failures = self.sessions.failures
        placement.remove(self.holders.not_held(changes.over))
        needs_judging = bool(returned or failures.suspects) or not _all_succeeded(
            changes.state.ended
        )
        runs = {run.name: run for run in changes.latest_runs} if needs_judging else {}
        for instance_id, ended in self.holders.remove(changes.over + returned).items():
            placement.leases_ended(ended.items())
            if needs_judging:
                self._judge(instance_id, filter(None, map(runs.get, ended)))
            if (session := self.sessions.get(instance_id)) is not None:
                self.sessions.reconsider(session)
        if failures.suspects:
            failures.forget(changes.over)
            failures.prune(self.sessions, self._replica.clock.now_ms())
        if changes.waiting:
            placement.place(changes.waiting)
        placement.limits_changed(changes)
        if changes.waiting or placement.has_work():
            self._wake.set()

    def _judge(self, instance_id: str, ended: Iterable[Run]) -> None:
        """Records how a worker's leases ended, and avoids it if it releases or fails too many."""
        now_ms = self._replica.clock.now_ms()
        machine = self.sessions.machine_of(instance_id)
        for run in ended:
            is_failing = self.sessions.failures.note(run, instance_id, machine, now_ms)
            if is_failing or run.is_often_released:
                self.sessions.avoid(instance_id, now_ms)

    def _on_leased(self, stage: RunProgress, names: Sequence[str]) -> None:
        assert stage.lease is not None, f"{names[0]} is leased without a lease"
        instance_id = stage.lease.instance_id
        self.holders.add(instance_id, names)
        self._placement.remove(names)
        if stage.must_stop and (session := self.sessions.get(instance_id)) is not None:
            for name in names:
                self.holders.forward_cancel(name, session.stream.cancel)

    async def _pass(self) -> None:
        """Proposes one batch of grants, then yields, or sleeps if nothing else can be granted."""
        placement, time_slice = self._placement, TimeSlice(self._replica.clock)
        if self._inherited is not None:
            async for names in time_slice.parts(self._inherited):
                self._inherit(names)
            self._inherited = None
            # Check all blocked runs again. If a lease ended while the runs were being loaded above,
            # the dispatcher may have missed its end, and the runs that it blocked would stay
            # blocked.
            placement.recheck_all()
            await time_slice.run(self.standbys.attach_all())
        if self._later:
            self._load_later()
            self._wake.set()
            await time_slice.pause()
        await time_slice.run(placement.update())
        if self.sessions.avoided:
            self.sessions.expire_avoided(self._replica.clock.now_ms())
        if len(self._tasks) < BATCHES_IN_FLIGHT_MAX:
            backlogs = self.sessions.backlogs
            if backlogs.is_used:
                backlogs.note(placement.ready.candidates)
            if batches := self._picker.pick(self.sessions, self.upcoming()):
                self._tasks.spawn(self._grant(placement, batches), "a batch of grants")
            self._replica.gathering.is_crowded = self.is_crowded()
            if backlogs.is_used:
                backlogs.report(placement.ready, placement.prompts.postponed)
            if placement.has_work():
                await time_slice.pause()
                return
        if self._replica.gathering.is_crowded and self.standbys.has_backlog():
            # Called workers return one by one, and each grant would take a log entry.
            await asyncio.sleep(GATHER_MS / 1_000)
        await time_slice.pause_if_expired()  # `wait` does not yield if `_wake` is set
        await self._wake.wait(self._sleep_ms())

    def _sleep_ms(self) -> int | None:
        times = self._placement.next_time_ms(), self._picker.recheck_time_ms()
        next_ms = min((time_ms for time_ms in times if time_ms is not None), default=None)
        round_ms = self._placement.prompts.left_ms()
        if round_ms is None and self._placement.ready.crowd.is_paused():
            round_ms = ROUND_MS
        if next_ms is None:
            return round_ms
        most_ms = SLEEP_MS_MAX if round_ms is None else round_ms
        return max(1, min(next_ms - self._replica.clock.now_ms(), most_ms))

    def _inherit(self, names: list[str]) -> None:
        state, now_ms = self._replica.state, self._replica.clock.now_ms()
        waiting = []
        for run in filter(None, map(state.runs.get, names)):
            if run.stage.attempts and not run.stage.end_index:
                self.sessions.failures.inherit(run, now_ms)
            if run.stage.lease is not None:
                self._on_leased(run.stage, (run.name,))
            elif run.stage.ready_time_ms > now_ms + LATER_MS:
                self._later.append(run.name)
            elif run.name in state.waiting:
                waiting.append(run)
        self._placement.place(waiting)

    def _load_later(self) -> None:
        """Loads some of the runs that `_inherit` left, unless a change has placed them since."""
        state, later = self._replica.state, self._later
        names = [later.popleft() for _ in range(min(len(later), LATER_STEP))]
        names = [name for name in names if self._placement.place_of(name) is NOWHERE]
        self._placement.place([state.runs[name] for name in names if name in state.waiting])

    # -- grants ------------------------------------------------------------------------------------

    async def _grant(self, placement: Placement, batches: list[Batch]) -> None:
        """Proposes grants, sends the applied ones to their workers, and requeues the other runs."""
        unsettled = deque(batches)
        try:
            results = iter(await self._replica.execute_many(_grants(batches)))
            while unsettled:
                await self._assigning.admit()
                self._deliver(placement, [unsettled.popleft()], results)
        except DiskFull:  # An alarm reports it. Logging every try would fill the disk further.
            await asyncio.sleep(RETRY_MS / 1_000)
        except RaftError as error:
            # The grants may still be applied later. Their workers are then never sent them, so the
            # leases go unacknowledged and are released.
            log.info(
                "outcome of %d grants is unknown: %s",
                sum(len(each.tickets) for each in batches),
                error,
            )
            await asyncio.sleep(RETRY_MS / 1_000)
        finally:
            self._settle(placement, unsettled)

    async def execute_many(
        self,
        batch: Sequence[Command | Group],
        *,
        timeout: float = PROPOSE_TIMEOUT_S,
        reserved: bool = False,
    ) -> list[Result]:
        """Like `Replica.execute_many`, but also grants the runs that it creates, in the same entry.

        A run that nothing blocks then starts after one Raft commit instead of two; see ahead.py.
        """
        placement, ahead, asked = self._placement, self._ahead, sum(map(size, batch))
        if self._may_grant_ahead(asked):
            choice = ahead.for_new_runs(self.sessions, batch)
        else:
            choice = ahead.leave(batch)
        batches = self._batches_of(choice)
        try:
            results = await self._replica.execute_many(
                [*batch, *_grants(batches)], timeout=timeout, reserved=reserved
            )
        finally:
            ahead.end(choice)
            self._settle(placement, batches)
        self._assign_all(batches, results[asked:])
        return results[:asked]

    async def execute_reports(self, reports: Sequence[Command | Group]) -> list[Result]:
        """As `execute_many`, for workers' reports and the runs that wait for these successes."""
        placement, ahead, state = self._placement, self._ahead, self._replica.state
        asked = sum(map(size, reports))
        ending = expected.succeeding(state, reports) if asked <= AHEAD_MAX else {}
        follower_count = sum(len(state.dependants.get(run.job, ())) for run in ending.values())
        if not (ending and self._may_grant_ahead(follower_count)):
            return await self._replica.execute_many(reports, reserved=True)
        choice = ahead.for_successes(self.sessions, ending)
        batches = self._batches_of(choice)
        try:
            results = await self._replica.execute_many([*reports, *_grants(batches)], reserved=True)
        except BaseException:
            self._settle(placement, batches)
            raise
        finally:
            ahead.end(choice)
        if batches:
            # The caller first queues its acknowledgements, which then share the assignments' write.
            loop = asyncio.get_running_loop()
            loop.call_soon(self._deliver, placement, batches, results[asked:])
        return results[:asked]

    def may_linger(self, session: Session) -> bool:
        """Whether a worker's successes may wait for the next trigger's entry; see gathering.py.

        All of its leases count, because an unanswered report makes it hold back later ones.
        """
        if not self._replica.gathering.expects_trigger() or session.draining:
            return False
        if self.holders.count(session.instance_id) > LINGERING_LEASES_MAX:
            return False
        return not any(map(self._is_awaited, self.holders.held_by(session.instance_id)))

    def _is_awaited(self, name: str) -> bool:
        """Whether a caller or another run may wait for a leased run to end."""
        state, placement = self._replica.state, self._placement
        run = state.runs[name]
        if name in self._replica.gathering.watched or run.job in state.dependants:
            return True
        spec = run.template
        if spec.overlap is not Overlap.ALLOW or spec.concurrency_key or run.origin.child:
            return True
        if placement.has_blocked((JOB, run.job)):
            return True
        limits = (QUEUE, spec.queue), (NAMESPACE, namespace_of(run.job))
        return not placement.ready.closed.isdisjoint(limits)

    def _may_grant_ahead(self, run_count: int) -> bool:
        """Whether a proposal may grant its runs. Many are left to `Picker`, which is faster."""
        if run_count > AHEAD_MAX or not self.sessions or self._inherited is not None:
            return False
        if self.sessions.avoided:  # The loop may not have run since the time was up.
            self.sessions.expire_avoided(self._replica.clock.now_ms())
        return True

    def _batches_of(self, choice: Choice) -> list[Batch]:
        if self.permit_time_ms is not None or self._placement.prompts.postponed:
            # Runs may now wait for a rate limit or a prompt, so the loop must recompute its sleep.
            self._wake.set()
        return list(choice.batches.values())

    def _deliver(
        self, placement: Placement, batches: list[Batch], results: Iterable[Result]
    ) -> None:
        # `_settle` stops counting the grants against the worker's free slots, and `_assign_all`
        # counts them again as sent. An await in between would let those slots be filled twice.
        self._settle(placement, batches)
        self._assign_all(batches, results)

    def _settle(self, placement: Placement, batches: Iterable[Batch]) -> None:
        if placement is not self._placement:
            return  # the batches belong to an earlier term
        for batch in batches:
            has_requeued = placement.settle(batch)
            self.sessions.reconsider(batch.session)
            if has_requeued or batch.session.has_backlog or placement.has_work():
                self._wake.set()

    def _assign_all(self, batches: Iterable[Batch], results: Iterable[Result]) -> None:
        answers = iter(results)
        for batch in batches:
            at = len(batch.tickets) - batch.prefetched
            self._assign(batch.session, batch.tickets[:at], answers, prefetched=False)
            if batch.prefetched:
                self._assign(batch.session, batch.tickets[at:], answers, prefetched=True)

    def _assign(
        self,
        session: Session,
        tickets: list[Ticket],
        results: Iterator[Result],
        *,
        prefetched: bool,
    ) -> None:
        """Sends a worker the runs that it was granted and still holds.

        A run may have been edited or retried between being picked and being granted. The assignment
        is therefore built from the stored run, not from the `Ticket` that was picked.
        """
        state = self._replica.state
        there = self.sessions.get(session.instance_id) is session
        held: list[Assigned] = []
        lost: list[Release] = []
        size_bytes = 0
        for ticket, result in zip(tickets, islice(results, len(tickets)), strict=True):
            name = ticket.run
            if not isinstance(result, Applied):  # same as testing for `Rejected`, but faster
                self._refused(name, result)
                continue
            run = result.value
            assert isinstance(run, Run), f"a grant gave {run!r}"
            token = run.stage.last_token
            if state.changed_runs.get(name) is not run:  # a later entry may have changed the run
                run = state.runs.get(name)
                if run is None or run.stage.last_token != token or run.stage.lease is None:
                    continue
            spec, stage = run.template, run.stage
            # An edit of the payload alone keeps the template, but can require another feature.
            may_differ = spec is not ticket.spec or spec.handler in features.BY_HANDLER
            if not there:
                lost.append(Release(name, token, "its worker's session ended"))
            elif stage.must_stop:
                lost.append(Release(name, token, stage.reason))
            elif may_differ and not session.serves(run, state.payload_of(run)):
                lost.append(Release(name, token, "its definition changed"))
            elif prefetched and not prefetch.may_wait(state, run):
                lost.append(Release(name, token, "its definition changed", withdrawn=True))
            else:
                payload = state.payload_of(run)
                size_bytes += len(payload) + len(stage.checkpoint)
                if run.origin.event is not None or spec.params:
                    size_bytes += extra_bytes(run)
                held.append((run, spec, payload))
        if held:
            session.send(held, size_bytes, prefetched=prefetched)
        if lost:
            self._leases.end_soon(lost)

    def _refused(self, name: str, rejected: Rejected) -> None:
        if self._placement.place_of(name) is not READY:
            return  # the run is blocked, delayed or gone, which explains the rejection
        count = self._refusals[name] = self._refusals.get(name, 0) + 1
        if count == (REFUSALS_LOGGED if rejected.reason in _TRANSIENT else 1):
            log.error("granting %s was refused: %s", name, rejected.message)
        retry_ms = self._replica.clock.now_ms() + REGRANT_MS[min(count, len(REGRANT_MS)) - 1]
        self._placement.place((self._replica.state.runs[name],), not_before_ms=retry_ms)


def _all_succeeded(ended: Sequence[Run]) -> bool:
    return countOf(map(_state_of, ended), RunState.SUCCEEDED) == len(ended)


def _grants(batches: Iterable[Batch]) -> list[Grants]:
    return [
        Grants(batch.session.worker_id, batch.session.instance_id, [t.run for t in batch.tickets])
        for batch in batches
    ]
