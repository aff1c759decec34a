"""Rule 2 at the instant of a due time: clients edit, delete and create jobs while leaders change.

Each job is due every two seconds, and requests and faults are aimed at those seconds. In the end, a
handler has succeeded for every time, except those that a person's decision has dropped:

- `overlap: skip` drops a time while the run of an earlier one has not ended.
- A deletion drops the times of a latest-only job that had not run, up to its return.
"""

import asyncio
import contextlib
from collections import Counter, defaultdict
from datetime import timedelta
from types import SimpleNamespace

from tests.scheduler_sim import faults, simulation
from tests.scheduler_sim.network import Endpoint
from tests.scheduler_sim.nodes import SchedulerSimCluster
from tests.scheduler_sim.process import Loop
from tests.scheduler_sim.workers import WorkerProcess
from tocsin import Cron
from tocsin.client import AsyncClient
from tocsin.errors import Conflict, FailedPrecondition

PERIOD = timedelta(seconds=2)
CRONS = "*/2 * * * * *", "0-58/2 * * * * *"  # An edit of the schedule keeps every time.
ROUNDS = 12
SKIPPING, MERGING, EVERY_TIME = "race/skipping", "race/merging", "race/every-time"
POLICIES = {
    SKIPPING: {"misfire": "latest", "overlap": "skip"},
    MERGING: {"misfire": "latest", "overlap": "queue_one"},
    EVERY_TIME: {"latest_only": False},
}
FAULTS = (
    *(faults.hand_over, faults.kill_leader, faults.isolate_leader, faults.freeze_leader),
    *(faults.stall_commits, faults.lose_responses),
)


def play(seed, *, verbose=False):
    """Returns the finished simulation, or raises Violation."""
    return Races(seed, (), verbose).play()


class _History:
    def __init__(self, _):
        self.starts = []

    def applied(self, changes):
        """Nothing here reads the log."""


class _Worker(WorkerProcess):
    def _handler(self, name):
        async def handle(ctx, payload):
            sim = self._sim
            sim.note(f"call {ctx.run} from {ctx.covers_from:%T} with key {ctx.idempotency_key}")
            sim.history.starts.append(ctx)
            await asyncio.sleep(sim.rng.choice(sim.durations))
            for time in _times(ctx.covers_from, ctx.covers_to):
                sim.keys[ctx.job, time].add(ctx.idempotency_key)

        return handle


