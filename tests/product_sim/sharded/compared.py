"""Plays one story with shards and again with one group. Users must see the same in both.

Each step begins when the cluster is idle, and at the same instant in both plays. Between the users'
steps, an operator changes the shards of the first play.
"""

import asyncio
import dataclasses
import json
import random
import re

from tests.product_sim import site
from tests.product_sim.sharded import story, views
from tests.product_sim.sharded.cluster import ShardedCluster, stand_ins
from tests.product_sim.sharded.operators import Operator
from tests.product_sim.users import result_of
from tests.scheduler_sim import simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.simulation import RECOVER_WITHIN, Violation
from tests.scheduler_sim.workers import WorkerProcess
from tocsin.client import AsyncClient
from tocsin.errors import ApiError, AttemptFailed
from tocsin_node.core.command import SCHEMA
from tocsin_node.core.rules.pauses import holds
from tocsin_node.schedule import ZoneDatabase
from tocsin_node.schedule.zone import packaged_rules

STEPS = 24
STEP_WITHIN = 12  # seconds, including those until the cluster is idle
QUIET = 0.3  # seconds without a change, after which no loop has anything left to do
_REMEDY = re.compile(r"tocsin shard move ([\w -]+?) --to (\d+)")


def play(seed, *, themes=None, steps=None, secured=None, verbose=False):
    """Returns the play with shards, or raises Violation.

    Args:
        themes: names in `story.THEMES`, in place of random ones.
        steps: take the place of the random ones.
        secured: whether the cluster has `auth:`, in place of a random choice.
    """
    rng = random.Random(seed)
    themes = themes or rng.sample(list(story.THEMES), rng.choice((1, 1, 2)))
    if secured is None:
        secured = "access" in themes or rng.random() < 0.5
    steps = steps or _random_steps(rng, themes, secured)
    steps = [*steps, story.look_at_everything]
    sharded = Play(seed, steps, secured, verbose).play()
    single = Play(seed, steps, secured, verbose, follows=sharded).play()
    for (time, what, one), (_, _, other) in zip(single.seen, sharded.seen, strict=False):
        if one != other:
            raise Violation(
                f"seed {seed} at {time:.3f} s: Comparison: {what} {views.difference(one, other)}\n"
                f"replay: python -m {Play.package} --replay {seed}"
            )
    assert len(single.seen) == len(sharded.seen)
    return sharded


def by_operator(step):
    """Marks a step that the play with one group leaves out."""
    step.is_operator = True
    return step


@by_operator
async def operate(sim, rng):
    await sim.operator.do_something()


def _random_steps(rng, themes, secured):
    choices = [step for theme in themes for step in story.THEMES[theme]]
    choices = [step for step in choices if secured or step not in story.NEED_AUTH]
    steps = rng.choices(choices, k=rng.randint(2, 7))
    if "requests" in themes:
        steps[:0] = story.store_batch, story.trigger_all
    while len(steps) < STEPS:
        steps += rng.choices((operate, story.look, rng.choice(choices)), (4, 1, 6))
    return steps


class _History:
    """When a job or run last changed."""

    def __init__(self, sim):
        self.changed_time = 0.0
        self.starts = []
        self._world = sim.world

    def shard_applied(self, group, changes):
        if changes.jobs or changes.runs:
            self.changed_time = self._world.now


