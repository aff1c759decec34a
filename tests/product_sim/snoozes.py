"""Variants of the simulations in which handlers snooze, and users list timers by due time.

The rules are those of "Snooze" in workers.md, and "Timers by due time" in filters.md.
"""

import random
from unittest import mock

from tests.product_sim import simulation
from tests.product_sim.actions import timers
from tests.product_sim.actions.runs import _values
from tests.product_sim.checks import CHECKS
from tests.product_sim.checks.check import Check
from tests.product_sim.long import cluster as long_cluster
from tests.product_sim.long import simulation as long_simulation
from tests.product_sim.model import ms
from tests.product_sim.restored import simulation as restored_simulation
from tests.product_sim.restored import story
from tests.product_sim.sharded import busy
from tocsin import Snooze


def play(seed, *, sharded=False):
    module, checks = (busy, busy.CHECKS) if sharded else (simulation, CHECKS)
    return module.play(seed, checks=(*checks, Snoozes, TimerOrder), script=_with_snoozes)


def _with_snoozes(sim):
    sim.behaviours += [snooze] * 2
    sim.actions = [*sim.actions, *timers.ACTIONS, list_timers, list_timers, list_new_timers]
    sim.random_steps()


async def snooze(sim, worker, context):
    await context.save_checkpoint_async(b"%d" % sim.number())
    delay_ms = sim.rng.choice((0, 1_000, 1_500))
    raise Snooze(delay_ms / 1_000, str(delay_ms))


async def list_timers(sim, job):
    await sim.user_of(job).list_runs(sim.rng.choice(("", job)), sort="due")


async def list_new_timers(sim, job):
    """Other actions seldom leave a job with two timers at the moment of a listing."""
    for delay in 2, 3:
        await sim.user_of(job).trigger(
            job, delay=delay, payload=b'{"timer": %d}' % sim.number(), params=_values(sim, job)
        )
    await list_timers(sim, job)


