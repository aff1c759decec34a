"""Offboards a team while everybody works, and gives its namespace to the next team.

The other team meanwhile prunes its job files. The commands are those of the command line.
"""

import contextlib
import re
import shlex
from collections import Counter
from math import inf
from types import SimpleNamespace
from unittest import mock

from click.testing import CliRunner

from tests.product_sim import checks, simulation, site
from tests.product_sim.actions import FAULTS, backfills, jobs, pauses, runs, timers
from tests.product_sim.checks.check import Check
from tests.product_sim.sharded import busy, cluster
from tests.product_sim.sharded import checks as sharded_checks
from tests.product_sim.users import User
from tocsin import Client, Worker
from tocsin._deploy import batches
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.cli import cli
from tocsin.cli._options import Settings
from tocsin.errors import ApiError, NotAllowed
from tocsin.types import Job, Notify

ACTIONS = (
    *(pauses.pause, jobs.edit, jobs.recreate, runs.retry, runs.retry_all, runs.cancel_all),
    *(runs.trigger_later, backfills.run_again, backfills.cancel_backfill, timers.set_timers),
)
SCOPE = {"deploy": "files"}  # the label of the jobs that the prune may touch
OTHERS = {"deploy-declared", "deploy-subscription"}


def play(seed, *, script=None, verbose=False):
    return _Handover(seed, _checks(checks.CHECKS), verbose).play(script)


def play_sharded(seed, *, verbose=False):
    sim = _Sharded(seed, _checks(sharded_checks.CHECKS), verbose)
    with cluster.stand_ins(sim):
        return sim.play()


def _checks(usual):
    return [*(_changed(each) for each in usual), NextTeam]


def _changed(check):
    if issubclass(check, checks.Refusals):
        return type("Refusals", (_WithoutGrant, check), {})
    return Progress if check is checks.Progress else check


