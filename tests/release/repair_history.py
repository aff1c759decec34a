"""Adds the features of schema 7 to `mixed_history.py`, and takes the same arguments.

It runs under release 0.4.0 and imports only that release's names.
"""

import mixed_history
import msgspec
from mixed_history import HOSTS, MINUTE_MS, NO_REQUEST, QUEUES, seen
from msgspec.structs import replace

from tocsin_node.core import command as c
from tocsin_node.core import model as m
from tocsin_node.core.copies import Row
from tocsin_node.core.incidents import IncidentStep
from tocsin_node.planning import planner
from tocsin_node.planning.backfill import repair_step
from tocsin_node.planning.repair import Span, Survey

try:
    from tocsin_node.core.rules.pipelines import repairs
except ImportError:  # before 0.6.0
    from tocsin_node.core.rules import repairs

WEIGHTS = {"repair": 6, "cancel_backfills": 1, "reschedule": 1, "trigger_some": 1}
WEIGHTS |= {"pause_silently": 1, "pause_queue": 1, "pause_subscription": 1, "report_incident": 2}


class Shard(mixed_history.Shard):
    weights = mixed_history.Shard.weights | WEIGHTS
    events = frozenset(kind for kind in m.EventKind if kind not in ("summary", "reminder"))

    def any_spec(self, namespace, number):
        spec = super().any_spec(namespace, number)
        if spec.fan_out and self.rng.random() < 0.3:
            return replace(spec, fan_out=replace(spec.fan_out, stop_on_failure=True))
        return spec

    def repair(self):
        job = self.some_job()
        if job is None or not (job.template.schedules or job.template.after):
            return
        period = Span(self.now_ms - self.rng.randrange(2, 15) * MINUTE_MS, self.now_ms)
        survey = Survey(self.state, period, self.now_ms, lambda _: True, lambda _: True)
        list(survey.make([job.name]))
        if survey.run_count:
            runs = tuple(run for each in survey.jobs.values() for run in each.runs)
            self.apply(
                c.BeginRepair(self.key(), *period, self.state.index, survey.parts(job), runs)
            )

    def cancel_backfills(self):
        if reruns := self.some(self.state.reruns, 1):
            first, *others = (part.job for part in self.state.reruns[reruns[0]].jobs)
            self.apply(c.CancelBackfills(self.key(), first, tuple(sorted(others))))

    def reschedule(self):
        for name in self.some((each for each in self.state.waiting if "/manual-" in each), 1):
            self.apply(c.RescheduleRun(self.key(), name, self.rng.choice((0, MINUTE_MS)), 0))

    def trigger_some(self):
        if (job := self.some_job()) and job.template.fan_out:
            only = HOSTS[:1] if job.template.fan_out.host_wait_ms else ("1",)
            self.apply(c.TriggerJob(self.key(), job.name, None, version=job.version, only=only))

    def pause_silently(self):
        if (job := self.some_job()) and not job.paused:
            planned, until_ms = planner.settle(job, self.now_ms), self.now_ms + 3 * MINUTE_MS
            self.apply(c.PauseJob(self.key(), *seen(job), "why", *planned, False, until_ms, True))

    def pause_queue(self):
        scope = m.ScopeKind.QUEUE, QUEUES[1]
        self.apply(c.PauseGate(self.key(), *scope, True, "why", self.now_ms + MINUTE_MS, True))
        self.tick()
        self.work()
        self.apply(c.PauseGate(self.key(), *scope, False, ""))

    def subscription(self):
        return self.state.job(f"{self.rng.choice(self.namespaces)}/notify")

    def pause_subscription(self):
        if (job := self.subscription()) and not job.paused:
            self.apply(c.PauseJob(self.key(), *seen(job), "why", *planner.settle(job, self.now_ms)))

    def report_incident(self):
        if job := self.subscription():
            namespace, step = m.namespace_of(job.name), self.rng.choice(list(IncidentStep))
            incident = m.Incident("i", "no_worker", "batch", "why", "fix", (job.name,), 1, 1, 1)
            parts = ((namespace, self.some(QUEUES, 1)),)
            self.apply(c.ReportIncident(step, job.name, job.uid, incident, parts))

    def backfill_step(self, change, order):
        state = self.state
        if change.id not in state.reruns or not state.reruns[change.id].is_repair:
            yield from super().backfill_step(change, order)
            return
        remaining = mixed_history.reruns.remaining(state, change.id)
        for part in remaining:
            if (room := repairs.room(state, part)) > 0:
                yield repair_step(state, change.id, part, min(room, 4))
        if not remaining:
            yield c.EndBackfill(NO_REQUEST, change.id, False)

    def timeouts(self):
        yield from super().timeouts()
        yield from map(c.SendWithheld, self.state.withheld)

    def departure_step(self, epoch, step):
        moving = self.state.moves.departure.namespaces
        jobs = tuple(name for name in self.state.jobs if m.namespace_of(name) in moving)
        return replace(super().departure_step(epoch, step), jobs=jobs if step == "purging" else ())


def relay_events(shard):
    """Queues events for a subscription to all namespaces, which the home shard has."""
    home, name = Shard(shard.rng, "mixed", ["admin"]), "admin/all"
    notify = m.Notify((m.EventKind.ATTEMPT_FAILED,), all_namespaces=True)
    job = home.apply(home.definition(home.key(), name, m.JobSpec("h", queue="own", notify=notify)))
    rows = (Row("subscriptions", name, msgspec.msgpack.encode(job)),)
    shard.apply(c.FoundShard(1, 10), c.CopyRows(0, 1, 1, rows, True), c.AdoptNamespace("a", 1))
    shard.apply(shard.definition(shard.key(), "a/job", m.JobSpec("h", overlap=m.Overlap.ALLOW)))
    for _ in range(2):
        run = shard.apply(c.TriggerJob(shard.key(), "a/job", None)).name
        token = shard.apply(c.Grant(run, "w", "w")).last_token
        shard.apply(c.Complete(run, token, m.AttemptOutcome.FAILED))
    shard.apply(c.ConfirmRelayed(shard.state.relay.outbox[0].position))


if __name__ == "__main__":
    mixed_history.main(Shard, relay_events)