class Races(simulation.Simulation):
    """One history.

    Attributes:
        keys: by job and time, the idempotency keys under which a handler has succeeded.
        dropped: by reason, how many times had no success.
    """

    package = "tests.product_sim.rules"
    history_type = _History
    expected_errors = ("alarm:", "alert:")

    def __init__(self, *args):
        super().__init__(*args)
        self.keys = defaultdict(set)
        self.dropped = Counter()
        self.durations = self.rng.choice(((0,), (0,), (0, 0.5, 3)))
        self._grace = self.rng.choice(("1s", "60s"))
        self._deletes = self.rng.random() < 0.5
        self._absences = defaultdict(list)  # by job: from a deletion's request to the return
        self._ends = defaultdict(dict)  # by job and time: when that time's run had ended

    def start(self):
        self.cluster = SchedulerSimCluster(self)
        self.endpoint = Endpoint(self, Loop(self))
        self.client = AsyncClient(self.endpoint.pool(), timeout=simulation.RECOVER_WITHIN)
        _Worker(self, ("red",), slots=8)
        for job in POLICIES:
            self._complete(self._store(job))
        self._first = self._next_time()

    def random_steps(self):
        rng = self.rng
        chosen = rng.sample(FAULTS, rng.randint(1, 3))
        clients = [self.endpoint.loop.spawn(self._keep_changing(job)) for job in POLICIES]
        for _ in range(ROUNDS):
            self.run_for(self._until_due())
            if rng.random() < 0.4:
                self.inject(rng.choice(chosen))
            self.run_for(0.3)
        self.faulty = False
        self._expect(lambda: all(each.done() for each in clients), "a request is never answered")

    def recover(self):
        last = self.now()
        self._expect(lambda: self.world.now >= self._calm_time, "a fault never ends")
        self.durations = (0,)
        self.run_for(8)
        self._complete(self.client.repair_undone(EVERY_TIME, gap=True))
        for _ in range(10):  # A lease can be lost with its leader.
            for job in POLICIES:
                self._complete(self._read_ends(job))
            if not self._unexplained(last):
                break
            self.run_for(5)
        for job, time in self._unexplained(last):
            self.fail(f"rule 2: {job} never succeeds for {time:%T}")
        for (job, time), keys in self.keys.items():
            if len(keys) > 1:
                self.fail(f"rule 3: {job} has succeeded for {time:%T} under {sorted(keys)}")
        self.dropped.update(self._reason(job, time) for job, time in self._missing(last))
        self.run_for(0)

    # Clients

    async def _keep_changing(self, job):
        while self.faulty:
            if self._deletes and self.rng.random() < 0.3:
                await self._delete_and_create(job)
            else:
                await asyncio.sleep(self._until_due())
                await self._store(job)

    async def _delete_and_create(self, job):
        await self._read_ends(job)
        uid = (await self.client.get_job(job)).uid
        await asyncio.sleep(self._until_due())
        absence = SimpleNamespace(uid=uid, start=self.now(), end=None)
        self.note(f"delete {job}")
        await self.client.delete_job(job, cancel_active_runs=True)
        await asyncio.sleep(self.rng.choice((0, self._until_due())))
        await self._store(job)
        absence.end = self.now()
        self._absences[job].append(absence)

    async def _store(self, job):
        """A deleted job keeps its name until its runs have ended, so this tries again."""
        rng = self.rng
        keys = POLICIES[job] | {"queue": "red", "misfire_grace": self._grace, "lease": "10s"}
        keys |= {"schedule": Cron(rng.choice(CRONS)), "args": {"version": rng.randrange(3)}}
        while True:
            with contextlib.suppress(Conflict, FailedPrecondition):
                self.note(f"store {job}")
                return await self.client.apply_job(job, handler="one", **keys)
            await asyncio.sleep(0.2)

    async def _read_ends(self, job):
        async for run in self.client.list_runs(job):
            if run.end_time:
                self._ends[job][run.nominal_time] = run.end_time

    # The verdict

    def _missing(self, last):
        times = _times(self._first, last)
        return [(job, time) for job in POLICIES for time in times if (job, time) not in self.keys]

    def _unexplained(self, last):
        return [(job, time) for job, time in self._missing(last) if not self._reason(job, time)]

    def _reason(self, job, time):
        if job == SKIPPING and self._had_earlier_run(job, time):
            return "overlap"
        if job != EVERY_TIME and self._was_deleted(job, time):
            return "deletion"
        return ""

    def _had_earlier_run(self, job, time):
        """A run whose end nobody has read had ended when its job returned."""
        returns = {str(each.uid): each.end for each in self._absences[job]}
        for call in self.history.starts:
            if call.job != job or call.nominal_time >= time:
                continue
            uid = call.idempotency_key.rpartition("#")[2]
            end = self._ends[job].get(call.nominal_time) or returns.get(uid)
            if end and end >= time:
                return True
        return False

    def _was_deleted(self, job, time):
        """No later time had succeeded either when the job was deleted."""
        for absence in self._absences[job]:
            later = _times(time, absence.start)
            if time <= absence.end and not any((job, each) in self.keys for each in later):
                return True
        return False

    # Time

    def _next_time(self):
        now = self.now().replace(microsecond=0)
        return now + PERIOD - timedelta(seconds=now.second % 2)

    def _until_due(self):
        """Seconds until just before or after the next due time."""
        offset = self.rng.choice((0.002, 0.02, 0.2)) * self.rng.uniform(-1, 1)
        return max(0.001, (self._next_time() - self.now()).total_seconds() + offset)

    def _complete(self, coroutine):
        task = self.endpoint.loop.spawn(coroutine)
        self._expect(task.done, "a request is never answered")

    def _expect(self, condition, message):
        if not self.run_until(condition):
            self.fail(message)
            self.run_for(0)


def _times(first, last):
    return [first + number * PERIOD for number in range((last - first) // PERIOD + 1)]
