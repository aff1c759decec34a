"""What happens to a team. Each action begins and ends with the cluster at rest."""

from dataclasses import replace
from datetime import timedelta
from functools import partial

import pytest

from tests.product_sim.undone import advice, jobs
from tests.product_sim.undone.model import LISTING
from tests.scheduler_sim import faults
from tocsin.errors import FailedPrecondition
from tocsin_node.core import endings

REPAIRED = (0, 10)  # exit codes
REASONS = "not needed", endings.REPLACED, endings.LAPSED  # The text must change nothing.


# Deploys


def edit(sim, job):
    if sim.is_idle(job):
        edited = jobs.with_other_policies(sim.rng, job.spec)
        team = job.spec.team
        sim.deploy(team, [edited if each == job.spec else each for each in sim.files[team]])


def prune(sim, job):
    """A bad deploy removes the job and those below it. The rollback comes some periods later."""
    gone = _with_followers(sim, job)
    if all(sim.is_idle(each) and not each.is_paused for each in gone):
        team, specs = job.spec.team, [each.spec for each in gone]
        _deploy_and_roll_back(sim, team, [each for each in sim.files[team] if each not in specs])


def rename(sim, job):
    spec = job.spec
    if sim.is_idle(job) and not (job.is_paused or spec.needs or sim.model.followers(job)):
        renamed = replace(spec, name=spec.name + jobs.RENAMED)
        specs = [renamed if each == spec else each for each in sim.files[spec.team]]
        _deploy_and_roll_back(sim, spec.team, specs)


def _with_followers(sim, job):
    return [job, *(e for each in sim.model.followers(job) for e in _with_followers(sim, each))]


def _deploy_and_roll_back(sim, team, specs):
    good = sim.files[team]
    sim.deploy(team, specs)
    sim.review()
    sim.wait(sim.some_periods())
    added = [sim.model.jobs[each.name] for each in specs if each not in good]
    for job in added:
        _cancel_all(sim, job)
    sim.deploy(team, good)
    for job in added:
        if job.is_retired:  # The team gives up what failed under the other name.
            sim.review()
            sim.terminals[team].run(f"job delete {job.spec.name} --yes")
            sim.model.removed(job, is_retired=False)


def _cancel_all(sim, job):
    while job.is_busy:
        for work in [work for work in job.work.values() if work.running][:1]:
            _cancel(sim, work)
        sim.review()


# Pauses and outages


def pause_or_resume(sim, job):
    name, terminal = job.spec.name, sim.terminals[job.spec.team]
    if job.is_paused:
        resume(sim, job, skip=sim.rng.random() < 0.3)
    elif job.spec.cron:
        is_silent = sim.rng.random() < 0.4
        until = f" --silent --until {sim.now() + timedelta(days=365):%FT%RZ}"
        terminal.run(f"job pause --schedule-only {name}{until * is_silent}")
        sim.model.paused(name, is_silent=is_silent)
        sim.review()
        sim.wait(sim.some_periods())
        if sim.rng.random() < 0.7:
            sim.rng.choice((edit, repair, trigger, _nothing, _nothing))(sim, job)
            sim.review()
        resume(sim, job, skip=sim.rng.random() < 0.3)


def resume(sim, job, *, skip):
    sim.model.resumed(job.spec.name, skip=skip)
    sim.terminals[job.spec.team].run(f"job resume {job.spec.name}{' --skip' * skip}")


def _nothing(sim, job):
    pass


def outage(sim, job):
    sim.stop_for(sim.some_periods())


def fail_over(sim, job):
    """The leader changes while the next scheduled time fires."""

    def after_the_jump():
        # The followers have not heard from the leader since the jump, which makes it an outage.
        sim.model.clocks_since = sim.model.schedule.next_after(sim.now())
        strike_soon(sim)

    sim.at_next_time.append(after_the_jump)


def strike_soon(sim):
    def strike():
        sim.cluster.focus = sim.rng.choice(sim.cluster.live)
        sim.inject(sim.rng.choice((faults.hand_over, faults.kill_leader)))
        sim.cluster.focus = sim.cluster.home

    sim.later(sim.rng.uniform(0, 0.03), strike)


def move(sim, job):
    """A move waits for attempts, so those that hang are cancelled first."""
    team = job.spec.team
    while busy := [each for each in sim.model.present(team) if each.is_busy]:
        _cancel_all(sim, busy[0])
    sim.move(team)


# Runs


def trigger(sim, job):
    if job.spec.upstream:
        return
    rng, name = sim.rng, job.spec.name
    for _ in range(1 if job.spec.cron else rng.randint(1, 3)):
        key = "" if job.spec.cron else rng.choice(("", "a", "b"))
        delay = rng.choice((None, timedelta(minutes=7))) if key else None
        send = partial(sim.terminals[job.spec.team].client.trigger, name, key=key or None)
        if remedy := _advised_instead(sim, job):
            with pytest.raises(FailedPrecondition, match=remedy):
                send(delay=delay)
        # Releases before the list refused no trigger.
        run = send(delay=delay, again=bool(remedy) or not sim.model.is_upgraded)
        sim.model.triggered(name, run.name, key)
        sim.review()


