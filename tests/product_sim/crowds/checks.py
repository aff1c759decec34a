"""What must hold in a crowd, by handler calls, the workers' frames and the true clock."""

from collections import Counter, defaultdict

from tests.product_sim.crowds.scenario import DUE, SETTLED, SILENCE_MAX
from tests.scheduler_sim import checks
from tests.scheduler_sim.process import START_MS

VOTERS = 3
SAMPLE_MIN = 8  # workers
LATE_S_MAX = 3.0  # from the due time, or from the election if the leader fails first
READY_S_MAX = 1.0  # before the due time
STAMP_LAG_S = 0.005  # by which a grant's cluster time, in whole milliseconds, trails the true clock
TRANSIT_S = 0.15  # for a frame to reach the leader, and a grant to be proposed


def due_time(context):
    return round(context.nominal_time.timestamp() - START_MS / 1_000)


class Check(checks.Check):
    def sent(self, worker, frame):
        """A worker writes to a session."""

    def received(self, worker, frame):
        """A worker reads from a session."""

    def granted(self, worker_id, run, time):
        """A leader has leased a run."""

    def interrupted(self, worker, context):
        """A handler was cancelled."""


class SameWork(Check):
    """Each twin does exactly the work of the scenario, none of it early."""

    def __init__(self, sim):
        super().__init__(sim)
        self._calls = Counter()
        self._expected = {
            (job.name, time, job.final_payload)
            for team in sim.scenario.teams
            for job in team.jobs
            for time in job.final_times
        }

    def started(self, start):
        due = due_time(start.context)
        work = start.context.job, due, start.payload
        self._calls[work] += 1
        assert work in self._expected, f"nobody asked for {work}"
        assert self.sim.world.now >= due, f"{start.run} started early"
        assert self._calls[work] == 1 or start.worker.team.may_lose_attempts, f"{work} ran twice"

    def awaited(self):
        return [f"{work} is not done" for work in sorted(self._expected - self.sim.done)]


class OnTime(Check):
    """Neither dead workers, a large team nor a failover make a healthy team wait for long."""

    def started(self, start):
        sim, scenario, team = self.sim, self.sim.scenario, start.worker.team
        if len(team.workers) > 1 or team.workers[0].fate:
            return
        since = due_time(start.context)
        if scenario.has_node_fault and sim.world.now > scenario.fault_time:
            if start.worker.is_balanced and not start.worker.had_all_standbys:
                return  # It may have to wait for its turn.
            since = max(since, scenario.fault_time + scenario.election_s)
        late_s = sim.world.now - since
        assert late_s <= LATE_S_MAX, f"{start.run} started {late_s:.1f} s late"


class NoRunForTheSilent(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._sent_times = defaultdict(list)

    def sent(self, worker, frame):
        self._sent_times[worker.id].append(self.sim.world.now)

    def granted(self, worker_id, run, time):
        earlier = (each for each in self._sent_times[worker_id] if each <= time + STAMP_LAG_S)
        silent_s = time - max(earlier)
        message = f"{worker_id} got {run} after {silent_s:.2f} s of silence"
        assert silent_s <= SILENCE_MAX + TRANSIT_S, message


class HealthyWorkersStay(Check):
    """They keep their leases, and open one session with each leader."""

    def __init__(self, sim):
        super().__init__(sim)
        self._sessions = Counter()

    def interrupted(self, worker, context):
        assert worker.plan.fate, f"{worker.id} lost {context.run}"

    def received(self, worker, frame):
        if not frame.HasField("welcome") or worker.plan.fate:
            return
        welcome = frame.welcome
        if welcome.relayed and self.sim.scenario.has_node_fault:
            return  # The failed node may have been the relay.
        session = worker.id, welcome.shard, welcome.term
        if self.sim.world.now <= SETTLED:
            self._sessions[session] = 0 if welcome.relayed else 1  # A relayed one may move once.
            return
        self._sessions[session] += 1
        assert self._sessions[session] == 1, f"{worker.id} reconnected in term {welcome.term}"


class OwnTimesOnly(Check):
    """A worker is told to get ready only shortly before a time that its own team has scheduled."""

    def received(self, worker, frame):
        answer = frame.welcome if frame.HasField("welcome") else frame.heartbeat_ack
        if not answer.pace.HasField("ready_in"):
            return
        assert not worker.is_old, f"{worker.id} did not ask for announcements"
        if worker.team.may_lose_attempts or worker.plan.fate:
            return  # Retries have times too, and a frozen worker reads its frames late.
        now = self.sim.world.now
        ready = now + answer.pace.ready_in.ToMilliseconds() / 1_000
        own = [time for job in worker.team.jobs for time in (*job.times, *job.final_times)]
        is_own = any(now - TRANSIT_S < time < ready + READY_S_MAX for time in own)
        assert is_own, f"{worker.id} should be ready at {ready:.1f} s, but its times are {own}"


class CalledAhead(Check):
    """A new leader that has time before the crowd is due uses it to call the crowd's workers."""

    def __init__(self, sim):
        super().__init__(sim)
        self._returned = set()  # Shards may spread their leaders later, so only one return counts.

    def received(self, worker, frame):
        sim, scenario, team = self.sim, self.sim.scenario, worker.team
        if not (sim.is_varied and frame.HasField("welcome") and worker.had_all_standbys):
            return
        is_needed = len(team.workers) == 1 and team.jobs[0].final_times
        is_affected = frame.welcome.shard == team.shard == scenario.fault_shard
        if not (scenario.leader_fault and is_affected) or worker.id in self._returned:
            return
        self._returned.add(worker.id)
        if is_needed and not (worker.plan.fate or frame.welcome.relayed):
            waited_s = sim.world.now - scenario.fault_time - scenario.election_s
            had_time = scenario.fault_time + scenario.election_s + LATE_S_MAX < DUE
            assert waited_s < LATE_S_MAX or not had_time, f"{worker.id} waited {waited_s:.1f} s"


class BalancedConnections(Check):
    """Behind a load balancer, workers keep as many connections as network.md states."""

    def __init__(self, sim):
        super().__init__(sim)
        self._is_checked = False

    def tick(self):
        if self._is_checked or self.sim.world.now < SETTLED:
            return
        self._is_checked = True
        balanced = [each for each in self.sim.workers if each.is_balanced]
        other_shards = self.sim.scenario.shards - 1
        for worker in balanced:
            most = VOTERS + other_shards if worker.wants_all_standbys else 2
            count = worker.endpoint.count_channels()
            assert count <= most, f"{worker.id} has {count} connections"
        # The load balancer's choices are random, and a slow dial is followed by a long rest.
        covered = [each.is_covered() for each in balanced if each.wants_all_standbys]
        if len(covered) >= SAMPLE_MIN and not self.sim.scenario.delay_s:
            assert sum(covered) >= len(covered) / 2, "most workers lack a standby"


CHECKS = (
    SameWork,
    OnTime,
    NoRunForTheSilent,
    HealthyWorkersStay,
    OwnTimesOnly,
    CalledAhead,
    BalancedConnections,
)
