"""Adds the features of schema 12 to `listing_history.py`, and takes the same arguments.

It runs under release 0.9.0 and imports only that release's names. Undone work is repaired and
dismissed, runs go in order by a parameter, and tokens are issued, revoked and issued again.
"""

import functools
import sys

import listing_history
import mixed_history
import repair_history
import team_history
import turn_history
from listing_history import DROPS, KEEPS_ALL
from mixed_history import MINUTE_MS
from msgspec.structs import replace
from timer_history import KEYS
from turn_history import JOB

from tocsin_node.core import access
from tocsin_node.core import command as c
from tocsin_node.core import model as m
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.planning import deletions
from tocsin_node.planning.returning import Returns
from tocsin_node.planning.undone_times import UndoneTimes

BY_VALUE = {"params": (m.Param("p", default="x"),), "concurrency_key": "key-{{param.p}}"}
PRINCIPALS = ("vera", "a:ci")
ROLES = ("viewer:a", "operator:a", "editor:a", "owner:a")
WEIGHTS = {"finish": 4, "dismiss_runs": 2, "cancel_stuck": 1, "withdraw": 1, "post": 2}
PIPELINES = (
    (KEEPS_ALL, {"tick": 2, "fail_one_part": 4, "finish": 3, "dismiss_runs": 3, "age": 0.3}),
    (DROPS, {"tick": 5, "dismiss": 3, "finish": 2, "cancel_stuck": 2, "fail": 2}),
    (KEEPS_ALL, {"edit_pipeline": 3, "withdraw": 3, "finish": 2, "hold": 1, "fail": 2}),
    (DROPS + KEEPS_ALL, {"prune": 3, "finish": 3, "dismiss": 2, "fail_one_part": 2}),
)
SUBJECTS = (
    (("in_order",), {"post": 8, "fail": 4, "succeed": 2, "finish": 2, "dismiss_runs": 1}),
    (("in_order", "keyed", "parts"), {"post": 6, "edit": 3, "withdraw": 2, "hold": 1, "fail": 3}),
    (("keyed", "per_key"), {"post": 6, "fail": 4, "cancel_key": 1, "cancel_stuck": 2, "finish": 2}),
    (("cron",), {"issue_token": 8, "revoke_token": 4, "log_in": 2, "apply_roles": 2}),
)
KINDS = {
    "in_order": BY_VALUE | {"overlap": m.Overlap.IN_ORDER, "max_concurrent_per_key": 1},
    "keyed": BY_VALUE | {"max_concurrent_per_key": 2},
}


def result_of(steps):
    """Runs a generator that yields only to let other work in."""
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


