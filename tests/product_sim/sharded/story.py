"""What users do in a comparison. To add a step, list it in a theme of `THEMES`.

A step gets the simulation and its own random numbers. Nothing that it does may depend on timing.
"""

import asyncio
import json
import re
from dataclasses import replace
from datetime import timedelta

from tocsin.access import AccessPolicy, NamespacePolicy, Principal
from tocsin.calendar import Calendar
from tocsin.schedule import Cron
from tocsin.types import After, Job, Need, OverlapPolicy, Queue, RetryPolicy

TEAMS = ("alpha", "bravo", "carol")
QUEUES = ("work", "limited", "web")
HOSTS = {"main": QUEUES, "spare": ("web",)}
PERIOD = 30  # seconds between the occurrences of a frequent job
ZONES = ("Europe/Berlin", "America/Chicago")
SHARED_FENCE = "s3/reports"
HOUR = timedelta(hours=1)


def _job(name, rng, outcome=None, **fields):
    outcome = outcome or rng.choice(("succeed", "succeed", "fail", "fail", "fail once"))
    return Job(
        name=name,
        handler="one",
        payload=json.dumps({"outcome": outcome, "version": rng.randrange(1_000)}).encode(),
        retry_policy=RetryPolicy(max_attempts=2, initial_backoff=timedelta(seconds=0.1)),
        overlap_policy=OverlapPolicy.ALLOW,
        misfire_grace=HOUR,
        **{"queue": "work", **fields},
    )


def _frequent():
    return [Cron(f"*/{PERIOD} * * * * *")]


def _ordinary(name, rng):
    return _job(name, rng, **rng.choice(({}, {}, {"schedules": _frequent()}, {"parts": 2})))


def _some_job(sim, rng):
    return rng.choice(sorted(sim.jobs) or ["alpha/a"])


def _new_name(rng):
    return f"{rng.choice(TEAMS)}/{rng.choice('ab')}"


async def _store(sim, job, user=None):
    sim.jobs.add(job.name)
    await sim.write(user or job.name, "apply_job", job)


# Jobs and runs


async def store_job(sim, rng):
    await _store(sim, _ordinary(_new_name(rng), rng))


async def store_batch(sim, rng):
    jobs = [_ordinary(name, rng) for name in sorted({_new_name(rng) for _ in range(4)})]
    rng.shuffle(jobs)
    sim.jobs.update(job.name for job in jobs)
    await sim.write("admin", "apply_jobs", jobs, check=False)


async def delete_job(sim, rng):
    sim.jobs.discard(name := _some_job(sim, rng))
    await sim.write(name, "delete_job", name, cancel_active_runs=True, keep_archived_runs=False)


async def trigger(sim, rng):
    name = _some_job(sim, rng)
    await sim.write(name, "trigger", name, delay=rng.choice((None, None, None, HOUR)))


async def trigger_all(sim, rng):
    await sim.write("admin", "trigger_many", sorted(sim.jobs), check=False)


async def pause(sim, rng):
    name = _some_job(sim, rng)
    await sim.write(name, "pause_job", name, hold=rng.random() < 0.5)


async def resume(sim, rng):
    name = _some_job(sim, rng)
    await sim.write(name, "resume_job", name, skip=rng.random() < 0.3)


async def backfill(sim, rng):
    name = _some_job(sim, rng)
    await sim.write(name, "backfill", name, sim.start_time, again=rng.random() < 0.7)


async def change_by_filter(sim, rng):
    parent = rng.choice(("", "", rng.choice(TEAMS)))
    method, state = rng.choice(
        (*[("retry_matching", "FAILED")] * 3, ("cancel_matching", "PENDING"))
    )
    await sim.write(parent or "admin", method, f"state={state}", parent)


async def repeat_request(sim, rng):
    """Prefers the requests that concern several teams."""
    wide = [each for each in sim.requests if each[0] == "admin"]
    requests = rng.choice((wide, wide, sim.requests))
    for user, method, args, kwargs in rng.sample(requests, min(2, len(requests))):
        # Only the leader that cancelled the runs knows how many were timers.
        shown = {"shown": _without_timer_count} if method == "cancel_matching" else {}
        await sim.call(user, method, *args, **kwargs, **shown)
        await sim.settle()


def _without_timer_count(result):
    return replace(result, timer_count=None)


# Ties


async def depend(sim, rng):
    upstream, name = _job(_new_name(rng), rng, schedules=_frequent()), f"{rng.choice(TEAMS)}/then"
    needs = {"schedules": _frequent(), "needs": [Need(upstream.name)], "needs_timeout": HOUR}
    fields = rng.choice((needs, {"after": [After(upstream.name, "ANY")]}))
    await _store(sim, upstream)
    await _store(sim, _job(name, rng, **fields), "admin")


async def use_limited_queue(sim, rng):
    await _store(sim, _job(f"{rng.choice(TEAMS)}/limited", rng, queue="limited"))


async def set_limit(sim, rng):
    kind, name = rng.choice((("QUEUE", "limited"), ("NAMESPACE", rng.choice(TEAMS))))
    limit = rng.choice((0, 100, 200))
    await sim.write("admin", "set_queue", Queue(name=name, kind=kind, max_concurrent_runs=limit))


