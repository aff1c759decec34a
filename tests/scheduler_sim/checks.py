"""What must hold. To add a check, subclass `Check` and list it in `CHECKS`."""

from collections import Counter
from operator import attrgetter

from tocsin.errors import Cancelled, TimedOut
from tocsin_node.core.model import (
    SCHEDULED_CAUSES,
    AttemptOutcome,
    Cause,
    Overlap,
    RunState,
    idempotency_key,
)
from tocsin_node.planning import windows
from tocsin_node.planning.needs import Judge

# Seconds between the passes of the leader's self-check. At its real pace it could not raise an
# alarm within one history. Its three passes must still outlast a stall, or an unconfirmed lease.
SELF_CHECK_PAUSE = 1.5


class Check:
    """Each hook asserts what it can."""

    def __init__(self, sim):
        self.sim = sim
        self.history = sim.history

    def run_changed(self, run):
        """An entry has changed a run."""

    def started(self, start):
        """A handler was called."""

    def tick(self):
        """Called twice a second."""

    def healed(self):
        """All faults and actions have ended."""

    def awaited(self):
        """Describes what has yet to happen since `healed`. It must all happen in time."""
        return []


class ExecutedAsRecorded(Check):
    def started(self, start):
        grant = self.history.grants.get((start.run, start.token))
        assert grant, f"{start.run} started with token {start.token}, which was never granted"
        run, context = grant.run, start.context
        pairs = {
            "payload": (start.payload, grant.payload),
            "handler": (start.handler, run.template.handler),
            "queue": (context.queue, run.template.queue),
            "worker": (start.worker.id, run.lease.worker_id),
            "attempt": (context.attempt, run.lease.attempt),
            "max_attempts": (context.max_attempts, run.max_attempts),
            "checkpoint": (context.checkpoint, run.checkpoint),
            "idempotency key": (context.idempotency_key, idempotency_key(run)),
        }
        for name, (executed, recorded) in pairs.items():
            assert executed == recorded, f"{run.name} ran with {name} {executed}, not {recorded}"
        assert run.template.queue in start.worker.queues, f"{run.name} ran in another queue"

    def run_changed(self, run):
        if run.state is RunState.SUCCEEDED and not run.is_parent:
            key = run.name, run.last_token
            assert key not in self.sim.returned_early, f"{run.name} succeeded with work left"
            returned = self.history.results.get(key)
            assert run.result == returned, f"{run.name} has result {run.result}, not {returned}"
            executed = self.history.grants[key].run.version
            assert run.version == executed, f"{run.name} ran version {executed}, not {run.version}"


class StartsWithinAttempts(Check):
    """Each manual retry gives a run all its attempts again, and each uncounted drain one more.

    A run that follows an edit has at least one attempt left.
    """

    def __init__(self, sim):
        super().__init__(sim)
        self._starts = Counter()
        self._leases = set()
        self._last = {}  # by key of `_starts`: the newest version, and its first start's number

    def started(self, start):
        lease = start.run, start.token
        assert lease not in self._leases, f"{start.run} started twice with token {start.token}"
        self._leases.add(lease)
        run = self.history.grants[lease].run
        key = idempotency_key(run), run.hand_retry_count
        drains = sum(attempt.error_kind == "draining" for attempt in run.attempts)
        allowed = run.template.retry.max_attempts + min(drains, run.template.uncounted_drains)
        self._starts[key] += 1
        count = self._starts[key]
        version, first_count = self._last.get(key, (None, 0))
        if version != run.version:
            version, first_count = self._last[key] = run.version, count
        allowed = max(allowed, first_count + min(drains, run.template.uncounted_drains))
        assert count <= allowed, f"{run.name} started {count} times with max_attempts {allowed}"


class LeaseCoversAttempt(Check):
    """A handler starts only under a live lease, and is told to stop before that lease expires."""

    def __init__(self, sim):
        super().__init__(sim)
        self._starts = {}

    def started(self, start):
        token = self.history.state.leases.get(start.run)
        assert token == start.token, f"{start.run} started after lease {start.token} had ended"
        self._starts[start.run] = start

    def run_changed(self, run):
        start = self._starts.get(run.name)
        if start is None or not run.attempts or run.attempts[-1].token != start.token:
            return
        del self._starts[run.name]
        outcome = run.attempts[-1].outcome
        assert outcome is not AttemptOutcome.RELEASED, f"{run.name} was released after it started"
        if not start.ended and not start.worker.dead:
            control = start.context.control
            assert control._cause or control.overdue(), f"{run.name} is {outcome} but not stopped"


