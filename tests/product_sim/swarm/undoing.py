"""deploys.md and deleting.md: a team undoes a deploy or removes a task, among other actions.

`Cancellations` judges that no timer is lost, and `Executions` that each keeps its own input.
"""

import asyncio
import contextlib
import random

from tests.product_sim import definitions, site
from tests.product_sim.actions import jobs, timers
from tests.product_sim.actions.runs import trigger
from tests.product_sim.checks.check import Check
from tests.product_sim.snoozes import snooze
from tests.scheduler_sim.workers import fail
from tocsin.errors import ApiError
from tocsin.types import PauseCause
from tocsin_node.core import schemas

NOTE = "bad deploy"
_PAUSING = ("pause_", "resume_", "remove_")


def in_some_seeds(seed):
    """The actions to add to a seed."""
    rng = random.Random(f"undo {seed}")
    return [undo_a_deploy] * rng.choice((1, 2)) if rng.random() < 0.2 else []


async def undo_a_deploy(sim, job):
    if (life := sim.history.jobs.get(job)) is None:
        return
    rng, team, good = sim.rng, site.team_of(job), life.definition
    user = sim.users[team]
    await jobs.edit(sim, job)
    with _misbehaving(sim):
        await rng.choice((trigger, trigger, timers.set_timers))(sim, job)
        await asyncio.sleep(rng.random())
        await user.pause_queue(team, NOTE, kind="NAMESPACE")
    try:
        await asyncio.sleep(rng.choice((0, 1, 2)) * rng.random())
        if rng.random() < 0.3:
            await user.pause_job(
                job, hold=False, paused_by=PauseCause.PRUNE
            )  # as a prune does to a busy job
        else:
            await sim.users["admin"].apply_job(definitions.written(sim, good))
        found = await user.reconcile_runs(team)
    finally:
        await user.resume_queue(team, kind="NAMESPACE", force=True)
    await asyncio.sleep(rng.uniform(1, 4))
    for name in sorted({job, *(each.job for each in found.jobs if each.job_held)}):
        with contextlib.suppress(ApiError):
            await user.resume_job(name)


async def remove_a_task(sim, job):
    """A deploy or a rollback removes it, and a later deploy brings it back with its work."""
    life = sim.history.jobs.get(job)
    if life is None or sim.history.schema < schemas.RETIRES_JOBS:
        return
    rng, team, good = sim.rng, site.team_of(job), life.definition
    user, is_rollback = sim.users[team], rng.random() < 0.5
    with _misbehaving(sim):
        await rng.choice((trigger, timers.set_timers))(sim, job)
        await asyncio.sleep(rng.random())
    if is_rollback:
        await user.pause_queue(team, kind="NAMESPACE")
    try:
        remaining = await user.remove_job(job, PauseCause.PRUNE, 0)
    finally:
        if is_rollback:
            await user.resume_queue(team, kind="NAMESPACE", force=True)
    await asyncio.sleep(rng.uniform(1, 4))
    if remaining is None:
        await sim.users["admin"].apply_job(definitions.written(sim, good))
    else:
        await user.resume_job(job)


def for_tasks(sim):
    """The actions to add to a seed in which only triggers start jobs.

    The twins and the seeds of undone work remove the other jobs, and know their gaps.
    """
    if sim.periods != (0,) or not {"after", "across_teams", "fixed_delay"}.isdisjoint(sim.features):
        return []
    return [remove_a_task] * random.Random(f"remove {sim.seed}").choice((0, 0, 1, 2))


@contextlib.contextmanager
def _misbehaving(sim):
    """Most handlers fail or snooze during a bad deploy, so the stop meets started runs."""
    added = [sim.rng.choice((fail, snooze))] * 30
    sim.behaviours += added
    try:
        yield
    finally:
        for behaviour in added:
            sim.behaviours.remove(behaviour)


