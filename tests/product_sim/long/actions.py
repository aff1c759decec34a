"""What happens in a year. Each action gets the simulation and the name of a job."""

from dataclasses import replace

from tests.product_sim import site
from tests.product_sim.long.cluster import start_workers
from tests.product_sim.long.company import TRIGGERED
from tests.product_sim.long.schedules import DAY_MS, HOUR_MS, MINUTE_MS, instant
from tocsin_node.shards.backup import namespace

# Trouble


def break_handler(sim, job):
    sim.failure_rates[job] = sim.rng.choice((0.3, 1))
    sim.plan(sim.some_periods(job), sim.failure_rates.pop, job, None)


def slow_handler(sim, job):
    sim.durations_ms[job] = sim.rng.choice((10 * MINUTE_MS, 2 * HOUR_MS))
    sim.plan(sim.some_periods(job), sim.durations_ms.pop, job, None)


def pause(sim, job):
    sim.call(job, "pause_job", job, hold=sim.rng.random() < 0.5)
    sim.plan(sim.some_periods(job), resume, sim, job)


def resume(sim, job):
    sim.call(job, "resume_job", job, skip=sim.rng.random() < 0.6)


def pause_queue(sim, job):
    until = instant(sim.history.now_ms + sim.some_periods(job))
    sim.call(None, "pause_queue", site.team_of(job), until=until)


def lose_worker(sim, job):
    for worker in list(sim.workers):
        if site.team_of(job) in worker.queues:
            worker.kill(silent=False)
    sim.plan(sim.some_periods(job), start_workers, sim)


def fail_over(sim, job):
    sim.cluster.change_leader(election=0.05)
    sim.wait_for_leader()


def outage(sim, job):
    sim.cluster.stop()
    sim.world.skipped_ms += sim.some_periods(job)
    sim.cluster.start()
    sim.wait_for_leader()


def back_up(sim, job):
    """Takes a backup, which is restored later."""
    if sim.backup is None:
        sim.backup = sim.history.backup()
        sim.plan(sim.some_periods(job), restore, sim, job)