class DrainsAreRecognized(Check):
    """An attempt ends as `draining` only during a drain, and always if it is lost during one."""

    def __init__(self, sim):
        super().__init__(sim)
        self._starts = {}
        self._causes = {}  # the first of each lease
        self._sent = {}  # by worker: its stream's heartbeats, and their count after its Drain
        self._known = set()  # leases that were renewed after their worker had sent Drain

    def started(self, start):
        key = start.run, start.token
        self._starts[key] = start
        start.context.control.on_stop(lambda cause: self._causes.setdefault(key, cause))

    def tick(self):
        for worker in self.sim.workers:
            if not worker.session or not (home := worker.session.home).draining.is_sent:
                continue
            beats, count = self._sent.get(worker, (None, 0))
            if beats is not home._heartbeats:
                self._sent[worker] = home._heartbeats, home._heartbeats._seq
            elif beats._seq > count and count + 1 not in home.table._sent:
                self._known.update(home._running.keys() & home.table.keys())

    def run_changed(self, run):
        key = run.name, run.attempts and run.attempts[-1].token
        if (start := self._starts.pop(key, None)) is None:
            return
        attempt, home = run.attempts[-1], start.worker.session.home
        is_overrun = isinstance(self._causes.get(key), Cancelled | TimedOut)
        if attempt.error_kind == "draining":
            assert home.draining.reason, f"{run.name} was drained by a worker that did not drain"
            # The worker may be unable to report why it stopped a handler whose lease then expires.
            is_expired = attempt.outcome is AttemptOutcome.LEASE_EXPIRED
            is_wrong = run.cancel_requested if is_expired else is_overrun
            assert not is_wrong, f"a timeout or cancellation of {run.name} counts as a drain"
        elif attempt.outcome is AttemptOutcome.LEASE_EXPIRED or attempt.error_kind == "lease-lost":
            is_excused = is_overrun or run.cancel_requested
            assert is_excused or key not in self._known, f"{run.name} was lost during a drain"


