"""Adds the features of schema 11 to `team_history.py`, and takes the same arguments.

It runs under release 0.8.0 and imports only that release's names. Runs list their parts, take long
enough to teach allowances, and are reconciled after edits. Deleted jobs return after a gap.
"""

import functools
import sys

import mixed_history
import repair_history
import team_history
import turn_history
from mixed_history import MINUTE_MS, QUEUES
from msgspec.structs import replace
from turn_history import JOB

from tocsin_node.core import access
from tocsin_node.core import command as c
from tocsin_node.core import model as m

FOLLOWER = "a/j1"
LABELS = (("team", "pay"),)
LISTS = ("", "ann", "ann bob", "bob cy dee")
WEIGHTS = {"reconcile": 2, "take_long": 1.5, "prune": 1, "select_by_label": 1, "lose_policy": 0.3}
# The overlap and misfire policies that a log's pipeline alternates between, and its steps' weights.
KEEPS_ALL = ((m.Overlap.QUEUE_ALL, m.Misfire.ALL), (m.Overlap.ALLOW, m.Misfire.ALL))
DROPS = (
    (m.Overlap.SKIP, m.Misfire.SKIP),
    (m.Overlap.QUEUE_ONE, m.Misfire.LATEST),
    (m.Overlap.CANCEL_RUNNING, m.Misfire.LATEST),
)
COMMON = {"tick": 3, "work": 8, "lead": 8, "edit_pipeline": 1, "cancel": 1, "retry": 1}
COMMON |= {"fail": 1, "dismiss": 1, "repair": 1, "take_long": 0.5}
PIPELINES = (
    (KEEPS_ALL, {"tick": 1.5, "trigger_part": 1, "repair": 2, "age": 0.3}),
    (KEEPS_ALL, {"tick": 1.5, "edit_pipeline": 3, "reconcile": 3, "hold": 0.5}),
    (DROPS, {"tick": 5, "take_long": 2, "dismiss": 2, "snooze": 1}),
    (DROPS + KEEPS_ALL, {"prune": 2, "begin_backfill": 2, "pause_or_resume": 1}),
)
SUBJECTS = (
    (("per_key", "cron"), {"take_long": 3, "set_timer": 5, "fail": 3, "dismiss": 1, "snooze": 1}),
    (("cron", "parts"), {"select_by_label": 2, "fail": 4, "succeed": 4, "trigger_now": 3}),
    (("per_key", "parts"), {"edit": 3, "reconcile": 3, "trigger_now": 4, "fail": 3}),
    (("per_key", "delay"), {"lose_policy": 2, "use_sign_on": 2, "set_timer": 5, "fail": 4}),
)