def restore(sim, job):
    until_ms = sim.history.now_ms - sim.rng.choice((0, sim.some_periods(job) // 3))
    sim.cluster.stop()
    for worker in list(sim.workers):
        worker.kill(silent=False)
    sim.history.catch_up()
    sim.history.restore(sim.backup)
    is_safe = sim.seed % 3 == 0
    suffix = "-safe-paused" if is_safe else "-paused"
    sim.backup, sim.cluster.incarnation = None, f"{sim.number():032x}{suffix}"
    sim.cluster.start()
    sim.wait_for_leader()
    if is_safe:
        pass_safe_mode(sim, job)
    sim.call(None, "reactivate_tokens", sim.call(None, "get_access").tokens)
    if sim.rng.random() < 0.6:
        sim.plan(sim.rng.choice((0, 20 * MINUTE_MS)), skip_until, sim, until_ms)
    sim.plan(sim.some_periods(job), resume_everything, sim)


def pass_safe_mode(sim, job):
    """No leader decides a time or changes a run in safe mode, and neither does a pause."""

    def work():
        state = sim.cluster.leader.group.replica.state
        # Any entry can evict finished runs.
        unfinished = [run for _, run in sorted(state.runs.items()) if run.stage.end_time_ms is None]
        return unfinished, {name: each.mark_time_ms for name, each in state.jobs.items()}

    restored = work()
    fail_over(sim, job)
    sim.call(None, "pause_job", job, hold=False)
    sim.run_for(3)
    if work() != restored:
        sim.fail("the leader worked in safe mode")
    sim.call(None, "delete_queue", "tocsin-safe-mode")
    sim.run_for(0.2)


def skip_until(sim, until_ms):
    for team in site.TEAMS:
        sim.call(None, "skip_handled", team, instant(until_ms))
    resume_everything(sim)


def resume_everything(sim):
    start_workers(sim)
    for team in site.TEAMS:
        sim.call(None, "resume_queue", team)
    for job in sim.jobs:
        if job not in sim.history.jobs:
            deploy(sim, job)
        elif sim.history.jobs[job].paused:
            resume(sim, job)


# Changes


def deploy(sim, job):
    version = str(sim.number())
    change = sim.rng.choice(({"description": version}, {"payload": version.encode()}))
    sim.call(None, "apply_job", replace(sim.jobs[job], **change))


def deploy_often(sim, job):
    for _ in range(5):
        deploy(sim, job)


def delete(sim, job):
    sim.call(job, "delete_job", job, cancel_active_runs=True, keep_archived_runs=False)
    sim.plan(sim.rng.choice((3 * HOUR_MS, DAY_MS)), deploy, sim, job)


def prune(sim, job):
    """Deletes all jobs of a team, which later come back from a backup."""
    saved = namespace.of_state(sim.history.state, site.team_of(job), "")
    for each in saved.jobs:
        sim.call(
            job, "delete_job", each.job.name, cancel_active_runs=True, keep_archived_runs=False
        )
    sim.plan(sim.rng.choice((3 * HOUR_MS, DAY_MS)), restore_jobs, sim, saved)


def restore_jobs(sim, saved):
    for each in saved.jobs:
        sim.call(None, "restore_job", each.job, anchor_time=each.anchor_time)
        sim.plan(HOUR_MS, resume, sim, each.job.name)


def trigger(sim, job):
    job = sim.rng.choice((job, TRIGGERED))
    sim.failure_rates[TRIGGERED] = 0.7
    for _ in range(sim.rng.choice((1, 5))):
        sim.call(job, "trigger", job)


# Remedies


def repair(sim, job):
    first, last = some_times(sim, job)
    if sim.rng.random() < 0.7:
        sim.failure_rates.clear()
    parent = job if first.hour % 2 else f"{job.partition('/')[0]}/"
    sim.call(job, "repair_undone", parent, from_time=first, to_time=last, validate_only=True)
    _repair(sim, job, parent, first, last)


def repair_one_by_one(sim, job):
    life = sim.history.jobs.get(job)
    times = [time for time in life.times.values() if time.state != "succeeded"] if life else []
    for time in times[-4:]:
        _repair(sim, job, job, instant(time.ms), instant(time.ms))


def _repair(sim, job, parent, first, last):
    sent_ms = sim.history.now_ms
    plan = sim.call(job, "repair_undone", parent, from_time=first, to_time=last)
    steps = plan.steps if plan else ()
    sim.restarts += [(step.run, sent_ms) for step in steps if step.action == "restart"]


def interrupted_repair(sim, job):
    """Something else happens while the runs of a repair or backfill wait."""
    rng = sim.rng
    sim.do(rng.choice((pause, pause_queue, slow_handler)), sim.related(job))
    sim.do(rng.choice((repair, repair, repair_one_by_one, backfill)), job)
    sim.pass_time(rng.choice((0, sim.some_periods(job) // 4)))
    sim.do(rng.choice((cancel_backfill, cancel_backfill, delete, deploy_often, fail_over)), job)


def backfill(sim, job):
    if sim.jobs[job].schedules:
        again, downstream = (sim.rng.random() < 0.5 for _ in range(2))
        period = some_times(sim, job, most=4 if again else 30)
        sim.call(job, "backfill", job, *period, again=again, downstream=downstream)


def cancel_backfill(sim, job):
    sim.call(job, "cancel_backfill", job)


def retry(sim, job):
    if names := _some_runs(sim, job, "FAILED", "CANCELLED"):
        sim.call(job, "retry_runs", names, current_definition=sim.rng.random() < 0.5)


def cancel(sim, job):
    if names := _some_runs(sim, job, "PENDING", "LEASED"):
        sim.call(job, "cancel_runs", names)


def _some_runs(sim, job, *states):
    runs = sim.history.runs.items()
    names = [name for name, run in runs if run.life.name == job and run.state in states]
    return sim.rng.sample(names, min(len(names), 2))


def some_times(sim, job, most=30):
    """Some consecutive times of a job, usually its latest."""
    life = sim.history.jobs.get(job)
    times = sorted(life.times) if life and life.times else [sim.history.now_ms]
    if sim.rng.random() < 0.3:
        times = times[: sim.rng.randint(1, len(times))]
    times = times[-sim.rng.randint(1, most) :]
    return instant(times[0]), instant(times[-1])


# Each action with its weight.
TROUBLE = {
    break_handler: 10,
    pause: 7,
    slow_handler: 2,
    pause_queue: 2,
    lose_worker: 1,
    outage: 1,
    back_up: 2,
}
CHANGES = {deploy: 10, deploy_often: 3, trigger: 4, fail_over: 1, cancel: 3, delete: 1, prune: 0.5}
REMEDIES = {repair: 5, repair_one_by_one: 2, interrupted_repair: 4, backfill: 3, retry: 2}
