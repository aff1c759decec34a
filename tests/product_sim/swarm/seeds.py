"""Swarm seeds: each draws a few actions, options, handlers and faults, with its own weights.

A fault that needs one rare thing several times in a row is likely in a seed that does little else.
"""

import random
from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

from tests.product_sim import actions, checks, definitions, simulation, site, snoozes
from tests.product_sim.actions import backfills, jobs, notifications, runs, timers, updates
from tests.product_sim.crowds import simulation as crowds
from tests.product_sim.keys import simulation as keys
from tests.product_sim.rules import seeds as rules
from tests.product_sim.sharded import busy, cluster
from tests.product_sim.swarm import actions as contention
from tests.product_sim.swarm import (
    busy_workers,
    careless,
    connections,
    days,
    fast_paths,
    finishing,
    floods,
    following,
    handlers,
    listed_parts,
    long,
    oracles,
    rollbacks,
    run_logs,
    sign_on,
    twins,
    undoing,
    waiting_changes,
    waits,
    watched,
)
from tests.product_sim.swarm.bad_deploys import twins as bad_deploys
from tests.product_sim.swarm.bare_names import BareNames
from tests.product_sim.swarm.durations import NoEarlyEnd
from tests.product_sim.swarm.explained import Explained
from tests.product_sim.swarm.low_bounds import LowBounds
from tests.product_sim.swarm.on_call import OnCall, Reported, short_scale
from tests.product_sim.swarm.oracles import BYSTANDER
from tests.product_sim.swarm.predictions import Predictions
from tests.product_sim.swarm.regrants import Regrants
from tests.product_sim.swarm.repairing import Repairing
from tests.product_sim.swarm.restarts import Restarting
from tests.product_sim.undone import simulation as undone
from tests.product_sim.undone import sizes
from tests.product_sim.users import User
from tests.scheduler_sim.pacing import crowded, paced
from tests.scheduler_sim.simulation import Violation
from tocsin import Calendar
from tocsin.schedule import Cron
from tocsin_node.leader.dispatch import paces, ready

# A seed first draws a group, so that a subject with many actions does not crowd out the others.
ACTION_GROUPS = (
    *(jobs.ACTIONS, runs.ACTIONS, runs.ACTIONS, actions.pauses.ACTIONS, actions.pauses.ACTIONS),
    *(timers.ACTIONS, updates.ACTIONS, contention.ACTIONS, contention.ACTIONS),
    (*backfills.ACTIONS, *[backfills.repair] * 3),
    (*actions.reads.ACTIONS, *actions.teams.ACTIONS, snoozes.list_timers),
)
FAULTS = (*actions.FAULTS, actions.faults.drain_worker)
TRIGGERS = (runs.trigger, contention.trigger_several, timers.set_timers)
# The options that decide which run starts next. Each seed has at least one.
DISPATCH = (
    *("overlap", "per_key", "priority", "parts", "each_host", "fixed_delay"),
    *("max_concurrent", "concurrency_key") * 2,
)
# Seeds with the two verbs add `latest_only` (finishing.py).
OPTIONS = [name for name in definitions.FEATURES_BY_NAME if name != "latest_only"]
POLICIES = ("ALLOW", "ALLOW", "PER_KEY", "QUEUE_ONE", "QUEUE_ALL", "SKIP", "CANCEL_RUNNING")
TIMING = {"needs", "misfire", "jitter", "calendar"}  # the options that need a schedule
LINKS = {"after", "needs", "across_teams"}
# Each job and slot can add a run beyond the limit on pending runs. Below this limit, those few
# would use up the quarter that is reserved for small teams.
SHARED_LIMIT = 40
# Twin seeds take these in turn.
VARIATIONS = (LowBounds, connections.WithStandbys, Regrants, run_logs.LogsInReports)


