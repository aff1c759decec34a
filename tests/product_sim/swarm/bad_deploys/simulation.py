"""One play: a team deploys, badly or not, and then follows the undo guide."""

import contextlib
import json
from dataclasses import replace
from datetime import datetime

from tests.product_sim import site
from tests.product_sim.swarm.bad_deploys import edits, releases
from tests.product_sim.swarm.bad_deploys.guide import Undoing
from tests.product_sim.swarm.bad_deploys.handlers import HANDLERS, TeamWorker
from tests.product_sim.swarm.bad_deploys.plan import (
    JOB,
    OTHER_TEAM,
    RENAMED,
    STAGE,
    TEAM,
    at,
    document,
)
from tests.product_sim.undone import actions, simulation, terminal
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tocsin import Calendar
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.client import AsyncClient
from tocsin.errors import NotFound
from tocsin_node.core.command import SCHEMA

NEVER = "0 0 29 2 *"  # within a play
REFUSED = (1, 2)  # the exit codes of a refused sync and of a refused prune


class Play(simulation.Simulation):
    """It takes its virtual clock, shards and terminals from the seeds of undone work."""

    package = "tests.product_sim.swarm.bad_deploys"

    def __init__(self, plan, verbose, *, is_bad):
        super().__init__(plan.seed, (), verbose)
        self.plan, self.is_bad = plan, is_bad
        self.phase = "good"
        self.calls = self.history.starts
        self.undoing = Undoing(self)
        self.has_removed = False  # the bad deploy was a removal, and was stored
        self._triggered = JOB  # the name that the application's code has for the job
        self._outbox = []  # the triggers that were refused, because the job was gone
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

    def deploy_good(self):
        """Returns what the deploy printed."""
        self._set_calendar(edits.OTHER_OFF, self.plan.excluded_hours)
        has_staging_job = self.has_removed and self.plan.edit.field == edits.STAGING
        self._deploy(self.plan.files(self.plan.good), *["--allow-empty"] * has_staging_job)
        self._triggered = JOB
        return self.terminals[TEAM].output

    def define_renamed_again(self):
        """Beside the good jobs, and without a schedule."""
        keys = {key: value for key, value in self.plan.bad.items() if key != "cron"}
        self._deploy([*self.plan.files(self.plan.good), document(RENAMED, keys)])

    def restart_worker(self, handlers=HANDLERS):
        self.worker.end_attempts()
        if self.plan.good.get("handler") != edits.TASK["handler"]:
            return  # Both releases have the same handlers.
        old = self.worker
        old.handler_loop.call_soon(old.worker.drain)
        self._expect(lambda: old.dead, "the worker never exits")
        self.worker = TeamWorker(self, TEAM, site.queues_of(TEAM), handlers)
        self.rest()

    def send_outbox(self):
        for options in self._outbox:
            self.terminals[TEAM].client.trigger(JOB, again=True, **options)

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
        self.until(1.21 if plan.removes else 1.2)  # No timer starts while a removal is judged.
        self.disturb("deploy")
        self.phase = "bad"
        if self.is_bad:
            self._set_calendar(edits.OTHER_OFF, ())
            self._deploy_bad()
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

    def _deploy(self, documents, *flags, codes=(0,)):
        self.note(json.dumps(documents))
        own, is_synced = self.terminals[TEAM], self.plan.is_synced
        return releases.deploy(own, TEAM, documents, *flags, is_synced=is_synced, codes=codes)

    def _deploy_bad(self):
        plan = self.plan
        documents, flag = plan.bad_files(), ()
        if plan.edit.field == edits.STAGING:
            self._assert_refused(documents, "--force")
            flag = ("--allow-empty",)
        elif plan.edit.field == edits.RENAME and self._looks_renamed():
            self._assert_refused(documents)
            flag = ("--force",)
        elif plan.is_synced and not plan.removes:
            self._deploy(documents, "--force")  # The function may not take the waiting input.
            return
        if flag and not plan.insists:
            return
        self._deploy(documents, *flag)
        self.has_removed = plan.removes
        if plan.edit.field == edits.RENAME:
            self._triggered = RENAMED
        if plan.removes:
            self.restart_worker(set(HANDLERS) - {edits.TASK["handler"]})

    def _looks_renamed(self):
        client = self.terminals[TEAM].client
        if self.plan.start == edits.CRON or client.get_job(JOB).undone_count:
            return True
        return any(run.state in ("PENDING", "RETRY_WAIT") for run in client.list_runs(JOB))

    def _assert_refused(self, documents, *flags):
        def stored():
            return {(job.name, job.etag) for job in self.terminals[TEAM].client.list_jobs(TEAM)}

        before = stored()
        self._deploy(documents, *flags, codes=REFUSED)
        if stored() != before:
            self.fail("Refusal: a refused deploy has changed a job")

    def _trigger(self, period):
        for options in self.plan.triggers[period]:
            self.note(f"trigger {options}")
            try:
                self.terminals[TEAM].client.trigger(self._triggered, again=True, **options)
            except NotFound as error:
                if error.reason == "RUN_NOT_FOUND":
                    continue  # client.md: a lost reply's run has been accepted, and evicted.
                if not self.has_removed:
                    raise
                self._outbox.append(options)
        self.rest()

    def _deploy_other_team(self):
        """Its timer follows its own edit. Only its own `reconcile` may change its retried run."""
        name, own = f"{OTHER_TEAM}/main", self.terminals[OTHER_TEAM]
        releases.deploy(own, OTHER_TEAM, [document(name, edits.tier("all"))])
        own.client.trigger(name, delay="7h", request_id="timer")
        retried = own.client.trigger(name, delay="7h", request_id="retried").name
        own.run(f"run cancel {retried}")
        keys = edits.tier("paid") | {"cron": "0 */3 * * *"}
        releases.deploy(own, OTHER_TEAM, [document(name, keys)])
        own.run(f"job pause {name}")
        own.run(f"run retry {retried}")
        own.client.reschedule_run(retried, delay="7h")
        own.run(f"job resume {name}")

    def _set_calendar(self, name, hours):
        if name in (self.plan.good.get("exclude"), self.plan.bad.get("exclude")):
            crons = [f"* {hour} * * *" for hour in hours] or [NEVER]
            self.terminals[TEAM].client.apply_calendar(Calendar(name=f"{TEAM}/{name}", crons=crons))
            self.rest()

    async def _onboard(self):
        admin = self._admin
        teams = [NamespacePolicy(team, site.queues_of(team)) for team in self.teams]
        await admin.apply_access(AccessPolicy(namespaces=[*teams, NamespacePolicy(STAGE, [STAGE])]))
        for team in self.teams:
            has_stage = team == TEAM and self.plan.edit.field == edits.STAGING
            roles = [f"editor:{team}", *[f"editor:{STAGE}"] * has_stage]
            editor = await admin.create_token(f"{team}-editor", roles)
            self.terminals[team] = terminal.Terminal(self, team, editor.secret)
            roles = [f"worker:{queue}" for queue in site.queues_of(team)]
            self.tokens[team] = (await admin.create_token(f"{team}-worker", roles)).secret
