"""Random job definitions. To add a feature, list a function in `FEATURES_BY_NAME`.

A feature gets the simulation and a definition, and returns the fields to change.
"""

import random
from dataclasses import replace
from datetime import timedelta

from tests.product_sim import site
from tests.scheduler_sim.workers import HANDLERS
from tocsin.schedule import Cron
from tocsin.types import After, Job, MisfirePolicy, Need, OverlapPolicy, Param, RetryPolicy
from tocsin_node.core.jitter import jitter_ms

OWNERS = ({"owner": "pay"}, {"owner": "shop"})
LISTING = "_list"
LISTED_NAMES = ("x", "X", "0", "1", "c-7")  # that a listing can return
DAY_MS = 86_400_000
ATTEMPTS_MAX = 3
EXCLUDED_EVERY = 4  # the calendar excludes each second that is a multiple of this


def seconds(count):
    return timedelta(seconds=count)


def period_ms(job):
    """The distance between the job's nominal times, which are its multiples; 0 without any."""
    return int(job.schedules[0].expr.split()[0][2:]) * 1_000 if job.schedules else 0


def nominal_times(job, after_ms, until_ms):
    period = period_ms(job)
    return range((after_ms // period + 1) * period, until_ms + 1, period) if period else range(0)


def is_excluded(job, time_ms):
    return bool(job.exclusions) and time_ms % (EXCLUDED_EVERY * 1_000) == 0


def is_left_out(job, time_ms):
    return is_excluded(job, time_ms) and job.on_excluded == "SKIP"


def due_ms(job, time_ms):
    """When a nominal time is due. With `each_host`, only the children have jitter."""
    window_ms = job.jitter.seconds * 1_000 if job.jitter and not job.each_host else 0
    return time_ms + 1_000 * is_excluded(job, time_ms) + jitter_ms(job.name, window_ms)


def plain(sim, name):
    """A definition without features, with a payload that no other has."""
    choice = sim.rng.choice
    return Job(
        name=name,
        handler=choice(HANDLERS),
        queue=site.team_of(name),
        payload=b'{"work": %d}' % sim.number(),
        schedules=_schedules(sim),
        overlap_policy=sim.usual_overlap(),
        misfire_policy=MisfirePolicy.LATEST,
        misfire_grace=seconds(60),
        lease_duration=seconds(3),
        retry_policy=RetryPolicy(max_attempts=choice((1, 1, 2)), initial_backoff=seconds(1)),
    )


def new(sim, name):
    job = plain(sim, name)
    for feature in sim.features:
        if sim.rng.random() < 0.7:
            job = replace(job, **FEATURES_BY_NAME[feature](sim, job))
    return written(sim, _consistent(job))


def edited(sim, job):
    """The definition with one thing changed. Its payload stays, or is that one thing."""
    feature = FEATURES_BY_NAME[sim.rng.choice(sim.features)]
    schedule, payload = {"schedules": _schedules(sim)}, {"payload": b'{"work": %d}' % sim.number()}
    changes = sim.rng.choice((feature(sim, job), feature(sim, job), schedule, payload))
    return written(sim, _consistent(replace(job, **changes)))


def with_other_option(sim, job):
    """The definition with other values for one feature, or with another overlap policy."""
    for name in sim.rng.choices([*sim.features, ""], k=5):
        policy = {"overlap_policy": sim.usual_overlap()}
        new = _consistent(replace(job, **(FEATURES_BY_NAME[name](sim, job) if name else policy)))
        if new != job:
            break
    return written(sim, new)


def twin(sim, job, name):
    """The same definition for another job of the team. A batch stores such jobs together."""
    payload = b'{"work": %d}' % sim.number()
    sim.definitions[name, job.description] = copy = replace(job, name=name, payload=payload)
    return copy


def written(sim, job):
    """Gives a definition the description by which the history recognizes it, and an owner."""
    job = replace(job, description=f"v{sim.number()}")
    if sim.subscriptions:
        owner = random.Random(f"owner {sim.seed} {job.description}").choice(OWNERS)
        job = replace(job, labels=owner)
    sim.definitions[job.name, job.description] = job
    return job


def upstream_of(job):
    return [each.job for each in (*job.after, *job.needs)]


def _schedules(sim):
    period = sim.rng.choice(sim.periods)
    return (Cron(f"*/{period} * * * * *"),) if period else ()


def _consistent(job):
    """Leaves out what the manual forbids."""
    if job.fixed_delay:
        job = replace(job, schedules=())
    if not job.schedules:
        job = replace(job, jitter=None, exclusions=(), on_excluded="DEFAULT")
    if job.overlap_policy is OverlapPolicy.PER_KEY and (job.parts or job.each_host):
        job = replace(job, overlap_policy=OverlapPolicy.ALLOW)
    if job.schedules or job.after or job.fixed_delay:
        job = replace(job, params=[each for each in job.params if each.default is not None])
    if not job.schedules or not job.needs:
        job = replace(job, needs=(), needs_timeout=None)
    if job.needs and job.overlap_policy is not OverlapPolicy.ALLOW:
        job = replace(job, overlap_policy=OverlapPolicy.QUEUE_ALL)
    if job.latest_only is False and job.misfire_policy == "LATEST":
        job = replace(job, misfire_policy=MisfirePolicy.ALL)
    if job.latest_only is False and job.overlap_policy == "QUEUE_ONE":
        job = replace(job, overlap_policy=OverlapPolicy.QUEUE_ALL)
    if job.parts or job.each_host:
        job = replace(job, start_deadline=None)
    if job.each_host:
        job = replace(job, max_concurrent_runs=0)
    if not job.is_listed:
        job = replace(job, min_parts=None)
    return job


def _earlier(sim, job):
    """One or two jobs that this one may depend on."""
    names = sim.jobs[: sim.jobs.index(job.name)]
    if "across_teams" not in sim.features:
        names = [name for name in names if site.team_of(name) == site.team_of(job.name)]
    return sorted(sim.rng.sample(names, min(len(names), sim.rng.randint(1, 2))))


def overlap(sim, job):
    policies = "ALLOW", "ALLOW", "QUEUE_ALL", "QUEUE_ONE", "SKIP", "SKIP", "CANCEL_RUNNING"
    return {"overlap_policy": OverlapPolicy[sim.rng.choice(policies)]}


def misfire(sim, job):
    policy = MisfirePolicy[sim.rng.choice(("LATEST", "ALL", "SKIP"))]
    return {"misfire_policy": policy, "misfire_grace": seconds(1), "catchup_limit": 2}


def after(sim, job):
    conditions = "SUCCESS", "SUCCESS", "FAILURE", "ANY"
    return {"after": [After(name, sim.rng.choice(conditions)) for name in _earlier(sim, job)]}


def needs(sim, job):
    choice = sim.rng.choice
    wanted = [
        Need(
            name,
            only=choice(("all", "all", "last")),
            if_skipped=choice(("wait", "ignore")),
            on_failure=choice(("wait", "wait", "fail")),
        )
        for name in _earlier(sim, job)
    ]
    if sim.crosses_midnight and wanted:
        # Only the previous day ends within a simulation.
        wanted[0] = replace(wanted[0], match="day", offset=timedelta(days=-1))
    return {"needs": wanted, "needs_timeout": seconds(choice((3, 8)))}


def across_teams(sim, job):
    """Also lets `after` and `needs` name the other team's jobs."""
    return sim.rng.choice((after, needs))(sim, job)


def parts(sim, job):
    split = {"parts": sim.rng.choice((2, 3, ("x", "y"))), "each_host": False, "host_wait": None}
    return split | _shared_by_children(sim)


def listed_parts(sim, job):
    """Takes the place of `parts` in some swarm seeds."""
    fixed = parts(sim, job)
    if sim.rng.random() < 0.15:
        return fixed
    return fixed | {"parts": (LISTING,), "min_parts": sim.rng.choice((0, 0, None, 1, 2))}


def each_host(sim, job):
    return {"parts": 0, "each_host": True, "host_wait": seconds(2)} | _shared_by_children(sim)


def _shared_by_children(sim):
    return {
        "max_parallel": sim.rng.choice((0, 0, 1)),
        "tolerate": sim.rng.choice((0, 0, 0, 1)),
        "stop_on_failure": sim.rng.random() < 0.35,
    }


def other_queue(sim, job):
    return {"queue": sim.rng.choice(site.queues_of(site.team_of(job.name)))}


def parameters(sim, job):
    declarations = (
        (
            Param("region", default="eu", choices=("eu", "us")),
            Param("region", default="eu", choices=("eu",)),
        ),
        (Param("size", default=1), Param("size", default=False), Param("day", choices=("mon",))),
    )
    return {"params": [sim.rng.choice(kinds) for kinds in declarations]}


def start_deadline(sim, job):
    return {"start_deadline": seconds(sim.rng.choice((1, 2)))}


def keep_runs(sim, job):
    return {"keep_runs": sim.rng.choice((1, 2))}


def brake(sim, job):
    return {"pause_after_failures": 2, "start_paused": sim.rng.random() < 0.2}


def per_key(sim, job):
    policy = OverlapPolicy[sim.rng.choice(("PER_KEY", "PER_KEY", "PER_KEY", "ALLOW"))]
    retries = RetryPolicy(max_attempts=sim.rng.choice((1, 2, 2)), initial_backoff=seconds(1))
    return {"overlap_policy": policy, "retry_policy": retries}


def fixed_delay(sim, job):
    return {"fixed_delay": sim.rng.choice((None, seconds(1), seconds(1), seconds(3)))}


def max_concurrent(sim, job):
    return {
        "max_concurrent_runs": sim.rng.choice((0, 1, 1, 2)),
        "overlap_policy": sim.usual_overlap(),
    }


def concurrency_key(sim, job):
    key = sim.rng.choice(("", "db", "db", "db", "api"))
    return {"concurrency_key": key, "max_concurrent_per_key": sim.rng.randint(1, 2) if key else 0}


def rate(sim, job):
    return {"rate": sim.rng.choice(("", "5/1s", "20/1s", "2000/1s"))}


def priority(sim, job):
    return {"priority": sim.rng.choice((0, 4, 5, 6, 9))}


def retries(sim, job):
    wait = {"initial_backoff": seconds(1), "max_backoff": seconds(1)}
    policy = RetryPolicy(max_attempts=sim.rng.randint(2, ATTEMPTS_MAX), **wait)
    return {"retry_policy": policy, "uncounted_drains": sim.rng.choice((0, 1))}


def timeouts(sim, job):
    return {
        "attempt_timeout": sim.rng.choice((None, seconds(1), seconds(2))),
        "lease_duration": seconds(sim.rng.choice((2, 3))),
    }


def alerts(sim, job):
    return {
        "must_succeed_within": sim.rng.choice((None, seconds(2), seconds(5))),
        "finish_within": sim.rng.choice((None, seconds(1), seconds(3))),
    }


def jitter(sim, job):
    return {"jitter": sim.rng.choice((None, seconds(1), seconds(2)))}


def max_runs(sim, job):
    return {"max_runs": sim.rng.choice((0, 1, 3, 6))}


def latest_only(sim, job):
    return {"latest_only": sim.rng.choice((None, True, False, False))}


def calendar(sim, job):
    policy = sim.rng.choice(("DEFAULT", "SKIP", "NEXT"))
    names = () if policy == "DEFAULT" else (f"{site.team_of(job.name)}/off",)
    return {"exclusions": names, "on_excluded": policy}


FEATURES_BY_NAME = {
    feature.__name__: feature
    for feature in (
        *(overlap, misfire, after, needs, across_teams, parts, each_host, other_queue),
        *(parameters, start_deadline, keep_runs, brake),
    )
}
FEATURES = tuple(FEATURES_BY_NAME)
# Only swarm seeds draw these.
FEATURES_BY_NAME |= {
    feature.__name__: feature
    for feature in (
        *(per_key, fixed_delay, max_concurrent, concurrency_key, priority, retries, timeouts),
        *(alerts, jitter, max_runs, calendar, latest_only, rate),
    )
}