def _advised_instead(sim, job):
    """problems.md, "Triggers of a job with undone times". The review has judged these rows."""
    if not (job.spec.parts and sim.model.is_upgraded) or sim.model.is_latest_only(job):
        return ""
    rows = sim.terminals[job.spec.team].client.list_undone(job.spec.name)
    if any(not row.quiet and "/manual-" not in row.run for row in rows):
        return "tocsin job repair"
    if not job.is_paused:
        return ""
    has_come_due = sim.model.schedule.between(job.decided_until, sim.now())
    is_waiting = any(work.is_due for work in job.work.values())
    return "tocsin job resume" if has_come_due or is_waiting else ""


def cancel_key(sim, job):
    keys = sorted({work.key for work in job.work.values() if work.key})
    if keys:
        key = sim.rng.choice(keys)
        for work in job.work.values():
            if work.key == key and work.is_active:
                sim.model.cancelled(work)
        sim.model.key_settled(job.spec.name, key)
        sim.terminals[job.spec.team].client.cancel_by_key(job.spec.name, key)


def cancel(sim, job):
    """Cancels a run that hangs, one of its parts, or a run that waits for its turn."""
    hung = [work for work in job.work.values() if work.running]
    has_own_runs = job.spec.cron and job.spec.overlap == "queue_all" and job.spec.misfire == "all"
    waiting = [work for work in job.work.values() if work.is_due and has_own_runs]
    if waiting and sim.rng.random() < 0.4:
        work = sim.rng.choice(waiting)
        if work.entry is None and not work.is_written_off:
            work.run = f"{work.job}/{work.time:%Y%m%dT%H%M%SZ}"
            _cancel(sim, work)
    elif hung:
        work = sim.rng.choice(hung)
        part = sim.rng.choice(work.running).part
        _cancel(sim, work, part if len(work.running) == 1 and sim.rng.random() < 0.5 else "")


def _cancel(sim, work, part=""):
    name = f"{work.run}@{part}" if part else work.run
    sim.note_cancellation(name)
    reason = REASONS[len(sim.history.starts) % len(REASONS)]
    sim.terminals[work.job.partition("/")[0]].run(f"run cancel {name} --reason '{reason}'")


# The two verbs


def repair(sim, job):
    """While handlers can still fail and hang. The leader may change at the same moment."""
    rng, name = sim.rng, job.spec.name
    selections = [name, name, f"{job.spec.team}/"]
    selections += [f"{name} --run {work.run}" for work in _listed(job) if work.run][-2:]
    if rng.random() < 0.15:
        strike_soon(sim)
    command = f"job repair {rng.choice(selections)} --yes --no-wait"
    sim.terminals[job.spec.team].run(command, codes=REPAIRED)


def dismiss(sim, job):
    if any(work.entry or job.counts for work in job.work.values()):
        for work in job.work.values():
            sim.model.dismissed(work, stops=False)
        job.counts = {}
        unfinished = "stuck", "retrying", "failing"
        rows = [row for row in sim.rows_of(job) if row.kind not in unfinished]
        sim.dismiss(job, "--note 'not needed'", rows)


def repair_and_dismiss(sim, job):
    """A person changes their mind while the repair waits for a paused queue, or hangs."""
    listed = [each for each in sim.model.present(job.spec.team) if each.entered]
    if not listed:
        return
    job = job if job.entered else sim.rng.choice(listed)
    if job.is_busy or sim.rng.random() < 0.4:
        repair(sim, job)
        sim.review()
        sim.rng.choice((dismiss, dismiss_run))(sim, job)
        return
    with sim.queue_paused(job.spec.team):
        command = f"job repair {job.spec.name} --yes --no-wait"
        sim.terminals[job.spec.team].run(command, codes=REPAIRED)
        dismiss(sim, job)


def dismiss_run(sim, job):
    runs = [work.run for work in _listed(job) if work.run]
    if runs and not job.spec.after_any:
        run = sim.rng.choice(runs)
        for work in job.work.values():
            if work.run == run:
                sim.model.dismissed(work, stops=True)
        sim.dismiss(job, f"--run {run}", [row for row in sim.rows_of(job) if row.run == run])


def dismiss_part(sim, job):
    parts = {part for row in sim.rows_of(job) for part in row.parts} - {LISTING}
    if parts:
        part = sim.rng.choice(sorted(parts))
        sim.model.part_dismissed(job.spec.name, part, sim.rows_of(job))
        rows = [row for row in sim.rows_of(job) if part in row.parts and not row.before_upgrade]
        sim.dismiss(job, f"--part {part}", rows, part)


def _listed(job):
    return [
        work
        for work in job.work.values()
        if work.is_stuck or (work.entry and not work.entry.before_upgrade)
    ]


def read(sim, job):
    """Collects advice, which is followed only at the end, when it may be out of date."""
    advice.read_everything(sim, job.spec.team)


BEFORE_UPGRADE = (trigger, cancel, fail_over, read)
VERBS = (repair, repair, repair_and_dismiss, dismiss, dismiss_run, dismiss_part, dismiss_part)
OTHERS = (edit, prune, rename, pause_or_resume, outage, fail_over, move, trigger, cancel_key, read)