class Shard(team_history.Shard):
    weights = team_history.Shard.weights | WEIGHTS

    def listed(self):
        tolerate, max_parallel = self.maybe(0.3, 1, 0), self.maybe(0.3, 1, 0)
        return m.FanOut(1, (m.LISTING,), max_parallel=max_parallel, tolerate=tolerate)

    def spec(self, namespace, number):
        spec = replace(super().spec(namespace, number), labels=self.maybe(0.5, LABELS, ()))
        if spec.fan_out is None or self.rng.random() < 0.5:
            return spec
        return replace(spec, fan_out=self.listed(), start_deadline_ms=None)

    def edit_pipeline(self):
        overlap, misfire = self.rng.choice(self.policies)
        spec = m.JobSpec(
            "h",
            payload=self.rng.choice((b"1", b"22")),
            schedules=turn_history.KINDS["cron"]["schedules"],
            overlap=overlap,
            misfire=misfire,
            retry=m.RetryPolicy(self.rng.choice((1, 2)), MINUTE_MS),
            fan_out=self.maybe(0.75, self.listed(), None),
        )
        self.apply(self.definition(self.key(), JOB, spec))
        followers = (
            m.JobSpec("h", after=(m.After(JOB, self.rng.choice(list(m.Condition))),)),
            m.JobSpec(
                "h", schedules=spec.schedules, needs=(m.Need(JOB),), needs_timeout_ms=5 * MINUTE_MS
            ),
        )
        if self.state.job(FOLLOWER) is None:
            self.apply(self.definition(self.key(), FOLLOWER, self.rng.choice(followers)))

    def trigger_part(self):
        if job := self.some_job():
            only = self.maybe(0.5, ("bob",), ())
            self.apply(c.TriggerJob(self.key(), job.name, None, version=job.version, only=only))

    def reconcile(self):
        if job := self.some_job():
            names = self.some(self.state.runs_by_job.get(job.name, ()), 20)
            hold = self.maybe(0.2, True, False)
            self.apply(c.ReconcileRuns(self.key(), job.name, tuple(sorted(names)), True, hold))

    def prune(self):
        """Deletes a job, and creates it again after some of its times."""
        if job := self.some_job():
            keep = self.maybe(0.5, True, False)
            self.apply(c.DeleteJob(self.key(), job.name, 0, True, keep_archived_runs=keep))
            self.work()
            self.fire_after(3 * MINUTE_MS)
            self.apply(self.definition(self.key(), job.name, job.spec))

    def take_long(self):
        """Ends the running attempts late enough to lengthen their jobs' allowances."""
        self.work()
        self.now_ms += self.rng.choice((11, 40)) * MINUTE_MS
        self.work()

    def select_by_label(self):
        if subscription := self.subscription():
            labels = self.maybe(0.7, LABELS, ())
            notify = m.Notify(tuple(sorted(self.events)), labels=labels, include_labels=True)
            spec = replace(subscription.spec, notify=notify)
            self.apply(self.definition(self.key(), subscription.name, spec))
        if job := self.some_job():
            spec = replace(job.spec, labels=self.maybe(0.7, LABELS, ()), description="runbook")
            self.apply(self.definition(self.key(), job.name, spec))

    def lose_policy(self):
        """A team loses its policy by mistake or on purpose, and an admin tries to reinstate it."""
        name = self.rng.choice(self.namespaces)
        empty, granted = access.NamespacePolicy(name), access.NamespacePolicy(name, QUEUES)
        offboard = self.maybe(0.4, True, False)
        self.apply(c.ApplyAccess(self.key(), namespaces=(empty,), offboard=offboard))
        self.tick()
        self.apply(c.ApplyAccess(self.key(), namespaces=(granted,), reinstate=True))

    def step_time(self):
        """Only a step to the agreed time ends provisional time."""
        super().step_time()
        forward_ms = self.rng.choice((0, 5_000, 8 * MINUTE_MS))
        self.apply(c.ClockBase("majority", "", forward_ms, self.now_ms + forward_ms))
        self.now_ms += forward_ms

    def report(self, name):
        report = super().report(name)
        is_success = isinstance(report, c.Complete) and report.outcome is m.AttemptOutcome.SUCCEEDED
        if is_success and name.endswith(f"@{m.LISTING}"):
            return replace(report, result=b"", parts=self.rng.choice(LISTS))
        return report


def one_pipeline(seed, policies, weights, shard):
    """A scheduled job that mostly has listed parts, and a job that follows or needs it."""
    shard.rng.seed(f"{seed} {weights}")
    shard.only_job, shard.policies, shard.weights = JOB, policies, COMMON | weights
    shard.kinds = ("cron", "parts")
    shard.apply(c.BeginTerm(2, "n1", m.Limits(runs_per_job=3, request_ids=10), "wall"))
    subscription = m.JobSpec("h", notify=m.Notify(tuple(sorted(shard.events))))
    shard.apply(shard.definition(shard.key(), "a/notify", subscription))
    shard.edit_pipeline()
    shard.play(120)


if __name__ == "__main__":
    subjects = SUBJECTS + team_history.SUBJECTS + turn_history.SUBJECTS
    scripts = []
    for seed in map(int, sys.argv[2:]):
        for each in subjects[seed % 4 :: 4]:
            scripts.append(functools.partial(turn_history.one_job, seed, *each))
        for each in PIPELINES[seed % 2 :: 2]:
            scripts.append(functools.partial(one_pipeline, seed, *each))
    mixed_history.main(Shard, repair_history.relay_events, *scripts)
