"""A cluster for stories that are told in blocking calls. Its wall clock jumps over idle time."""

import contextlib
import dataclasses
import math
import shlex
from datetime import datetime
from types import SimpleNamespace
from unittest import mock

from click.testing import CliRunner

from tests.product_sim import site
from tests.product_sim.restored.cluster import Cluster, Worker
from tests.product_sim.sharded.cluster import stand_ins
from tests.scheduler_sim import simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.process import Host, Loop
from tocsin.cli import cli, resume
from tocsin.cli._options import Settings
from tocsin.client import AsyncClient, Client
from tocsin_node.core.command import SCHEMA
from tocsin_node.embedded.cluster import next_work_ms

QUEUES = ("red", "blue")
QUIET = 0.03  # seconds without a change, after which time may jump


class _History:
    def __init__(self, sim):
        self.starts = []
        self.ended = {}  # the runs that have ended, by name
        self.changes = 0

    def shard_applied(self, group, changes):
        self.changes += bool(changes.jobs or changes.runs or changes.gates)
        self.ended.update((run.name, run) for run in changes.state.ended)


class Simulation(simulation.Simulation):
    history_type = _History
    expected_errors = ("alarm:", "alert:")

    def __init__(self, seed, sharded, verbose, *, is_secured=False):
        super().__init__(seed, (), verbose)
        self.package = f"{__package__}{' --shards' * sharded}"
        self.config = site.config({"pending_runs": 10_000})
        self.token = site.ROOT_TOKEN if is_secured else ""
        if not is_secured:
            self.config = dataclasses.replace(self.config, auth=None)
        self.is_sharded = sharded
        self.failing = set()  # the jobs whose handlers fail
        self.snoozing = set()  # the jobs whose input is missing, also after the backup
        self.calls = []

    @property
    def now_ms(self):
        return Host(self.world).wall_ms()

    def note(self, text):
        super().note(f"{self.now():%d %H:%M:%S} {text}" if self.verbose else text)

    def play(self, script=None):
        clock = SimpleNamespace(now=lambda _: self.now(), fromtimestamp=datetime.fromtimestamp)
        with stand_ins(self), mock.patch.object(resume, "datetime", clock):
            return super().play(script)

    def start(self):
        self.cluster = Cluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self.client = Client.__new__(Client)
        self.client._async = AsyncClient(
            self.endpoint.pool(self.token), timeout=simulation.RECOVER_WITHIN
        )
        self.client._portal = SimpleNamespace(run=self._complete, iterate=self._iterate)
        self.run_until(lambda: self.cluster.home.state.schema == SCHEMA)
        self.start_workers()

    def start_workers(self):
        Worker(self, QUEUES, slots=64, token=self.token)

    def recover(self):
        """A story ends with its own checks."""

    def command(self, line):
        """Runs a command of the CLI, which must succeed, and returns its output."""
        settings = Settings(open_client=lambda _: contextlib.nullcontext(self.client))
        done = CliRunner().invoke(cli, shlex.split(line), obj=settings, catch_exceptions=False)
        self.note(f"tocsin {line}\n{done.output}")
        self.require(done.exit_code == 0, f"Command: {line}: {done.output}")
        return done.stdout

    def require(self, condition, message):
        if not condition:
            self.fail(message)
            self.run_for(0)

    def stay_down(self, duration_ms):
        """Kills the nodes and the worker. `come_back` starts them again."""
        self.settle()
        self.note("the cluster stops")
        self.cluster.halt()
        self.workers[0].kill(silent=False)
        self.run_for(0.01)
        self.world.skipped_ms += duration_ms

    def come_back(self):
        self.note("the cluster starts")
        self.cluster.start()
        Worker(self, QUEUES, slots=64, token=self.token)
        self.settle()

    def pass_time(self, duration_ms):
        end_ms = self.now_ms + duration_ms
        while (seen_ms := self.settle()) < end_ms:
            leaders = [group.leader for group in self.cluster.live]
            work = (next_work_ms(each.server, seen_ms) or math.inf for each in leaders)
            self.world.skipped_ms += max(0, min(end_ms, *work) - self.now_ms)
            for each in leaders:
                each.group.leadership.look()

    def settle(self):
        """Runs until nothing changes. Returns the time since which that is so."""
        deadline = self.world.now + simulation.RECOVER_WITHIN
        while True:
            changes, since_ms = self.history.changes, self.now_ms
            was_ready = all(map(_is_ready, self.cluster.live))
            self.run_for(QUIET)
            if was_ready and self.history.changes == changes:
                return since_ms
            self.require(self.world.now < deadline, "Progress: the cluster never comes to rest")

    def _complete(self, coroutine):
        task = self.endpoint.loop.create_task(coroutine)
        self.require(self.run_until(task.done), "Progress: a request was never answered")
        return task.result()

    def _iterate(self, items):
        async def collect():
            return [each async for each in items]

        return iter(self._complete(collect()))


def _is_ready(group):
    leader = group.leader.group
    return leader.leadership.serves and leader.dispatcher.workers() and not group.state.leases