class Play(simulation.Simulation):
    package = "tests.product_sim.sharded"
    history_type = _History
    expected_errors = ("alarm:", "alert:")

    def __init__(self, seed, steps, secured, verbose, follows=None):
        super().__init__(seed, (), verbose)
        self.config = site.config({"pending_runs": 1_000})
        if not secured:
            self.config = dataclasses.replace(self.config, auth=None)
        self.is_secured = secured
        self.seen = []  # each with its time and its source
        self.step_times = []
        self.jobs = set()
        self.requests = []  # the writes, each with its request ID
        self.token_ids = {}
        self._steps = steps
        self._follows = follows
        self._clients = {}
        self._worker_token = ""
        self._highest = {}
        self._fence_users = set()
        self._installs = 0

    # For steps

    def see(self, what, value):
        self.seen.append((self.world.now, what, views.view(value)))

    async def write(self, user, method, *args, **kwargs):
        kwargs["request_id"] = f"r{len(self.requests)}"
        self.requests.append((user, method, args, kwargs))
        return await self.call(user, method, *args, **kwargs)

    async def call(self, user, method, *args, shown=lambda reply: reply, **kwargs):
        """Calls as the admin, or as the team of a name. Returns None after an error.

        If the call would tie two shards, the operator makes the move that the error names.
        """
        what = f"{site.team_of(user)}: {method} {' '.join(map(_brief, args))}"
        self.note(f"{what} {kwargs.get('request_id', '')}")
        function = getattr(self._clients[site.team_of(user)], method)
        for _ in range(2 * len(story.TEAMS)):
            try:
                reply = await result_of(function(*args, **kwargs))
            except ApiError as error:
                self.note(f"{method} is refused: {error.reason} {error.message}")
                if error.reason == "SHARDS_TIED" and (named := _REMEDY.search(error.message)):
                    await self.operator.make(named[1].split(), int(named[2]))
                    continue
                self.see(what, error.reason)
                return None
            self.see(what, shown and shown(_without_progress(reply)))
            return reply
        raise AssertionError(f"{what}: the moves that its errors name do not allow it")

    async def settle(self):
        start = self.world.now
        while obstacle := self._obstacle(start):
            assert self.world.now < start + STEP_WITHIN, f"the cluster is not idle: {obstacle}"
            await asyncio.sleep(0.1)

    def must_rise(self, what, token):
        if token < self._highest.get(what, 0):
            self.fail(f"Tokens: {what} fell from {self._highest[what]} to {token}")
        self._highest[what] = token

    async def before_fence(self, team, resource):
        """Without `auth:`, a fence of no team is at home, or where its users were moved."""
        if not self.is_secured and resource == story.SHARED_FENCE and team not in self._fence_users:
            self._fence_users.add(team)
            if not self._follows:
                owners = await self._clients["admin"].locate_namespaces(["s3"])
                await self.operator.make([team], owners.get("s3", 0))

    async def issue_token(self, team, roles):
        issued = await self._clients["admin"].create_token(team, roles)
        self.token_ids[team] = issued.token.id
        self._clients[team] = self._client(issued.secret)

    def install_tzdata(self):
        self._installs += 1
        self.cluster.zones = _tzdata(self._installs)
        self.cluster.restart()

    def start_host(self, host):
        _Host(self, story.HOSTS[host], host=host, slots=64, token=self._worker_token)

    def stop_host(self, host):
        running = [worker for worker in self.workers if worker.host == host]
        for worker in running:
            worker.kill(silent=False)
        return bool(running)

    has_had_faults = False

    def may_refuse_move(self, reason):
        return "fence" in reason

    # Phases

    def play(self, script=None):
        with stand_ins(self):
            return super().play(script)

    def start(self):
        self.note("with one group" if self._follows else "with shards")
        self.start_time = self.now()
        self.cluster = ShardedCluster(self, _tzdata(0))
        self.endpoint = Endpoint(self, Loop(self))
        admin = self._client(site.ROOT_TOKEN if self.is_secured else "")
        self._clients = dict.fromkeys(("admin", *story.TEAMS), admin)
        self.operator = Operator(self, admin, random.Random(f"{self.seed} operator"), story.TEAMS)
        home = self.cluster.home.leader.group.replica
        self.run_until(lambda: home.state.schema == SCHEMA)  # hosts can only join then
        self._do(self._onboard())

    def random_steps(self):
        for number, step in enumerate(self._steps):
            if self._follows:
                self.run_for(max(0, self._follows.step_times[number] - self.world.now))
            elif (left := -self.world.now % story.PERIOD) < STEP_WITHIN:
                self.run_for(left + 0.1)
            self._do(self.settle())
            self.step_times.append(self.world.now - QUIET)  # The second play settles too.
            if not (self._follows and hasattr(step, "is_operator")):
                self.note(f"step {number}: {step.__name__}")
                self._do(step(self, random.Random(f"{self.seed} {number}")))
                self._do(self.settle())

    def recover(self):
        """The story has ended with an idle cluster."""

    def _do(self, work):
        if not self.run_until(self.endpoint.loop.spawn(work).done):
            self.fail(f"{work.__name__} did not end")
        self.run_for(0)

    def _client(self, token):
        return AsyncClient(self.endpoint.pool(token), timeout=RECOVER_WITHIN)

    async def _onboard(self):
        if self.is_secured:
            admin = self._clients["admin"]
            await admin.apply_access(story.policy())
            for team in story.TEAMS:
                await self.issue_token(team, [f"editor:{team}"])
            roles = [f"worker:{queue}" for queue in story.QUEUES]
            self._worker_token = (await admin.create_token("worker", roles)).secret
        for host in story.HOSTS:
            self.start_host(host)

    def _obstacle(self, since):
        if self.world.now < max(since, self.history.changed_time) + QUIET:
            return "jobs or runs keep changing"
        for group in self.cluster.live:
            if not (group.leader and group.leader.group.leadership.serves):
                return f"shard {group.shard} has no leader"
            if len(group.leader.group.dispatcher.workers()) != len(self.workers):
                return f"shard {group.shard} does not have the workers"
            state = group.leader.group.replica.state
            if state.leases or state.wide_active:
                return f"shard {group.shard} is busy"
            for run in map(state.runs.__getitem__, state.waiting):
                is_later = run.due_time_ms > state.time_ms + 60_000
                if not (is_later or run.awaits_needs or holds.is_held(state, run)):
                    return f"{run.name} waits"
        return ""


