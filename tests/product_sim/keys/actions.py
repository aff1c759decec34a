"""What users and faults do to the keys. Each action tells the model what it was answered."""

import copy
import math
from contextlib import contextmanager

from tests.product_sim.keys.model import DISTURBANCE, SLACK, Rule
from tests.scheduler_sim import faults
from tocsin import Trigger
from tocsin.errors import FailedPrecondition, Overloaded

TEAM = "alpha"
POST, REFUND, SYNC = JOBS = "alpha/post", "alpha/refund", "alpha/sync"
ORDERED = Rule("account-", 1, True)
EDITED = ORDERED, Rule("account-", 1, False), Rule("other-", 1, True)
MINUTE_MS = 60_000
TOLD_WITHIN_MINUTES = 50


def trigger(sim):
    works = [sim.new_work(sim.rng.choice(JOBS)) for _ in range(sim.rng.choice((1, 1, 3, 12)))]
    send(sim, works, [sim.rng.choice((None,) * 6 + (3, 8)) for _ in works])


def send(sim, works, delays):
    triggers = [
        Trigger(work.job, params=_params(work), delay=delay, request_id=work.request_id)
        for work, delay in zip(works, delays, strict=True)
    ]
    runs = {run.name: run for run in sim.client.trigger_many(triggers, check=False)}
    for work in works:
        _triggered(sim, work, runs.get(work.name))


def _params(work):
    return {"account": work.account, "number": work.number}


def _triggered(sim, work, run):
    if run is None:  # It was refused or not needed, and has no place.
        del sim.model.works[work.number]
        return
    work.due = run.due_time.timestamp()
    sim.model.answered(work, slack=0)
    sim.note(f"{work.name} of {work.key} is due at {work.due % 1_000:.3f}")


def trigger_once(sim):
    key = f"sync-{sim.rng.randrange(2)}"
    before, maybe = sim.model.holders(SYNC, key)
    work = sim.new_work(SYNC)
    options = {"key": key, "keep_unfinished": True, "request_id": work.request_id}
    try:
        run = sim.client.trigger(SYNC, params=_params(work), **options)
    except Overloaded:
        run = None
    after, _ = sim.model.holders(SYNC, key)
    is_kept = run is not None and run.kept
    if is_kept and run.name not in {each.name for each in maybe}:
        sim.report("Unique", f"{run.name} was kept, but has ended")
    if not is_kept and before & after:
        sim.report("Unique", f"no run was kept for the key {key}")
    if is_kept:
        _brought_forward(sim, run)
    work.trigger_key = key
    _triggered(sim, work, None if is_kept else run)


def _brought_forward(sim, run):
    due = run.due_time.timestamp()
    if due > sim.now_ms / 1_000 + SLACK and run.state == "PENDING":
        sim.report("Unique", f"{run.name} was kept for a trigger for now, but is due later")
    for work in sim.model.works.values():
        if work.name == run.name:
            work.due = due


def wait(sim):
    sim.run_for(sim.rng.choice((0.1, 1, 1, 5)))


def _some(sim, count):
    works = [work for work in sim.model.works.values() if not work.is_withheld]
    return sim.rng.sample(works[-20:], min(count, len(works)))


@contextmanager
def _changing(sim, works):
    for work in works:
        work.unsure_until = math.inf
    yield
    for work in works:
        sim.model.answered(work)


def _read_rules(sim, works):
    for work in works:
        work.rule = sim.rules[work.job, sim.client.get_run(work.name).job_version]


def cancel(sim):
    for work in _some(sim, 2):
        with _changing(sim, [work]):
            if sim.client.cancel_runs([work.name], check=False)[0].ok:
                work.is_open = False


@contextmanager
def _reopening(sim, works):
    """Yields a set for the names of the retried runs. Their calls can end before the answer."""
    retried, closes = set(), dict(sim.closes)
    with _changing(sim, works):
        yield retried
        for work in (each for each in works if each.name in retried):
            work.is_open = sim.closes.get(work.number) == closes.get(work.number)
        _read_rules(sim, [work for work in works if work.name in retried])


def retry(sim):
    works = [work for work in _some(sim, 8) if not work.is_open]
    current = sim.rng.random() < 0.5
    with _reopening(sim, works) as retried:
        names = [work.name for work in works]
        results = (
            sim.client.retry_runs(names, current_definition=current, check=False) if names else []
        )
        retried.update(each.name for each in results if each.ok)


def repair(sim):
    job = sim.rng.choice(JOBS)
    works = [work for work in sim.model.works.values() if work.job == job and not work.is_withheld]
    with _reopening(sim, works) as retried:
        steps = sim.client.repair_undone(job).steps
        planned = [step.run for step in steps if step.action == "retry"]
        # A full quota leaves some of them failed, and on the list.
        retried.update(name for name in planned if sim.client.get_run(name).state != "FAILED")


def reschedule(sim):
    for work in _some(sim, 3):
        with _changing(sim, [work]):
            try:
                work.due = sim.client.reschedule_run(work.name, delay=4).due_time.timestamp()
            except FailedPrecondition:
                sim.note(f"{work.name} has started")