class Snoozes(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._leased = {}  # each run's record, as last seen with a lease
        self._snoozed = {}  # its record after a snooze, until the next grant

    def assigned(self, run):
        if run.shown.lease:
            self._leased[run] = run.shown
        if (before := self._snoozed.pop(run, None)) and run.shown.stage.snoozes:
            assert self.history.time_ms >= before.ready_time_ms, f"{run} woke early"
            is_reconciled = run.shown.version != before.version  # A rollback discards it.
            assert run.shown.checkpoint or is_reconciled, f"{run} lost its checkpoint"

    def hastened(self, run, before):
        self._snoozed.pop(run, None)

    def entry_applied(self):
        for run in [each for each in self._leased if each.shown.lease is None]:
            before, shown = self._leased.pop(run), run.shown
            kinds = [each.error_kind for each in shown.attempts]
            failures = [each for each in shown.attempts if each.outcome == "FAILED"]
            is_misread = any(each.error_kind == "snoozed" for each in failures)
            assert not is_misread, f"a snooze of {run} was a failure"
            assert kinds.count("snoozed") <= 4, f"{run} keeps too many snoozes"
            earlier, snoozes = before.stage.snoozes, shown.stage.snoozes
            if snoozes is None or (earlier and earlier.count == snoozes.count):
                continue
            assert shown.attempt_count == before.attempt_count - 1, f"{run} used an attempt"
            if not (shown.cancel_requested or run.root.is_superseded):
                last = shown.attempts[-1]
                wait_ms = shown.ready_time_ms - last.end_time_ms
                # An edit in the same entry can make the run wait for its turn again, or hold it.
                is_edited = shown.version != before.version or shown.stage.misfit
                states = ("RETRY_WAIT", "PENDING") if is_edited else ("RETRY_WAIT",)
                assert run.state in states, f"{run} is {run.state} after a snooze"
                assert wait_ms == max(1_000, int(last.error_message)), f"{run} waits {wait_ms} ms"
                self._snoozed[run] = shown

    def delivered(self, subscription, event):
        is_failure = event.kind == "ATTEMPT_FAILED"
        assert not (is_failure and event.error_kind == "snoozed"), "a snooze raised an event"


class TimerOrder(Check):
    def sent(self, request):
        if getattr(request, "sort", "") == "due":
            request.timers = {
                run: run.shown
                for run in self.history.waiting()
                if run.state == "PENDING" and run.shown.origin.is_deferred
                if request.user.may_use(run.name) and request.parent in ("", run.life.name)
            }

    def answered(self, request):
        if getattr(request, "sort", "") != "due" or request.error:
            return
        listed = [(ms(run.due_time), run.name) for run in request.reply]
        assert listed == sorted(set(listed)), f"{listed} are out of order"
        for run in request.reply:
            assert (run.state, run.cause) == ("PENDING", "TRIGGER"), f"{run.name} is no timer"
            assert request.user.may_use(run.name), f"{run.name} is of another team"
        for run, shown in request.timers.items():
            if run.shown is shown and not self.sim.hid_during(run, request):
                assert (shown.due_time_ms, run.name) in listed, f"{run} is not listed"


class Sleepers:
    """Lets handlers snooze for hours, with its own random stream, and judges their next calls."""

    def __init__(self, seed, share):
        self.share = share
        self.woken_count = self.restored_count = 0
        self._rng = random.Random(f"{seed} snoozes")
        self._promised = {}  # by checkpoint: the key, attempt and period of the snooze
        self._early = []  # the run, and the times of its snooze and of its early call

    def early_wakes(self, restarts=()):
        """A person can end a snooze by repairing a stuck run. The repair's plan names that run."""
        for run, snoozed_ms, woken_ms in self._early:
            times = (time_ms for name, time_ms in restarts if name.partition("@")[0] == run)
            if not any(snoozed_ms <= time_ms <= woken_ms for time_ms in times):
                yield f"Snoozes: {run} woke early, at {woken_ms}"

    def worker_type(self, base):
        before_call = self._before_call

        class Worker(base):
            def _handler(self, name):
                handler = super()._handler(name)

                async def handle(context, payload):
                    await before_call(self._sim, context)
                    await handler(context, payload)

                return handle

        return Worker

    async def _before_call(self, sim, context):
        now_ms, own = ms(sim.now()), (context.idempotency_key, context.attempt)
        if context.checkpoint:
            promised, snoozed_ms, wake_ms = self._promised[context.checkpoint]
            if own != promised:
                sim.fail(f"Snoozes: {promised} woke as {own}")
            if now_ms < wake_ms:
                self._early.append((context.run.partition("@")[0], snoozed_ms, now_ms))
            self.woken_count += 1
            await context.save_checkpoint_async(b"")
        if self._rng.random() < self.share:
            seconds, mark = self._rng.choice((1, 1_200, 9_000)), b"%d" % len(self._promised)
            self._promised[mark] = own, now_ms, now_ms + seconds * 1_000
            await context.save_checkpoint_async(mark)
            raise Snooze(seconds)


def play_long(seed):
    sleepers = Sleepers(seed, 0.1)

    def script(sim):
        sim.random_steps()
        sleepers.share = 0

    worker_type = sleepers.worker_type(long_cluster.TeamWorker)
    with mock.patch.object(long_cluster, "TeamWorker", worker_type):
        sim = long_simulation.play(seed, script=script)
    assert list(sleepers.early_wakes(sim.restarts)) == []
    return sleepers


def play_restored(seed, *, sharded=False):
    """Runs snooze until the backup. The restored cluster must show them and the timers as then."""
    sleepers = Sleepers(seed, 0.4)

    class Story(story.Story):
        saved = None

        def _begin(self):
            super()._begin()
            for days in 3, 2, 4:
                self.client.trigger(next(iter(self.jobs)), delay=f"{days}d")

        def _run_on(self):
            sleepers.share = 0
            self.saved = list(self.client.list_runs(filter="snoozed=true child=any"))
            super()._run_on()

        def _continue(self, count, jobs=None):
            runs = {run.name: run for run in self.client.list_runs(filter="child=any")}
            for run in self.saved:
                if (found := runs.get(run.name)) is None:
                    continue  # It has ended and was evicted.
                is_same = _snoozes(found) == _snoozes(run)
                self.sim.require(is_same, f"Snoozes: {run.name} was restored as {found}")
                sleepers.restored_count += 1
            expected = sorted((run.due_time, run.name) for run in runs.values() if run.deferred)
            listed = self.client.list_runs(sort="due")
            found = [(run.due_time, run.name) for run in listed if run.deferred]
            self.sim.require(found == expected, f"TimerOrder: {found}, not {expected}")
            super()._continue(count, jobs)

    worker_type = sleepers.worker_type(restored_simulation.Worker)
    with mock.patch.object(restored_simulation, "Worker", worker_type):
        sim = restored_simulation.Simulation(seed, sharded, verbose=False)
        sim.play(lambda _: Story(sim).restore_cluster())
    assert list(sleepers.early_wakes()) == []
    return sleepers


def _snoozes(run):
    return run.snooze_count, run.first_snooze_time