class TokensRise(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._leases = {}

    def run_changed(self, run):
        if run.lease is None:
            return
        now = run.lease.token, run.lease.instance_id
        before = self._leases.get(run.name, (0, ""))
        assert now == before or now[0] > before[0], f"{run.name} went from {before} to {now}"
        self._leases[run.name] = now


class LaterRunsWait(Check):
    """A run that was triggered for later is not granted early, and is not counted as queued."""

    def run_changed(self, run):
        if run.lease is not None:
            assert run.lease.grant_time_ms >= run.due_time_ms, f"{run.name} was granted early"

    def tick(self):
        state = self.history.state
        for own in state.run_indexes.values() if state else ():
            runs = [state.runs[name] for name in own.pending]
            later = sum(run.origin.is_deferred and run.due_time_ms > state.time_ms for run in runs)
            assert own.queued(state.time_ms) == len(runs) - later, f"{own.name} is miscounted"


class HeldRunsWait(Check):
    """During a hold only runs triggered since then start, and passing never causes an overlap."""

    def run_changed(self, run):
        state = self.history.state
        if run.state is not RunState.LEASED or run.last_token != state.index:
            return
        if run.origin.child is not None:
            run = state.runs[run.origin.child.parent]
        pause = state.pauses.get(run.job)
        if pause and 0 < pause.hold_index < state.index:
            is_exempt = run.cause is Cause.TRIGGER and run.create_index >= pause.hold_index
            if pause.holds_triggers:
                is_exempt = is_exempt and run.origin.ignored_hold_index > 0
            assert is_exempt, f"{run.name} was granted during a hold"
        # A parent that a trigger has passed counts only while one of its children runs.
        running = {name.partition("@")[0] for name in state.leases}
        active = [state.runs[name] for name in state.active.get(run.job, ())]
        active = [
            each
            for each in active
            if each.name in running or not (each.stage.family and each.stage.family.is_passed)
        ]
        may_overlap = all(
            each.template.overlap is Overlap.ALLOW or each.template.is_each_host for each in active
        )
        assert may_overlap or len(active) <= 1, f"{run.name} overlaps another run"


class NeedsAreMet(Check):
    """A run is released only after every needed time has succeeded, and then without delay."""

    def __init__(self, sim):
        super().__init__(sim)
        self._succeeded = set()  # job, uid and nominal time
        self._released = {}
        self._versions = {}
        self._met = Counter()  # ticks for which a waiting run's needs have been met

    def run_changed(self, run):
        state, key = self.history.state, (run.name, run.uid)
        if run.state is RunState.SUCCEEDED and run.cause in SCHEDULED_CAUSES:
            times = range(run.covers_from_ms, run.covers_to_ms + 1, 1_000)
            self._succeeded.update((run.job, run.uid, time_ms) for time_ms in times)
        assert not (run.lease and run.awaits_needs), f"{run.name} started before its release"
        before, self._released[key] = self._released.get(key, 0), run.stage.released_to_ms
        earlier_version, self._versions[key] = self._versions.get(key, run.version), run.version
        has_started = run.attempt_count or (run.is_parent and 0 < run.last_token < state.index)
        if has_started and run.version != earlier_version:
            return  # A run that has started does not wait for the needs that an edit adds.
        job = state.jobs[run.job]
        # After an edit in the same entry, these are not the needs that released it.
        if run.stage.released_to_ms <= before or job.version == state.index:
            return
        for need in job.template.needs:
            upstream = state.job(need.job)
            if upstream is None:
                assert need.job in state.changed_jobs, f"{run.name} needs a deleted job"
                continue
            newest_ms = windows.decided_before(state, upstream, run.stage.released_to_ms)
            if newest_ms is not None:
                needed = upstream.name, upstream.uid, newest_ms
                assert needed in self._succeeded, f"{run.name} was released before {needed}"

    def tick(self):
        state, cluster = self.history.state, self.sim.cluster
        is_calm = cluster.leader and self.sim.world.now > cluster.log.stalled_until
        if state is None or not is_calm or cluster.leader.loop.frozen:
            self._met.clear()
            return
        judge, runs = Judge(state), map(state.runs.get, state.waiting)
        waiting = (run for run in runs if run.awaits_needs and not state.jobs[run.job].deleted)
        met = [run.name for run in waiting if judge.first_cause(judge.of_run(run)) is None]
        self._met = Counter({name: self._met[name] + 1 for name in met})
        assert max(self._met.values(), default=0) < 8, f"not released: {self._met}"


class ChildrenMakeTheirParent(Check):
    """Each child runs where it belongs, succeeds at most once, and ends before its parent."""

    def __init__(self, sim):
        super().__init__(sim)
        self._succeeded = {}  # end index by idempotency key

    def started(self, start):
        run, context = self.history.grants[start.run, start.token].run, start.context
        assert not run.is_parent, f"parent {run.name} was given to a worker"
        if (child := run.origin.child) is not None:
            told = context.part, context.part_index, context.part_count, context.host
            assert told == (run.part_name, run.part_index, child.count, child.host), told
            assert child.host in ("", start.worker.host), f"{run.name} ran on another host"

    def run_changed(self, run):
        if run.origin.child is not None:
            self._child_changed(run)
        elif run.stage.family is not None and run.end_index == self.history.state.index:
            self._parent_ended(run, run.stage.family)

    def _child_changed(self, run):
        state, key = self.history.state, idempotency_key(run)
        assert self._succeeded.get(key, run.end_index) == run.end_index, f"{run.name} ran again"
        if run.state is RunState.SUCCEEDED:
            self._succeeded[key] = run.end_index
        if run.lease is None or run.lease.token != state.index:
            return
        leased = [each for each in map(state.runs.get, state.leases) if each.job == run.job]
        leased = [each for each in leased if each.origin.child is not None]
        job = state.jobs[run.job]
        if job.version < state.index:
            most = job.template.max_parallel or len(leased)
            assert len(leased) <= most, f"{run.name} exceeds max_parallel"
        if host := run.origin.child.host:
            here = [each for each in leased if each.origin.child.host == host]
            may_overlap = all(each.template.overlap is Overlap.ALLOW for each in here)
            assert may_overlap or len(here) == 1, f"{run.name} overlaps another run on its host"

    def _parent_ended(self, run, family):
        children = [
            each
            for each in self.history.state.runs.values()
            if each.origin.child and each.origin.child.parent == run.name
        ]
        assert all(each.end_index for each in children), f"{run.name} ended before a child"
        succeeded = sum(each.state is RunState.SUCCEEDED for each in children)
        covered = sum(self._was_covered(each) for each in children)
        assert succeeded <= family.succeeded <= succeeded + covered, f"{run.name} miscounts"
        succeeded = family.succeeded
        if run.state is RunState.SUCCEEDED:
            needed = max(1, family.count - run.template.fan_out.tolerate)
            assert succeeded >= needed, f"{run.name} succeeded with {succeeded} children"

    def _was_covered(self, run):
        """Whether a child was coalesced, and a later one on its host succeeded for its time."""
        return run.reason.startswith("coalesced") and any(
            (other.job, other.part_name, other.state) == (run.job, run.part_name, "SUCCEEDED")
            and (other.covers_from_ms or 0) <= run.nominal_time_ms < (other.nominal_time_ms or 0)
            for other in self.history.state.runs.values()
        )

    def awaited(self):
        state = self.history.state
        return [
            f"{run.name} has outlived its last child"
            for run in map(state.runs.get, state.families.started)
            if not run.stage.family.unfinished
            and not (any(run.stage.family.covered) and state.families.lanes)
        ]


class TimersEnd(Check):
    """Every pause with an end ends, and every finish deadline is raised or met."""

    def healed(self):
        self._time_ms = self.history.state.time_ms

    def awaited(self):
        state = self.history.state
        records = *state.pauses.values(), *state.gates.values(), *state.deadlines.values()
        return [f"{each} has not ended" for each in records if 0 < each.until_ms <= self._time_ms]


class NoAlarm(Check):
    """Nothing here needs an operator, except that nodes are down."""

    def tick(self):
        for node in self.sim.cluster.nodes.values():
            if not node.loop.frozen:
                alarms = node.group.replica.alarms.by_kind(leads=node.group.leadership.serves)
                del alarms["replication"]
                if not self._can_commit(node):
                    del alarms["overlooked"]
                assert not any(alarms.values()), f"{node.id} raised an alarm: {alarms}"

    def _can_commit(self, node):
        log, now = self.sim.cluster.log, self.sim.world.now
        return node is self.sim.cluster.leader and now > log.stalled_until + 2 * SELF_CHECK_PAUSE


class EveryRunEnds(Check):
    def healed(self):
        self._index = self.history.state.index

    def awaited(self):
        state = self.history.state
        runs = (
            state.runs[name] for name in (*state.leases, *state.waiting, *state.families.started)
        )
        return [f"{run.name} is {run.state}" for run in runs if run.create_index <= self._index]


class EveryJobFiresAgain(Check):
    _index = None

    def healed(self):
        self._index = self.history.state.index
        self._fired = set()

    def run_changed(self, run):
        is_new = self._index is not None and run.create_index > self._index
        if is_new and run.nominal_time_ms is not None and run.state is RunState.SUCCEEDED:
            self._fired.add(run.job)

    def awaited(self):
        return [
            f"{job.name} has not run on schedule"
            for job in self.history.state.jobs.values()
            if job.template.schedules and not job.deleted and job.name not in self._fired
            if not job.template.needs or self._can_be_met(job)
        ]

    def _can_be_met(self, job):
        """An upstream job that skips times, or has none, may keep every run waiting."""
        upstream = self.history.state.job(job.template.needs[0].job)
        spec = upstream and upstream.template
        return (
            spec and spec.schedules and spec.overlap is Overlap.ALLOW and not spec.start_deadline_ms
        )


class NothingIsLeftOver(Check):
    """A leaked slot or reservation would slowly starve a cluster, long after this history."""

    _LEADER = (
        *("holders._held", "holders._holder_of", "holders._cancelled", "progress", "_leases._live"),
        *("_placement._tickets", "_placement._blocked", "_placement.ready"),
        *("_placement.capacity._reserved", "_placement.capacity._granting"),
    )
    _SESSION = ("granting", "granting_bytes", "unseen_items")
    _WORKER = ("table", "_running", "unstarted", "_unacknowledged", "_lost")

    def awaited(self):
        if self.sim.cluster.leader is None:
            return ["there is no leader"]
        dispatcher = self.sim.cluster.leader.group.dispatcher
        parts = [("the leader", dispatcher, self._LEADER)]
        for worker in self.sim.workers:
            session = worker.session and dispatcher.sessions.get(worker.instance_id)
            if not session or (session.free() <= 0 and not self._offers_elsewhere(worker)):
                return [f"{worker.id} cannot be given work"]
            parts.append((worker.id, worker.session.home, self._WORKER))
            parts.append((f"the session of {worker.id}", session, self._SESSION))
        return [
            f"{name} still has {field}"
            for name, part, fields in parts
            for field in fields
            if attrgetter(field)(part)
        ]

    @staticmethod
    def _offers_elsewhere(worker):
        """After its handlers were blocked, a worker may offer fewer slots than it has shards."""
        sharing, cap = worker.session.sharing, worker.session.start_window.cap
        if sharing is None or not cap or cap >= len(sharing.shares):
            return False
        shares = sharing.shares.values()
        return sum(each.credit for each in shares) == cap and not any(each.late for each in shares)


CHECKS = (
    ExecutedAsRecorded,
    StartsWithinAttempts,
    LeaseCoversAttempt,
    DrainsAreRecognized,
    TokensRise,
    LaterRunsWait,
    HeldRunsWait,
    ChildrenMakeTheirParent,
    NeedsAreMet,
    TimersEnd,
    NoAlarm,
    EveryRunEnds,
    EveryJobFiresAgain,
    NothingIsLeftOver,
)
