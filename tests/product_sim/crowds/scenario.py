"""What both twins of a seed meet: the teams, their jobs and workers, and the faults.

Times are seconds on the true clock, from the start of the play.
"""

import random
from dataclasses import dataclass, field

DUE = 30  # for most jobs; by then, workers have their pace and their standbys
SETTLED = DUE - 8  # nothing goes wrong before this
SILENCE_MAX = 2.0  # after which a worker is granted no run (guarantees.md)
RETURN_S_MAX = 8  # from an unanswered heartbeat to a new session, with one dial that times out
CHANGES = ("earlier", "later", "payload", "pause", "delete")


@dataclass
class JobPlan:
    name: str
    times: tuple[int, ...]
    handler_s: float
    change: str = ""  # one of `CHANGES`
    change_time: float = 0.0

    @property
    def final_times(self):
        if self.change in ("pause", "delete"):
            return ()
        shift = {"earlier": -1, "later": 6}.get(self.change, 0)
        return tuple(time + shift for time in self.times)

    @property
    def final_payload(self):
        return b"edited" if self.change == "payload" else b"first"


@dataclass
class WorkerPlan:
    is_old: bool  # it lacks `Park` and the fields in `network.NEW_FIELDS`
    is_balanced: bool  # it reaches only a load balancer
    fate: str = ""  # "crash", "vanish" or "freeze"
    fate_time: float = 0.0
    back_time: float = 0.0  # when it continues, or is replaced


@dataclass
class Team:
    name: str  # also that of its namespace and queue
    shard: int
    jobs: list[JobPlan] = field(default_factory=list)
    workers: list[WorkerPlan] = field(default_factory=list)

    @property
    def may_lose_attempts(self):
        """Whether a worker fails so late that it can rightly be granted a run."""
        first = min((time for job in self.jobs for time in job.final_times), default=DUE)
        return any(each.fate_time > first - SILENCE_MAX - 0.2 for each in self.workers)


class Scenario:
    def __init__(self, seed):
        rng = self._rng = random.Random(f"crowd {seed}")
        self.shards = rng.choice((1, 1, 1, 2))
        self.interval_s = rng.choice((3, 4, 6))  # between an idle worker's heartbeats
        self.delay_s = rng.choice((0, 0, 0.02, 0.05))  # of each frame to or from a worker
        self.lease_s = rng.choice((10, 20, 30))
        self.leader_fault = rng.choice(("", "", "crash", "vanish", "freeze", "hand over"))
        self.fault_shard = rng.randrange(self.shards)
        self.fault_time = DUE + rng.uniform(*rng.choice(((-5, -1), (-1, 0), (0, 0.3), (0, 3))))
        self.election_s = 0.01 if self.leader_fault == "hand over" else rng.uniform(0.3, 1.5)
        self.follower_freezes = not self.leader_fault and rng.random() < 0.4  # at `fault_time`
        if not self.has_node_fault:
            self.lease_s = rng.choice((3, 6, self.lease_s))
        self._handlers_s = rng.choice(((0,), (0,), (5,), (0, 1, 3, 10), (0, self.lease_s + 1)))
        self._old_share = rng.choice((0, 0, 0.3))
        self._balanced_share = rng.choice((0, 0.3, 1))
        self._failing_share = rng.choice((0, 0.2, 0.6))
        self._changed_share = rng.choice((0, 0.3))
        self._times = rng.choice(((DUE,), (DUE,), (DUE, DUE + rng.choice((1, 3, 8)))))
        self.teams = [self._team(f"t{n}", jobs=1, workers=1) for n in range(rng.randint(8, 14))]
        if rng.random() < 0.4:
            large = self._team("large", jobs=rng.randint(10, 24), workers=rng.randint(3, 8))
            self.teams.insert(0, large)
        self.teams[-1].jobs[0].times = ()
        self.teams[-2].jobs[0].times = (DUE + 2,)
        # An entry that creates so few runs grants them too, which bypasses the leader's window.
        self.granted_ahead_max = rng.choice((0, 1, 2, 50))

    @property
    def has_node_fault(self):
        return bool(self.leader_fault) or self.follower_freezes

    def may_miss_a_lease(self, team):
        """guarantees.md: whether a worker can reach the new leader only after a whole lease.

        Without a standby, it notices a silent leader only when its next heartbeat times out.
        """
        is_silent = self.leader_fault in ("vanish", "freeze")
        is_short = self.lease_s < self.interval_s + RETURN_S_MAX
        return is_silent and is_short and any(each.is_balanced for each in team.workers)

    def _team(self, name, *, jobs, workers):
        return Team(
            name,
            shard=self._rng.randrange(self.shards),
            jobs=[self._job(f"{name}/j{number}") for number in range(jobs)],
            workers=[self._worker() for _ in range(workers)],
        )

    def _job(self, name):
        rng = self._rng
        job = JobPlan(name, self._times, rng.choice(self._handlers_s))
        if rng.random() < self._changed_share:
            job.change = rng.choice(CHANGES)
            # The request ends before any time or fault, so that its effect is certain.
            latest = DUE - 1 if job.change == "earlier" else DUE
            if self.has_node_fault:
                latest = min(latest, self.fault_time)
            job.change_time = latest - rng.uniform(0.5, 2.5)
        return job

    def _worker(self):
        rng = self._rng
        worker = WorkerPlan(
            is_old=rng.random() < self._old_share,
            is_balanced=rng.random() < self._balanced_share,
        )
        if rng.random() < self._failing_share:
            worker.fate = rng.choice(("crash", "vanish", "vanish", "freeze"))
            worker.fate_time = DUE + rng.uniform(*rng.choice(((-6, -2), (-3, -2), (-1, 0.3))))
            worker.back_time = DUE + rng.uniform(1, 8)
        return worker