def play(seed, *, verbose=False):
    """One seed in eight has shards, one in 16 gives each job a fate, and one in 64 has 400 days.

    In one of five, the workers are paced and hold standbys. One in eight plays twins.
    One in 16 repairs namespaces and jobs, and one in 16 checks the list of undone work.
    In one of 16, the whole cluster restarts without an agreed time.
    In half of the paced seeds, one team makes a crowd. One in 32 plays twins of a larger crowd.
    One in 32 plays twins with and without a bad deploy, and one in 32 has a flood of events.
    One in 32 checks the limit and order of each key. One in 64 plays twins with bare names.
    One in 64, instead of a usual history of undone work, has sizes around the bounds of the list.
    One in 64 moves a daily job between hours and zones.
    One in 64 deploys during a pause, while runs have checkpoints.
    One in 64 is a history of the five rules. In one of 32, followers read their upstream runs.
    In one of 64, timers are moved and cancelled through an outbox.
    One in eight first plays the fast paths, so that it keeps its own history too.
    """
    if seed % 8 == 6:
        fast_paths.play(seed, verbose=verbose)
    if seed % 64 == 20:
        return waiting_changes.play(seed, verbose=verbose)
    if seed % 64 == 60:
        return rules.play(seed // 64, verbose=verbose)
    if seed % 64 == 46:
        return rollbacks.play(seed, verbose=verbose)
    if seed % 64 == 30:
        return days.play(seed, verbose=verbose)
    if seed % 256 == 36:
        return _play_careless(seed, verbose)
    if seed % 64 == 62:
        return twins.play(seed, BareNames, verbose=verbose)
    if seed % 32 == 22:
        return keys.play(seed, verbose=verbose)
    if seed % 32 == 21:
        return crowds.play(seed, verbose=verbose)
    if seed % 32 == 13:
        return bad_deploys.play(seed // 32, verbose=verbose)
    if seed % 32 == 5:
        return floods.play(seed, verbose=verbose)
    if seed % 64 == 40:
        return sizes.play(seed, verbose=verbose)
    if seed % 16 == 8:
        return undone.play(seed, verbose=verbose)
    if seed % 8 == 1:
        return twins.play(seed, VARIATIONS[seed // 8 % len(VARIATIONS)], verbose=verbose)
    if seed % 64 == 14:
        return long.play(seed, verbose=verbose)
    kind = Sharded if seed % 8 == 7 else Watched if seed % 16 == 3 else Swarm
    if seed % 16 == 10:
        kind = Repaired
    is_paced = seed % 5 == 4
    if kind is not Watched:  # Its thresholds are shorter than a stall.
        kind = connections.in_some_seeds(kind, seed, is_paced=is_paced)
        kind = busy_workers.in_some_seeds(kind, seed)
    if seed % 16 == 2:  # A full restart may cost the leases that stalled connections must keep.
        kind = busy_workers.in_some_seeds(Restarted, seed)
    kind = run_logs.in_some_seeds(kind, seed)
    # `Watched` gives each job one fate. The oracle of lists does not model a repair's lists.
    if not issubclass(kind, (Watched, Repaired)):
        kind = listed_parts.in_some_seeds(kind, seed)
    if not issubclass(kind, (Watched, Repaired, listed_parts.Listing)):
        kind = finishing.in_some_seeds(kind, seed)
    kind = following.in_some_seeds(kind, seed)
    with ExitStack() as stack:
        if is_paced:
            # The checks allow no time for a slower pace.
            stack.enter_context(paced(interval_s=1, return_s=0.1))
            stack.enter_context(mock.patch.object(paces, "INTERVAL_MS_MAX", 1_000))
            if random.Random(f"crowded {seed}").random() < 0.5:
                stack.enter_context(crowded(1))
        return play_with(kind, seed, verbose=verbose)


def _play_careless(seed, verbose):
    try:
        played = careless.play(seed, verbose=verbose)
    except AssertionError as error:
        raise Violation(str(error)) from error
    calls = [each for team in played.teams for each in team.attempted]
    return SimpleNamespace(
        history=SimpleNamespace(starts=calls), cluster=SimpleNamespace(log=SimpleNamespace(term=1))
    )


def play_with(kind, seed, *, script=None, verbose=False):
    usual = (
        *kind.usual_checks,
        snoozes.Snoozes,
        snoozes.TimerOrder,
        NoEarlyEnd,
        Explained,
        Predictions,
        Reported,
        busy_workers.UsedAttempts,
        undoing.Undone,
    )
    return kind(seed, oracles.with_oracles(usual), verbose).play(script)


def weighted(rng, items):
    """Repeats each item, so that `choice` prefers some."""
    return [item for item in items for _ in range(rng.choice((1, 2, 4)))]


class Swarm(simulation.Simulation):
    package = "tests.product_sim.swarm"
    usual_checks = checks.CHECKS

    def __init__(self, *args):
        super().__init__(*args)
        self.crosses_midnight, self.world.now = False, 0.0
        self.waiters = set()  # the runs that snooze until the export has succeeded
        self._export_index = None  # any later success of the bystander is the export
        self.on_call = OnCall(self, short_scale(self.seed), self._state_of)
        self._draw_work()
        self._draw_site()
        self._draw_access()
        self.actions += undoing.in_some_seeds(self.seed) + waits.in_some_seeds(self.seed)

    def _draw_work(self):
        rng = self.rng
        width = rng.choice((1, 1, 2, 3))  # the most jobs, and the most of each other kind
        count = rng.randint(width - 1, width)
        chosen = [rng.choice(group) for group in rng.choices(ACTION_GROUPS, k=count)]
        if backfills.repair in chosen:
            chosen = [each for each in chosen if each not in backfills.ACTIONS]
        always = contention.change_option, jobs.edit, *rng.choices(TRIGGERS, k=2)
        self.actions = weighted(rng, [*always, *chosen])
        features = rng.sample(DISPATCH, rng.randint(1, width)) + ["retries"] * (rng.random() < 0.7)
        features += rng.sample(OPTIONS, rng.randint(0, width))
        for action in chosen:
            features += rng.choice(getattr(action, "features", [()]))
        self.features = list(dict.fromkeys(features))
        self.policies = weighted(rng, [rng.choice(POLICIES[:3]), rng.choice(POLICIES[1:])])
        needs_times = TIMING & {*features} or {*backfills.ACTIONS} & {*chosen}
        if not needs_times:
            self.periods = rng.choice(((0,), (0,), (0, 1), (1, 2), self.periods))
        count = max(rng.randint(1, width), 2 * bool(LINKS & {*features}))
        names = site.JOBS if "across_teams" in features or count > 2 else site.JOBS[:2]
        self.jobs = sorted(rng.sample(names, count), key=site.JOBS.index)
        groups = handlers.SLOW, handlers.REPEATING, handlers.HANDLERS
        self.behaviours = weighted(rng, map(rng.choice, rng.sample(groups, rng.randint(2, 3))))
        self.faults = rng.sample(FAULTS, rng.choice((0, 0, 1, 2)))

    def _draw_site(self):
        rng = self.rng
        self.has_bystander = rng.random() < 0.25
        self.slots = rng.choice((1, 1, 2) if self.has_bystander else (1, 2, 4, 64, 64))
        if self.has_bystander:
            self.behaviours += [rng.choice(handlers.UNKIND)] * len(self.behaviours)
            self.actions.append(contention.trigger_several)
            self.limits["pending_runs"] = rng.choice((SHARED_LIMIT, 1_000))
            self.config = site.config(self.limits)
        self.teams = (*site.TEAMS, *[site.team_of(BYSTANDER)] * self.has_bystander)
        self.hosts = {"alpha1": (*self.teams, "alpha-big")}
        if "each_host" in self.features or rng.random() < 0.2:
            self.hosts["alpha2"] = ("alpha",)

    def _draw_access(self):
        rng = random.Random(f"access {self.seed}")
        if rng.random() < 0.05:
            self.actions.append(contention.withdraw_policy)
        slips = contention.withdraw_policy in self.actions
        self.signs_on = rng.random() < (0.4 if slips else 0.05)
        self.reinstates = self.signs_on or rng.random() < 0.2
        self._watches_slips = slips and rng.random() < 0.7
        if self._watches_slips:
            self.behaviours.append(handlers.fail)

    def _state_of(self, team):
        return self.replicas.state_of(team)

    # For actions, handlers and checks

    @property
    def withdraws_grants(self):
        return bool({contention.withdraw_queue, contention.withdraw_policy} & {*self.actions})

    def usual_overlap(self):
        return self.rng.choice(self.policies)

    def is_hidden(self, run):
        team = site.team_of(run.name)
        lost_ms = self.replicas.state_of(team).access.offboarded_ms(team)
        return run.root.shown.create_time_ms <= lost_ms

    @property
    def is_exported(self):
        if not self.has_bystander or self._export_index is None:
            return not self.faulty
        own = self.history.jobs[BYSTANDER].runs
        return any(run.shown.end_index > self._export_index for run in own)

    def behaviour_for(self, context):
        if context.job == BYSTANDER:
            return handlers.succeed
        if context.run in self.waiters and not self.is_exported:
            return handlers.wait_for_the_export
        return super().behaviour_for(context)

    # Phases

    def play(self, script=None):
        with (
            mock.patch.multiple(site, TEAMS=self.teams, HOSTS=self.hosts),
            sign_on.provider(),
            self.on_call.scale.applied(),
            mock.patch.object(ready, "AGING_MS", oracles.AGING_MS),
        ):
            return super().play(script)

    def start(self):
        super().start()
        self.do(lambda *_: self.on_call.subscribe(self.users["admin"].client))

    def random_steps(self):
        rng = self.rng
        self.actions += undoing.for_tasks(self)
        drawn = dict.fromkeys(each.__name__ for each in self.actions + self.behaviours)
        self.note(f"{self.slots} slots on {self.hosts}; {', '.join(drawn)}")
        if "calendar" in self.features:
            self.do(_create_calendars)
        if self.signs_on:
            self.do(_sign_on)
        if rng.random() < 0.15 or self._watches_slips:
            self.do(notifications.subscribe)
            self.actions.append(rng.choice(notifications.ACTIONS))
        if self.has_bystander:
            self.do(_create_bystander)
        self.do(jobs.create_all)
        pause = rng.choice((0.3, 1, 1, 2))
        for _ in range(rng.choice((20, 30))):
            self.act(rng.choice(self.actions), rng.choice(self.jobs))
            if self.faults and rng.random() < 0.1:
                self.run_for(rng.choice((0, 0.01, 0.1)) * rng.random())
                self.inject(rng.choice(self.faults))
            to_second = max(0, 1 - self.world.now % 1 - rng.random() * 0.02)
            self.run_for(rng.choice((0, to_second, *[pause * rng.random()] * 4)))
        self.run_for(rng.choice((0, 3)))  # A later request could wake a run that was overlooked.
        if self.has_bystander:
            self._export_index = self.history.index
            self.do(_export)


class Watched(watched.Watching, Swarm):
    pass


class Repaired(Repairing, Swarm):
    pass


class Restarted(Restarting, Swarm):
    pass


class Sharded(busy.Simulation, Swarm):
    package = Swarm.package
    usual_checks = busy.CHECKS

    def play(self, script=None):
        with cluster.stand_ins(self):
            return super().play(script)


async def _sign_on(sim, _):
    for team in site.TEAMS:
        token = await sign_on.replace_token(sim.users["admin"].client, team)
        sim.users[team] = User(sim, team, token)


async def _create_calendars(sim, _):
    for team in site.TEAMS:
        crons = [f"*/{definitions.EXCLUDED_EVERY} * * * * *"]
        await sim.users[team].client.create_calendar(Calendar(name=f"{team}/off", crons=crons))


async def _create_bystander(sim, _):
    job = replace(definitions.plain(sim, BYSTANDER), overlap_policy="QUEUE_ONE")
    job = replace(job, schedules=(Cron("*/3 * * * * *"),), **definitions.priority(sim, job))
    await sim.users[site.team_of(BYSTANDER)].apply_job(definitions.written(sim, job))


async def _export(sim, _):
    await sim.users[site.team_of(BYSTANDER)].trigger(BYSTANDER)