class Shard(listing_history.Shard):
    weights = listing_history.Shard.weights | WEIGHTS

    # -- definitions -------------------------------------------------------------------------------

    def prune(self):
        """Sometimes the follower is deleted instead, so that it inherits its gap."""
        only_job = self.only_job
        if only_job and self.rng.random() < 0.5:
            self.only_job = listing_history.FOLLOWER
        super().prune()
        self.only_job = only_job

    def listed(self):
        return replace(super().listed(), min_parts=self.rng.choice((0, 0, 1, 2)))

    def spec(self, namespace, number):
        spec = super().spec(namespace, number)
        spec = replace(spec, latest_only=self.rng.choice((None, None, True, False)))
        if spec.after or spec.fixed_delay_ms or spec.fan_out or self.rng.random() < 0.7:
            return spec
        return replace(spec, **KINDS[self.rng.choice(sorted(KINDS))])

    def edit_pipeline(self):
        super().edit_pipeline()
        if self.rng.random() < 0.4:
            latest_only = self.maybe(0.3, True, False)
            spec = replace(self.state.jobs[JOB].spec, latest_only=latest_only)
            self.apply(self.definition(self.key(), JOB, spec))

    def definition(self, key, name, spec):
        """A job that returns brings the times that it has missed, as the leader plans them."""
        if spec.concurrency_key:  # Admission refuses a key without its parameter.
            spec = replace(spec, **BY_VALUE)
        command, state = super().definition(key, name, spec), self.state
        if not isinstance(command, c.CreateJob) or deletions.with_gap(state, name) is None:
            return command
        returns = Returns(lambda namespace: [j for j in state.jobs if j.startswith(namespace)])
        result_of(returns.survey(state, [name]))
        gap = returns.gap(state, name, spec, self.now_ms, self.now_ms)
        return replace(command, gap=gap, created=returns.created(state, name))

    # -- runs --------------------------------------------------------------------------------------

    def post(self):
        """Triggers a job up to three times in one entry, for one of two values of its parameter."""
        if (job := self.some_job()) is None:
            return
        triggers = []
        for number in range(self.rng.choice((1, 1, 3))):
            params = self.rng.choice((b'{"p":"y"}', b'{"p":"z"}')) if job.template.params else b""
            key = self.rng.choice(("", *KEYS))
            trigger = c.TriggerJob(
                c.RequestKey(f"{self.key().id}-{number}", b"digest"),
                job.name,
                None,
                delay_ms=self.maybe(0.2, MINUTE_MS, 0),
                version=job.version,
                params=params,
                key=key,
                has_own_params=bool(params),
                keep_unfinished=bool(key) and self.maybe(0.4, True, False),
            )
            triggers.append(trigger)
        self.apply(*triggers)

    def runs_of(self, job, *states):
        runs = map(self.state.runs.get, self.state.runs_by_job.get(job.name, ()))
        return [run.name for run in runs if run.state in states]

    def unfinished(self, job):
        return self.runs_of(job, m.RunState.PENDING, m.RunState.LEASED, m.RunState.RETRY_WAIT)

    def listed_runs(self, job):
        with_entry = {entry.run for entry in undone.entries(self.state, job.name) if entry.run}
        return with_entry.union(self.runs_of(job, m.RunState.FAILED))

    def job_with_undone_work(self):
        names = self.some(filter(self.state.job, self.state.undone), 1)
        return self.state.job(names[0]) if names and self.rng.random() < 0.8 else self.some_job()

    def finish(self):
        """The commands of `job repair` without a range."""
        if (job := self.job_with_undone_work()) is None:
            return
        runs = self.some(self.listed_runs(job), 3)
        leased = self.some(self.runs_of(job, m.RunState.LEASED), self.rng.randrange(2))
        stuck = tuple((name, self.state.runs[name].hand_retry_count) for name in leased)
        chosen = self.maybe(0.2, {"relisted": runs}, {"runs": runs})
        self.apply(c.RepairRuns(self.key(), job.name, stuck=stuck, **chosen))
        for entry in undone.entries(self.state, job.name):
            if entry.run or entry.kind == "older":
                continue
            found = result_of(UndoneTimes(self.state, job).of(entry))
            if found.upstream:
                times = {"upstream": found.upstream, "after_times": tuple(found.times)}
                self.apply(c.RepairRuns(self.key(), job.name, **times))
            elif not entry.is_exact and len(found.all_times) > 1:
                first, second = found.all_times[:2]
                counted = (c.CountedTimes((first,), 0, second),)
                self.apply(c.RepairRuns(self.key(), job.name, counted=counted))

    def dismiss(self):
        """Dismisses a range. As with a leader, some entries get their exact remainders."""
        if (job := self.some_job()) is None:
            return
        from_ms = self.now_ms - self.rng.randrange(2, 12) * MINUTE_MS
        to_ms = from_ms + self.rng.randrange(1, 4) * MINUTE_MS
        times, entries = UndoneTimes(self.state, job), undone.entries(self.state, job.name)
        counted = [each for each in entries if not each.run and self.rng.random() < 0.6]
        left = (result_of(times.without(entry, from_ms, to_ms)) for entry in counted)
        ranged = c.DismissFailures(
            self.key(), job.name, from_ms, to_ms, "why", tuple(filter(None, left))
        )
        self.apply(self.maybe(0.8, ranged, c.DismissFailures(self.key(), job.name, None, None)))

    def dismiss_runs(self):
        if (job := self.job_with_undone_work()) is None:
            return
        stuck = self.some(self.unfinished(job), self.rng.randrange(2))
        runs = tuple(sorted({*self.some(self.listed_runs(job), 2), *stuck}))
        parts = [
            part for entry in undone.entries(self.state, job.name) for part in entry.part_names
        ]
        part = self.rng.choice(["", *parts])
        self.apply(c.DismissRuns(self.key(), job.name, runs, stuck, part))

    def fail_one_part(self):
        """Takes a job's parents through their lists. Every part but one succeeds."""
        for _ in range(4):
            self.apply(*self.parent_steps())
            self.apply(*(c.Grant(name, "w", "w") for name in self.some(self.state.waiting, 12)))
            for name, token in sorted(self.state.leases.items()):
                report = c.Complete(name, token, m.AttemptOutcome.SUCCEEDED)
                if name.endswith(f"@{m.LISTING}"):
                    report = replace(report, parts="ann bob cy")
                elif name.endswith("@bob"):
                    report = replace(report, outcome=m.AttemptOutcome.FAILED, retryable=False)
                self.apply(report)

    def cancel_stuck(self):
        if job := self.some_job():
            names = self.some(self.unfinished(job), 2)
            cancel = c.CancelRuns(self.key(), names, "why", stuck=names[:1])
            sweep = c.SweepRuns(self.key(), False, names, "why", True, stuck=names[:1])
            self.apply(self.maybe(0.7, cancel, sweep))

    def withdraw(self):
        """Updates or reconciles a job's runs, one of which its definition no longer wants."""
        if job := self.some_job():
            names = tuple(sorted(self.unfinished(job)))
            unwanted = {"unwanted": self.some(names, 1), "version": job.version}
            update = c.UpdateRuns(self.key(), job.name, names, True, **unwanted)
            reconcile = c.ReconcileRuns(self.key(), job.name, names, True, False, **unwanted)
            self.apply(self.maybe(0.5, update, reconcile))

    # -- access ------------------------------------------------------------------------------------

    def new_token(self, principal, **fields):
        return access.Token(c.digest(len(self.log)).hex() * 2, principal, **fields)

    def by_owner(self, principal):
        return self.maybe(0.5, access.team_of(principal), "")

    def issue_token(self):
        """As `token create` does, with or without a role, often for a name that had tokens."""
        name, roles = self.rng.choice(PRINCIPALS), self.some(ROLES, self.rng.randrange(2))
        token = self.new_token(name, expire_time_ms=self.maybe(0.3, self.now_ms + MINUTE_MS, 0))
        principals = (access.Principal(name, roles),)
        options = {"merge": True, "by_owner": self.by_owner(name)}
        self.apply(c.ApplyAccess(self.key(), principals, tokens=(token,), **options))

    def some_tokens(self, count):
        tokens = self.state.access.tokens
        return [tokens[token_id] for token_id in self.some(tokens, count)]

    def revoke_token(self):
        for token in self.some_tokens(2):
            self.apply(c.RevokeToken(self.key(), token.id, self.by_owner(token.principal)))

    def log_in(self):
        for token in self.some_tokens(1):
            ends = {"expire_time_ms": self.now_ms + 5 * MINUTE_MS, "parent": token.id}
            session = self.new_token(token.principal, **ends)
            self.apply(c.OpenSession(self.key(), session))
            if self.rng.random() < 0.3:
                self.apply(c.CloseSession(self.key(), session.id))

    def apply_roles(self):
        """An access file replaces roles. It may prune what it leaves out, or reinstate tokens."""
        names = self.some(PRINCIPALS, self.rng.choice((1, 2)))
        principals = tuple(access.Principal(name, self.some(ROLES, 1)) for name in sorted(names))
        kept = [each for each in self.some_tokens(4) if each.principal in names and not each.parent]
        tokens = tuple(access.Token(each.sha256, each.principal) for each in kept)
        how = self.rng.choice(({}, {"prune": True}, {"reinstate": True}))
        policies = (self.state.access.policy("a"),)
        self.apply(c.ApplyAccess(self.key(), principals, policies, tokens, **how))


if __name__ == "__main__":
    turn_history.KINDS |= KINDS
    subjects = listing_history.SUBJECTS + team_history.SUBJECTS + turn_history.SUBJECTS
    scripts = []
    for seed in map(int, sys.argv[2:]):
        for each in SUBJECTS[seed % 2 :: 2] + subjects[seed % 8 :: 8]:
            scripts.append(functools.partial(turn_history.one_job, seed, *each))
        for each in PIPELINES[seed % 2 :: 2] + listing_history.PIPELINES[seed % 4 :: 4]:
            scripts.append(functools.partial(listing_history.one_pipeline, seed, *each))
    mixed_history.main(Shard, repair_history.relay_events, *scripts)
