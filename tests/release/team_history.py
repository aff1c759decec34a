"""Adds the features of schema 10 to `turn_history.py`, and takes the same arguments.

It runs under release 0.7.0 and imports only that release's names. Workers hand runs back often,
teams lose and regain their grants, incidents stay open, and cluster time is unknown and then jumps.
"""

import functools
import sys

import mixed_history
import repair_history
import turn_history
from mixed_history import MINUTE_MS
from msgspec.structs import replace
from turn_history import JOB

from tocsin_node.core import access
from tocsin_node.core import command as c
from tocsin_node.core import model as m
from tocsin_node.core.incidents import IncidentStep

WEIGHTS = {"hand_back": 3, "step_time": 0.5, "pause_namespace": 1, "open_incident": 1}
SUBJECTS = (
    (("per_key", "cron"), {"hand_back": 6, "set_timer": 3, "update_runs": 1, "fail": 2}),
    (("parts", "delay"), {"hand_back": 6, "trigger_now": 2, "snooze": 1, "drain": 1}),
    (("per_key", "delay"), {"regrant": 3, "set_timer": 5, "fail": 5, "succeed": 2, "hold": 1}),
    (("per_key", "cron"), {"regrant": 3, "use_sign_on": 2, "set_timer": 5, "fail": 5}),
    (("per_key", "delay"), {"step_time": 3, "set_timer": 2, "hold": 1}),
    (("cron",), {"open_incident": 4, "report_incident": 2, "pause_namespace": 2, "regrant": 1}),
)


class Shard(turn_history.Shard):
    weights = turn_history.Shard.weights | WEIGHTS

    def edit(self):
        super().edit()
        spec = replace(
            self.state.jobs[JOB].spec,
            start_deadline_ms=self.maybe(0.3, 2 * MINUTE_MS, None),
            pause_after_failures=self.maybe(0.2, 3, 0),
        )
        self.apply(self.definition(self.key(), JOB, spec))

    def hand_back(self):
        """Releases one run up to six times in a row. From the fourth, that uses an attempt."""
        for name in self.some(self.state.waiting, 1):
            for _ in range(self.rng.choice((1, 3, 4, 6))):
                run = self.apply(c.Grant(name, self.rng.choice(("w", "other")), "w"))
                if run is None:
                    return
                self.apply(c.Release(name, run.last_token, "busy"))
                self.now_ms += self.rng.choice((0, 0, MINUTE_MS))

    def step_time(self):
        """Begins waits while cluster time is unknown. This leader or the next then learns it."""
        self.apply(c.BeginTerm(2, "n1", self.state.limits, "none"))
        steps = self.set_timer, self.trigger, self.snooze, self.fail, self.succeed, self.work
        for step in self.rng.choices(steps, k=4):
            step()
        forward_ms = self.rng.choice((0, 5_000, 8 * MINUTE_MS))
        self.now_ms += forward_ms
        endings = (
            c.ClockBase("majority", "", forward_ms),
            c.ClockBase("trusted", "n1", forward_ms),
            c.BeginTerm(2, "n1", self.state.limits, "majority"),
        )
        self.apply(self.rng.choice(endings))

    def pause_namespace(self):
        """The team and the admin each pause the namespace, and resume it in either order."""
        scope = m.ScopeKind.NAMESPACE, self.rng.choice(self.namespaces)
        for paused in True, False:
            for by_team in self.some((True, False), 2):
                self.apply(c.PauseGate(self.key(), *scope, paused, "why", by_team=by_team))
                self.rng.choice((self.tick, self.work))()

    def open_incident(self):
        subscription, job = self.subscription(), self.some_job()
        if subscription is None or job is None:
            return
        spec = replace(subscription.spec, notify=m.Notify(tuple(sorted(self.events))))
        self.apply(self.definition(self.key(), subscription.name, spec))
        kind = self.rng.choice(("no_worker", "held_up", "withheld"))
        id_ = self.rng.choice(("i", kind))  # `report_incident` ends only the first
        incident = m.Incident(id_, kind, job.name, "why", "fix", (job.name,), 1, 1, self.now_ms)
        parts = ((m.namespace_of(job.name), (kind,)),)
        receiver = subscription.name, subscription.uid
        self.apply(c.ReportIncident(IncidentStep.BEGIN, *receiver, incident, parts))

    def use_sign_on(self):
        """Leaves the team only a binding, which names the namespace or matches it by a pattern."""
        name = self.rng.choice(("a", access.PLACEHOLDER, access.PLACEHOLDER))
        conditions = ((access.GROUP, f"team-{name}"),)
        binding = access.Binding("teams", "corp", conditions, (f"editor:{name}",))
        self.apply(c.ApplyAccess(self.key(), (access.Principal("team"),), bindings=(binding,)))

    def timeouts(self):
        yield from super().timeouts()
        if self.state.access.offboarded:
            yield from map(c.RenewChain, self.state.chains)
            yield from map(c.SetAside, self.some(self.runs(m.RunState.RETRY_WAIT), 1))


if __name__ == "__main__":
    subjects = SUBJECTS + turn_history.SUBJECTS
    scripts = [
        functools.partial(turn_history.one_job, seed, *each)
        for seed in map(int, sys.argv[2:])
        for each in subjects[seed % 2 :: 2]
    ]
    mixed_history.main(Shard, repair_history.relay_events, *scripts)
