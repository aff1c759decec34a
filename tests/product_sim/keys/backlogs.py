"""Episodes in which a whole backlog fails, is repaired, or arrives during an edit.

They have their own jobs and handler, and judge by the order of its calls alone. Call them when all
other work is done. The sizes lie on both sides of a job's 20 finished runs and a command's 100.
"""

from collections import defaultdict

from tests.product_sim.keys.actions import TEAM
from tests.scheduler_sim import faults
from tocsin import Permanent, Trigger

JOBS = f"{TEAM}/open", f"{TEAM}/close"
TICK = f"{TEAM}/tick"
DONE_WITHIN = 120.0


class Backlog:
    """The handler of these episodes."""

    def __init__(self):
        self.failing = set()  # numbers, or "all"
        self.done = defaultdict(list)  # by account, the numbers or times that have succeeded
        self.failed_count = 0

    async def handle(self, context, _):
        number = context.params["number"]
        if self.failing & {"all", number}:
            self.failed_count += 1
            raise Permanent("on purpose")
        done, value = self.done[context.params["account"]], context.nominal_time or number
        if done[-1:] != [value]:  # A lost lease repeats a call.
            done.append(value)


def _define(sim, job, **fields):
    edit = _start_edit(sim, job, **fields)
    sim.run_until(edit.done)
    edit.result()


def _start_edit(sim, job, **fields):
    editing = sim.client._async.apply_job(
        job,
        handler="backlog",
        queue=TEAM,
        params={"account": {"default": job}, "number": {"type": "integer", "default": 0}},
        concurrency_key="backlog-{{param.account}}",
        priority=sim.rng.randrange(10),
        lease="8s",
        description=str(sim.number()),
        **fields,
    )
    return sim.endpoint.loop.create_task(editing)


def _send(sim, count):
    """Triggers the jobs at random, and returns each account's numbers."""
    accounts = [f"a{sim.number()}" for _ in range(sim.rng.choice((1, 3, count // 2)))]
    expected, triggers = defaultdict(list), []
    for number in range(count):
        params = {"account": sim.rng.choice(accounts), "number": number}
        expected[params["account"]].append(number)
        triggers.append(Trigger(sim.rng.choice(JOBS), params=params))
    sim.client.trigger_many(triggers)
    return expected


def _require(sim, expected):
    done = sim.backlog.done
    count = sum(map(len, expected.values()))
    sim.run_until(lambda: sum(len(done[account]) for account in expected) >= count, DONE_WITHIN)
    for account, values in expected.items():
        if done[account] != values:
            sim.report("Order", f"{account} has done {done[account]}, and not {values}")
    sim.run_for(0)  # This raises what was reported.


def repair_across_jobs(sim):
    backlog, count = sim.backlog, sim.rng.choice((6, 19, 21, 210))
    for job in JOBS:
        _define(sim, job, overlap="in_order", hold_key=False)
    backlog.failing, backlog.failed_count = {"all"}, 0
    expected = _send(sim, count)
    sim.run_until(lambda: backlog.failed_count == count, DONE_WITHIN)
    sim.run_for(1)
    backlog.failing = set()
    sim.client.repair_undone(f"{TEAM}/")
    _require(sim, expected)


def hold_at_failures(sim):
    """Some runs fail, and nothing passes them until one repair, or a dismissal."""
    backlog, count = sim.backlog, sim.rng.choice((6, 19, 60))
    for job in JOBS:
        _define(sim, job, overlap="in_order", keep_runs=sim.rng.choice((None, 2)))
    failing = backlog.failing = set(sim.rng.sample(range(count), count // 2))
    expected = _send(sim, count)
    firsts = {key: min(failing.intersection(own), default=count) for key, own in expected.items()}
    before = {key: [n for n in own if n < firsts[key]] for key, own in expected.items()}
    _require(sim, before)
    sim.run_for(2)
    if sim.rng.random() < 0.3:
        sim.cluster.focus = sim.rng.choice(sim.cluster.live)
        faults.kill_leader(sim)
    sim.run_for(20)
    _require(sim, before)
    backlog.failing = set()
    if sim.rng.random() < 0.5:
        sim.client.repair_undone(f"{TEAM}/")
    else:
        for job in JOBS:
            sim.client.dismiss(job)
        expected = {key: [n for n in own if n != firsts[key]] for key, own in expected.items()}
    _require(sim, expected)


def repair_times(sim):
    backlog, count = sim.backlog, sim.rng.choice((19, 25))
    backlog.failing, backlog.failed_count = {"all"}, 0
    _define(sim, TICK, every="2s", overlap="in_order", hold_key=False, max_runs=count)
    sim.run_until(lambda: backlog.failed_count == count, DONE_WITHIN)
    sim.run_for(1)
    backlog.failing = set()
    times = sorted(row.from_time for row in sim.client.list_undone(TICK))
    assert len(times) == count, times
    sim.client.repair_undone(TICK)
    _require(sim, {TICK: times})


def trigger_during_an_edit(sim):
    for job in JOBS:
        _define(sim, job, overlap="in_order")
    for _ in range(5):
        edits, job = [], sim.rng.choice(JOBS)
        # An edit must be logged between the validation of a batch and its entry. A third could
        # use up the tries of a trigger, which is then refused.
        for _ in range(2):
            sim.later(sim.rng.uniform(0, 0.02), _add_edit, sim, job, edits)
        sim.run_for(sim.rng.uniform(0, 0.02))
        _require(sim, _send(sim, sim.rng.choice((6, 30))))
        sim.run_for(1)
        for edit in edits:
            edit.exception()  # Concurrent edits may refuse each other.


def _add_edit(sim, job, edits):
    edits.append(_start_edit(sim, job, overlap="in_order"))


EPISODES = repair_across_jobs, hold_at_failures, repair_times, trigger_during_an_edit