def edit(sim):
    job = sim.rng.choice(JOBS)
    works = [work for work in sim.model.works.values() if work.job == job and work.is_open]
    with _changing(sim, works):
        sim.define(job, sim.current[job] if job == SYNC else sim.rng.choice(EDITED))
        sim.run_for(0.2)
        running = [work for work in works if sim.client.get_run(work.name).state == "LEASED"]
        _read_rules(sim, works)
    for work in running:  # It follows the edit when its attempt ends, at the latest with its lease.
        work.rule = sim.current[job]
        work.unsure_until += DISTURBANCE


def hold(sim):
    job = sim.rng.choice(JOBS)
    quiet_until, sim.model.quiet_until = sim.model.quiet_until, math.inf
    sim.remember(sim.client.pause_job(job, hold=True))
    trigger(sim)
    sim.run_for(3)
    sim.remember(sim.client.resume_job(job))
    sim.model.quiet_until = quiet_until


def fail_over(sim):
    """The leader dies while triggers are on their way."""
    sim.cluster.focus = sim.rng.choice(sim.cluster.live)
    sim.later(sim.rng.uniform(0, 0.01), faults.kill_leader, sim)
    sim.model.disturb()
    trigger(sim)
    sim.run_for(6)


def kill_worker(sim):
    sim.replace_worker()


def move(sim):
    if sim.has_low_quota:  # The other shard may have no room.
        return
    if len(sim.cluster.live) == 1:
        sim.client.add_shard(port_offset=100)
    owner = sim.client.locate_namespaces([TEAM])[TEAM]
    sim.model.disturb(math.inf)
    sim.model.break_leases()
    sim.model.breaks_leases = True
    unsure = [work for work in sim.model.works.values() if not sim.model.is_sure(work)]
    done = sim.client.wait_for_move(sim.client.move_namespaces([TEAM], to=1 - owner))
    sim.require(done.state == "DONE", f"Command: {done}")
    sim.model.breaks_leases = False
    sim.model.quiet_until = 0
    for work in unsure:
        sim.model.answered(work)
    sim.model.disturb()


def restore(sim):
    """Work since the backup is lost, and the backup's open runs repeat in order."""
    backup, works = sim.cluster.backup(), copy.deepcopy(sim.model.works)
    trigger(sim)
    wait(sim)
    until = sim.now()
    sim.cluster.halt()
    sim.stop_worker()
    sim.run_for(0.01)
    sim.world.skipped_ms += MINUTE_MS
    is_paused = sim.rng.random() < 0.5
    sim.cluster.restore(backup, f"{sim.number():032x}{'-paused' * is_paused}")
    sim.model.works = works
    sim.model.forget_tokens()
    for work in works.values():
        work.trigger_key = ""  # A run from before a restore may have run, so it is not kept.
    sim.model.disturb()
    sim.cluster.start()
    sim.start_worker()
    if is_paused:
        sim.run_for(3)
        sim.command(f"cluster resume --yes --skip-until {until:%Y-%m-%dT%H:%M:%SZ}")
        for work in works.values():
            if work.is_open and not work.rule.is_ordered:
                state = sim.client.get_run(work.name).state  # Its call may end meanwhile.
                work.is_open &= state not in ("CANCELLED", "SUCCEEDED")
        sim.model.disturb()


def offboard(sim):
    """The next team keeps the jobs, and must not wait for the earlier team's runs."""
    sim.stop_worker()
    sim.command(f"access offboard {TEAM} --keep-jobs --yes")
    for work in sim.model.works.values():
        work.is_open, work.is_withheld = False, True
    sim.run_for(0.1)
    sim.onboard()
    for job in JOBS:
        sim.define(job, sim.current[job])
        sim.remember(sim.client.resume_job(job))
    sim.remember(sim.client.resume_job(sim.pager))
    sim.start_worker()


def get_stuck(sim):
    """One key's first run keeps failing while another key succeeds. Call it when all is done."""
    for job in POST, REFUND:
        sim.define(job, ORDERED)
    first = sim.new_work(POST, "stuck", fates=["fail for long"] * 100)
    behind = [sim.new_work(sim.rng.choice((POST, REFUND)), "stuck", fates=[]) for _ in range(3)]
    send(sim, [first, *behind], [None] * 4)
    if any(work.number not in sim.model.works for work in (first, *behind)):
        first.fates.clear()
        return  # An earlier team's withheld runs have filled the quota.
    sim.model.quiet_until = math.inf
    for _ in range(TOLD_WITHIN_MINUTES // 10):
        send(sim, [sim.new_work(job, "healthy", fates=[]) for job in (POST, REFUND)], [None] * 2)
        sim.pass_time(10 * MINUTE_MS)
    fixes = [event.incident.fix for event in sim.events if event.incident.kind != "withheld"]
    if fixes != [f"tocsin job repair {POST} --run {first.name}"]:
        sim.report("Told", f"the stuck {first.name} has caused the advice {fixes}")
    first.fates.clear()
    sim.client.repair_undone(POST, run=first.name)


USUAL = trigger, trigger, trigger, wait, wait, wait, wait
OTHERS = trigger_once, cancel, retry, repair, reschedule, edit, hold
RARE = fail_over, kill_worker, move, restore, offboard