class _Handover(simulation.Simulation):
    is_released = False
    handover_ms = None  # set before the next team loses its grant by mistake
    old_workers = None  # known once the next team has its tokens

    def __init__(self, seed, *args):
        super().__init__(seed, *args)
        self.team = site.team_of(self.rng.choice(self.jobs))
        self.own_jobs = [name for name in self.jobs if site.team_of(name) == self.team]
        self.actions = [*self.actions, *ACTIONS]
        self.features = sorted({*self.features, self.rng.choice(("parts", "each_host", "after"))})
        self.counts = Counter()
        follow = self.history._job_stored
        self.history._job_stored = lambda job: "/deploy-" in job.name or follow(job)

    @property
    def offboarded_ms(self):
        home = getattr(self.cluster, "home", self.cluster)
        states = (node.group.replica.state for node in home.nodes.values())
        return max(state.access.offboarded_ms(self.team) for state in states)

    def is_earlier(self, run):
        return self.is_hidden(run) and run.root.shown.create_time_ms <= (self.handover_ms or inf)

    def is_hidden(self, run):
        is_own = site.team_of(run.name) == self.team
        return is_own and run.root.shown.create_time_ms <= self.offboarded_ms

    def crashed(self, error):
        """The earlier team's workers exit once their token is revoked."""
        if not (isinstance(error, NotAllowed) and f"{self.team}-worker was revoked" in str(error)):
            super().crashed(error)

    def random_steps(self):
        self.behaviours += [simulation.workers.take_time, simulation.workers.fail]
        self.do(jobs.create_all)
        self._work()
        for job in self.own_jobs:
            self.act(_set_timer, job)
        if self.seed % 5 == 4:
            self._replace_team()
        else:
            self.hand_over("--keep-jobs" * (self.seed % 3 != 2))
            self.do(jobs.create_all)
            for job in self.own_jobs:
                self.do(simulation._resume, job)
        self._work()
        if self.seed % 4 == 2:
            self._slip()
        self._prune()
        self._work()
        self.counts["withheld"] = sum(map(self.is_earlier, self.history.waiting()))
        self.release()
        self._work()

    def release(self):
        self.is_released = True
        self._command("admin", f"access grant {self.team} --release-runs")

    def _work(self):
        rng = self.rng
        for _ in range(3):
            for action in rng.sample(self.actions, 2):
                self.act(action, rng.choice(rng.choice((self.own_jobs, self.jobs))))
            if rng.random() < 0.15:
                self.inject(rng.choice(FAULTS))
            if self.old_workers is not None:
                self.act(_look, rng.choice(self.own_jobs))
            self.run_for(rng.choice((0.1, 3)) * rng.random())

    def hand_over(self, options):
        since_ms = self.history.now_ms
        self._command("admin", f"access offboard {self.team} --yes {options}")
        assert since_ms <= self.offboarded_ms <= self.history.now_ms
        self.do(_onboard)

    def _replace_team(self):
        """Nobody runs `offboard`, and nobody stores or resumes a job."""
        self.run_until(lambda: all(each.done() for each in self._actions))
        self._grant([])
        admin = self._client("admin")
        for token in admin.get_access().tokens:
            if token.principal.startswith(self.team):
                self._command("admin", f"token revoke {token.id}")
        self.do(_onboard)
        assert self.run_until(self._delays_continue), f"seed {self.seed}: a fixed delay stopped"

    def _delays_continue(self):
        runs = (run for run in self.history.waiting() if run.is_next_time)
        return not any(map(self.is_earlier, runs))

    def _slip(self):
        """The next team's own runs must go on, and the earlier team's must stay withheld."""
        self.handover_ms = self.offboarded_ms
        self._grant([])
        self._grant(site.queues_of(self.team))

    def _grant(self, queues):
        file = f"namespaces: {{{self.team}: {{queues: {list(queues)}}}}}"
        self._command("admin", "access apply -f - --yes", file)

    def _prune(self):
        (team,) = set(site.TEAMS) - {self.team}
        client, worker = self._client(team), Worker(app="shop", queues=[team])
        worker.job(f"{team}/deploy-declared", handler="h", labels=SCOPE)(lambda: None)
        job = {"handler": "h", "queue": team, "labels": SCOPE}
        with _without_threads():
            worker.sync(client)
        client.apply_job(Job(name=f"{team}/deploy-subscription", notify=Notify(["OVERDUE"]), **job))
        file = f"handler: h\nqueue: {team}\nlabels: {SCOPE}\njob: {team}/deploy-"
        prune = f"job apply -f - --prune --namespace {team} --label deploy=files --yes"
        self._command(team, prune, f"{file}kept\n---\n{file}removed\nnotify_on: overdue\n")
        self._work()
        self._command(team, prune, f"{file}kept\n")
        left = {job.name.partition("/")[2] for job in client.list_jobs(team) if not job.paused}
        assert {name for name in left if "deploy" in name} == {"deploy-kept", *OTHERS}

    def _client(self, user):
        """A blocking client. The simulation continues while it waits."""
        client = Client.__new__(Client)
        client._async, client._portal = _Calls(self.users[user]), _Portal(self)
        return client

    def _command(self, user, line, stdin=""):
        settings = Settings(open_client=lambda _: self._client(user))
        for _ in range(10):
            self.note(f"{user}: tocsin {line}")
            with _without_threads():
                result = CliRunner().invoke(cli, shlex.split(line), obj=settings, input=stdin)
            self.run_for(0)
            if not result.exit_code or "repeat" not in result.stderr:
                break
            self.run_for(1)
        assert not result.exit_code, f"seed {self.seed}: {result.output} {result.exception!r}"


class _Sharded(busy.Simulation, _Handover):
    """The operator changes the shards around the steps of `_Handover`."""


class _Calls:
    """A user's client that tells the oracle of the changes to the jobs that it follows."""

    def __init__(self, user):
        self._user = user

    def __getattr__(self, name):
        is_told = self._user.name == "admin" and name in ("pause_job", "delete_job")
        return getattr(self._user if is_told else self._user.client, name)


class _Portal:
    def __init__(self, sim):
        self._sim = sim

    def run(self, work):
        task = self._sim.endpoint.loop.create_task(work)
        assert self._sim.run_until(task.done, 120)
        return task.result()

    def iterate(self, items):
        async def collect():
            return [each async for each in items]

        return iter(self.run(collect()))

    def close(self):
        pass