class _Host(WorkerProcess):
    """Its handler does what the payload says."""

    def _handler(self, name):
        async def handle(context, payload):
            sim, work = self._sim, json.loads(payload)
            sim.history.starts.append(context.run)
            if resource := work.get("fence"):
                return await self._advance(resource, context)
            if work["outcome"] == "fail" or (work["outcome"], context.attempt) == ("fail once", 1):
                raise AttemptFailed("on purpose", retryable=True)
            return payload

        return handle

    async def _advance(self, resource, context):
        pool = Endpoint(self._sim, self.handler_loop, self.endpoint.token).pool()
        try:
            await AsyncClient(pool).advance_fence(
                resource, run=context.run, token=context.fencing_token
            )
        except ApiError as error:
            return error.reason.encode()
        self._sim.must_rise(f"the token for {resource}", context.fencing_token)
        return b"advanced"

    def _replace(self):
        """The story starts it again."""


def _tzdata(number):
    """Each release gives one of the story's zones other rules."""
    others = ("Asia/Tokyo", "Asia/Dubai", "Europe/London")
    steps = {zone: (number + at) // 2 for at, zone in enumerate(reversed(story.ZONES))}
    return ZoneDatabase(
        f"{2090 + number}a",
        lambda key: packaged_rules(others[steps[key] % 3] if key in steps else key),
    )


def _without_progress(reply):
    """A reply may be made before or after the work that the request starts."""
    if hasattr(reply, "refused"):
        return {"runs": [run.name for run in reply], "refused": reply.refused}
    if hasattr(reply, "attempts"):
        return reply.name
    if hasattr(reply, "unfinished_count"):
        return reply.total_count
    return reply.name if hasattr(reply, "active_run_count") else reply


def _brief(value):
    if isinstance(value, list):
        return f"[{', '.join(map(_brief, value))}]"
    return getattr(value, "name", None) or f"{value!s:.200}"
