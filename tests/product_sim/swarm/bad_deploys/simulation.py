"""One play: a team deploys, badly or not, and then follows the undo guide."""

import contextlib
import json
from dataclasses import replace
from datetime import datetime

from tests.product_sim import site
from tests.product_sim.swarm.bad_deploys import edits
from tests.product_sim.swarm.bad_deploys.guide import Undoing
from tests.product_sim.swarm.bad_deploys.handlers import TeamWorker
from tests.product_sim.swarm.bad_deploys.plan import JOB, OTHER_TEAM, TEAM, at, document
from tests.product_sim.undone import actions, simulation, terminal
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tocsin import Calendar
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin_node.core.command import SCHEMA

NEVER = "0 0 29 2 *"  # within a play


class Play(simulation.Simulation):
    """It takes its virtual clock, shards and terminals from the seeds of undone work."""

    package = "tests.product_sim.swarm.bad_deploys"

    def __init__(self, plan, verbose, *, is_bad):
        super().__init__(plan.seed, (), verbose)
        self.plan, self.is_bad = plan, is_bad
        self.phase = "good"
        self.calls = self.history.starts
        self.undoing = Undoing(self)
        self.bounds = {name: low for name, low in self.bounds.items() if "STEP" in name}
        self.config = site.config(plan.limits)
        if plan.upgrades:
            self.config = replace(self.config, held_schema=SCHEMA - 1)

    # For handlers and the guide

    @contextlib.contextmanager
    def running(self, run, call):
        self.calls.append(call)
        self._running.add(run)
        try:
            yield
        finally:
            self._running.discard(run)

    def is_excluded(self, label):
        """Whether the good definition skips a time."""
        good = self.plan.good
        skips = "exclude" in good and "on_excluded" not in good
        return skips and isinstance(label, datetime) and label.hour in self.plan.excluded_hours

    def until(self, hour):
        self.pass_time(max(0, int((at(hour) - self.now()).total_seconds() * 1_000)))

    def rest(self):
        self.pass_time(1_000)
        self._settle(simulation.IDLE)

    def disturb(self, step):
        disturbance = self.plan.disturbances[step]
        self.note(f"-- {step} {disturbance}")
        if disturbance == "fail over":
            actions.strike_soon(self)
        elif disturbance == "move" and not self._running:  # A move waits for attempts.
            self.rest()
            self._expect(self._has_every_node, "a node never returns")
            self.move(TEAM)

    def deploy_files(self, team, documents):
        self.note(json.dumps(documents))
        self.terminals[team].run(f"job apply -f - --namespace {team} --yes", json.dumps(documents))

    def deploy_good(self):
        self._set_calendar(edits.OTHER_OFF, self.plan.excluded_hours)
        self.deploy_files(TEAM, self.plan.files(self.plan.good))

    # Phases

    def start(self):
        plan = self.plan
        self.note(f"the {'bad' if self.is_bad else 'plain'} play of {plan.edit}; {plan.limits}")
        self.cluster = simulation.Cluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self._admin = AsyncClient(self.endpoint.pool(site.ROOT_TOKEN), timeout=60)
        self.complete(self._onboard())
        self.worker = TeamWorker(self, TEAM, site.queues_of(TEAM))
        TeamWorker(self, OTHER_TEAM, site.queues_of(OTHER_TEAM))
        self.until(0.2)

    def random_steps(self):
        plan = self.plan
        self._set_calendar(edits.OFF, plan.excluded_hours)
        self.deploy_good()
        self._trigger("good")
        self._deploy_other_team()
        self.until(1.2)
        self.disturb("deploy")
        self.phase = "bad"
        if self.is_bad:
            self._set_calendar(edits.OTHER_OFF, ())
            self.deploy_files(TEAM, plan.files(plan.bad))
        self._trigger("bad")
        self.until(plan.stop_hour)
        self.undoing.stop()
        self._trigger("stop")
        if plan.backfills:
            period = f"--from {at(-2):%FT%TZ} --to {at(-1):%FT%TZ}"
            self.terminals[TEAM].run(f"job backfill {JOB} {period} --again --yes")
        if plan.upgrades:
            self.complete(self._admin.finalize_upgrade())
        self.until(plan.back_hour)

    def recover(self):
        self.undoing.finish()

    def _has_every_node(self):
        return not any(node.dead for node in self.cluster.home.nodes.values())

    def _trigger(self, period):
        for options in self.plan.triggers[period]:
            self.note(f"trigger {options}")
            self.terminals[TEAM].client.trigger(JOB, again=True, **options)
        self.rest()

    def _deploy_other_team(self):
        """Its timer keeps an earlier default, because it never asks for the current one."""
        name = f"{OTHER_TEAM}/main"
        self.deploy_files(OTHER_TEAM, [document(name, edits.tier("all"))])
        self.terminals[OTHER_TEAM].client.trigger(name, delay="7h", request_id="timer")
        keys = edits.tier("paid") | {"cron": "0 */3 * * *"}
        self.deploy_files(OTHER_TEAM, [document(name, keys)])

    def _set_calendar(self, name, hours):
        if name in (self.plan.good.get("exclude"), self.plan.bad.get("exclude")):
            crons = [f"* {hour} * * *" for hour in hours] or [NEVER]
            self.terminals[TEAM].client.apply_calendar(Calendar(name=f"{TEAM}/{name}", crons=crons))
            self.rest()

    async def _onboard(self):
        admin = self._admin
        teams = [NamespacePolicy(team, site.queues_of(team)) for team in self.teams]
        await admin.apply_access(AccessPolicy(namespaces=teams))
        for team in self.teams:
            editor = await admin.create_token(f"{team}-editor", [f"editor:{team}"])
            self.terminals[team] = terminal.Terminal(self, team, editor.secret)
            roles = [f"worker:{queue}" for queue in site.queues_of(team)]
            self.tokens[team] = (await admin.create_token(f"{team}-worker", roles)).secret