def _without_threads():
    executor = contextlib.nullcontext(SimpleNamespace(map=map))
    return mock.patch.object(batches, "ThreadPoolExecutor", return_value=executor)


async def _set_timer(sim, job):
    await runs.trigger(sim, job, delay=sim.rng.choice((1, 6)))


async def _onboard(sim, _):
    admin, team, queues = sim.users["admin"].client, sim.team, site.queues_of(sim.team)
    editor = await admin.create_token(f"{team}-editor", [f"editor:{team}"])
    worker = await admin.create_token(f"{team}-worker", [f"worker:{queue}" for queue in queues])
    await admin.apply_access(AccessPolicy(namespaces=[NamespacePolicy(team, queues)]))
    sim.next_team = sim.users[team] = User(sim, team, editor.secret)
    sim.tokens[team], sim.old_workers = worker.secret, list(sim.workers)
    for old in sim.old_workers:
        if team in old.queues:
            old.kill(silent=False)


async def _look(sim, job):
    """Reads as the next team. `NextTeam` judges the answers."""
    earlier = [run.name for run in sim.history.runs.values() if sim.is_earlier(run)]
    for method, *args in (
        *((each, job) for each in ("get_job", "list_runs", "export_runs", "get_backfill")),
        *((each, job) for each in ("audit_jobs", "list_occurrences", "job_graph", "job_grid")),
        *(("list_problems",), ("explain", job, sim.now())),
        *(("get_run", name) for name in sim.rng.sample(earlier, min(2, len(earlier)))),
    ):
        with contextlib.suppress(ApiError):
            await getattr(sim.next_team, method)(*args)
    async with contextlib.aclosing(sim.next_team.client.watch_runs(job)) as watch:
        changes = await anext(watch)
    sim.check_hidden("watch_runs", repr(changes))


class NextTeam(Check):
    """access.md, "What the next team gets"."""

    def __init__(self, sim):
        super().__init__(sim)
        sim.check_hidden = self._check_hidden

    def answered(self, request):
        if request.user is getattr(self.sim, "next_team", None):
            if request.error is None:
                self._check_hidden(request.method, repr(request.reply), request)
            else:
                self._check_hidden(request.method, str(request.error), request)

    def _check_hidden(self, method, text, request=None):
        # A newer run can have the name of one that is gone.
        newest = {run.name: run for life in self.history.lives for run in life.runs}
        is_read = method == "get_run" and request.error is None
        asked = "" if is_read or not request else repr({**vars(request), "reply": 0, "error": 0})
        for found in re.finditer(r"\w+/\w+/[\w.~@-]*\w", text):
            if (run := newest.get(found[0])) and self.sim.is_earlier(run):
                # These repeat what a scheduled time or the next team's own run already shows.
                is_derived = text[: found.start()].endswith("upstream='") or run.times
                if is_derived and self.history.runs.get(run.name) is not run:
                    continue
                excerpt = text[max(0, found.start() - 200) : found.end() + 50]
                assert run.name in asked, f"{method} shows the next team {run}: {excerpt}"
        self.sim.counts["reads"] += 1

    def called(self, run, call):
        sim = self.sim
        if sim.is_earlier(run) and call.worker not in (sim.old_workers or [call.worker]):
            assert sim.is_released, f"{run} reached the next team's worker"
            sim.counts["released"] += 1
            sim.counts["children"] += bool(run.parent)

    def evicted(self, run):
        self.sim.counts["evicted"] += self.sim.is_earlier(run)


class _WithoutGrant:
    """Between the two teams, even an admin cannot use the namespace's queues."""

    def answered(self, request):
        if f"to namespace {self.sim.team} (granted: none)" not in str(request.error):
            super().answered(request)


class Progress(checks.Progress):
    """Withheld runs wait, but delay no other run. After the release, they start too."""

    def _is_ready(self, run):
        return super()._is_ready(run) and (self.sim.is_released or not self.sim.is_earlier(run))