class Undone(Check):
    """No handler gets a replaced or removed definition, until a person releases or retries it."""

    def __init__(self, sim):
        super().__init__(sim)
        self._stops = {}  # by team: the log index from which nothing may start
        self._resumed = set()  # the teams that may have resumed since their last stop
        self._removed = set()  # the names of jobs
        self._withdrawn = {}  # by job: the log index at which a rollback had retired it
        self._finishing = set()  # the jobs that an ordinary deploy has retired
        self._bad = {}  # by run: the request that reconciled it
        self._keys = {}  # by run, the idempotency key that its handler first got

    def sent(self, request):
        if request.method == "resume_queue":
            self._resumed.add(request.name)
            for each in self._reconciling():
                each.may_be_open |= each.parent == request.name
        if request.method.startswith(_PAUSING):
            self._stops.pop(request.name, None)
            self._removed.discard(request.name)
            self._withdrawn.pop(request.name, None)
            self._finishing.discard(request.name)
            rivals = self._pausing(request.name)
            for each in rivals:
                each.is_contested = len(rivals) > 1
            for each in (*self._bad.values(), *self._reconciling()):
                each.released.add(request.name)
        elif request.method == "reconcile_runs":
            lives = [
                life
                for life in self.history.jobs.values()
                if site.team_of(life.name) == request.parent and life.name not in self._finishing
            ]
            request.runs = {run for life in lives for run in life.unfinished.values()}
            request.first_good = {life: len(life.definitions) - 1 for life in lives}
            request.removed = set(self._removed)
            request.may_be_open = request.parent in self._resumed
            request.released = {life.name for life in lives if self._pausing(life.name)}

    def answered(self, request):
        if request.reply is None or getattr(request, "is_contested", False):
            return
        if request.method == "pause_queue" and request.note == NOTE:
            self._stops[request.name] = self.history.index
            self._resumed.discard(request.name)
        elif request.method == "pause_job" and request.reply.paused_by is PauseCause.PRUNE:
            if not request.reply.pause_after_failures:
                self._removed.add(request.name)
        elif request.method == "remove_job" and request.reply.retired:
            if request.reply.held:
                self._withdrawn[request.name] = self.history.index
            else:
                self._finishing.add(request.name)
        elif request.method == "reconcile_runs":
            request.done_index = self.history.index
            request.held = {each.job for each in request.reply.jobs if each.held_count}
            visible = (run for run in request.runs if not self.sim.hid_during(run, request))
            self._bad.update(dict.fromkeys(visible, request))

    def deleted(self, life):
        self._removed.discard(life.name)
        self._withdrawn.pop(life.name, None)
        self._finishing.discard(life.name)

    def ended(self, run):
        """A later retry, or a trigger that replaces the run, is a new request."""
        self._bad.pop(run, None)
        for request in self._reconciling():
            request.runs.discard(run)

    replaced = ended

    def called(self, run, call):
        life, key = run.life, call.context.idempotency_key
        assert self._keys.setdefault(run, key) == key, f"{run} has a new idempotency key"
        stop_index = self._stops.get(site.team_of(life.name), call.token)
        assert call.token <= stop_index, f"{run} started after the stop"
        retired_index = self._withdrawn.get(life.name, call.token)
        assert call.token <= retired_index, f"{run} started after a rollback retired its job"
        request = self._bad.get(run.root)
        if request is None or call.token <= request.done_index:
            return
        is_released = life.name in request.released or run.root.set_index > request.sent_index
        if is_released and life.name in (*request.held, *request.removed):
            return
        assert life.name not in request.removed, f"{run} of a removed job was executed"
        if request.may_be_open and _is_only_named(run, request.reply):
            return  # Another undo has ended the pause, without which `reconcile` holds no job.
        own = getattr(run.root.request, "payload", None)
        good = life.definitions[request.first_good[life] :]
        allowed = [(each.handler, own or each.payload, each.queue) for each in good]
        got = call.handler, call.payload, call.context.queue
        assert got in allowed, f"{run} executed a bad definition: {got}"

    def _reconciling(self):
        return [each for each in self.history.requests if each.method == "reconcile_runs"]

    def _pausing(self, name):
        asked = (each for each in self.history.requests if each.method.startswith(_PAUSING))
        return [each for each in asked if each.name == name]


def _is_only_named(run, reconciliation):
    """Whether `reconcile` said that a run keeps its definition, and that its job is not held."""
    jobs = (each for each in reconciliation.jobs if not each.job_held)
    return any(run.name in each.held or run.root.name in each.held for each in jobs)