# Time zones


async def store_daily_job(sim, rng):
    team, zone, exclusions = rng.choice(TEAMS), rng.choice(ZONES), []
    if rng.random() < 0.3:
        exclusions.append(f"{team}/mornings")
        calendar = Calendar(name=exclusions[0], time_zone=rng.choice(ZONES), crons=["* 9 1 * *"])
        await sim.write(team, "apply_calendar", calendar)
        await sim.settle()
    schedules = [Cron("0 9 * * *", zone)]
    await _store(sim, _job(f"{team}/daily", rng, schedules=schedules, exclusions=exclusions))


async def install_tzdata(sim, rng):
    sim.install_tzdata()


async def apply_tzdata(sim, rng):
    plans = await sim.call("admin", "plan_tzdata", shown=None)
    sim.see("planned", [move for plan in plans or () for move in plan.moves])
    await sim.call("admin", "apply_tzdata", shown=None)


# Fences


async def advance_fence(sim, rng):
    team = rng.choice(TEAMS)
    resource = rng.choice((f"{team}/own", SHARED_FENCE, SHARED_FENCE))
    if (name := f"{team}/fenced") not in sim.jobs:
        await _store(sim, _job(name, rng, "succeed"))
    await sim.before_fence(team, resource)
    payload = json.dumps({"outcome": "succeed", "fence": resource}).encode()
    await sim.write(team, "trigger", name, payload=payload)
    await sim.settle()
    await look_at_fences(sim)


async def grant_prefix(sim, rng):
    holders = rng.sample(TEAMS, rng.choice((1, 1, 2)))
    await sim.write("admin", "apply_access", policy(holders))
    await look_at_fences(sim)


def policy(holders=TEAMS[:1]):
    return AccessPolicy(
        namespaces=[NamespacePolicy(team, QUEUES, ["s3/"] * (team in holders)) for team in TEAMS]
    )


# Hosts


async def run_on_each_host(sim, rng):
    name, wait = f"{rng.choice(TEAMS)}/everywhere", timedelta(seconds=1)
    if name not in sim.jobs:
        await _store(sim, _job(name, rng, "succeed", queue="web", each_host=True, host_wait=wait))
    await sim.write(name, "trigger", name)


async def stop_or_start_host(sim, rng):
    if sim.stop_host("spare"):
        await asyncio.sleep(6)  # until it counts as absent
    else:
        sim.start_host("spare")


async def remove_host(sim, rng):
    await sim.write("admin", "remove_host", "spare")


# Access


async def change_role(sim, rng):
    team = rng.choice(TEAMS)
    roles = [
        f"{rng.choice(('viewer', 'editor', 'editor'))}:{each}" for each in rng.sample(TEAMS, 2)
    ]
    await sim.write("admin", "apply_access", AccessPolicy([Principal(team, roles)]))
    await sim.call(team, "list_jobs")


async def replace_token(sim, rng):
    team = rng.choice(TEAMS)
    await sim.call("admin", "revoke_token", sim.token_ids[team])
    await sim.call(team, "list_jobs", team)
    await sim.issue_token(team, [])


# What users see


async def look(sim, rng):
    for method in "list_jobs", "list_runs", "list_hosts":
        await sim.call("admin", method)
    await sim.call(rng.choice(TEAMS), rng.choice(("list_jobs", "list_problems", "list_calendars")))


async def look_at_fences(sim):
    for resource in SHARED_FENCE, *(f"{team}/own" for team in TEAMS):
        if fence := await sim.call("admin", "get_fence", resource):
            sim.must_rise(f"fence {resource}", fence.highest_token)


async def look_at_everything(sim, rng):
    await look(sim, rng)
    await look_at_fences(sim)
    for method in "audit_jobs", "list_queues", "list_calendars", "list_problems":
        await sim.call("admin", method)
    await sim.call("admin", "list_queues", "NAMESPACE")
    await sim.call("admin", "export_runs", shown=lambda pages: [r for p in pages for r in p.runs])
    await sim.call("admin", "tzdata_status", shown=lambda s: (s.release, s.zoned_job_count))
    if sim.is_secured:
        await sim.call("admin", "get_access")
        await sim.call("admin", "access_log", shown=_actions)


def _actions(events):
    """The admin's calls include the operator's, and one that spans shards is logged in each."""
    others = {event.action for event in events if not re.search("Shard|Move", event.action)}
    teams = [event for event in events if event.principal in TEAMS or event.follows_gap]
    return {"actions": others, "teams": teams}


THEMES = {
    "runs": (store_job, delete_job, trigger, trigger_all, pause, resume, backfill),
    "requests": (store_batch, delete_job, trigger_all, change_by_filter, *[repeat_request] * 3),
    "ties": (depend, depend, use_limited_queue, set_limit, delete_job, trigger),
    "tzdata": (*[store_daily_job] * 3, install_tzdata, apply_tzdata),
    "fences": (*[advance_fence] * 3, grant_prefix),
    "hosts": (*[run_on_each_host] * 3, stop_or_start_host, stop_or_start_host, remove_host),
    "access": (change_role, replace_token, store_job, trigger, delete_job, repeat_request),
}
NEED_AUTH = (grant_prefix, change_role, replace_token)
