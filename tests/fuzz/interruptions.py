"""Deletes, edits and cancels each thing after each step of each operation that takes several."""

from functools import partial
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from tests.fuzz import leader, moves, users
from tests.fuzz.history import SCHEMAS, Cluster, uncounted
from tests.fuzz.log import Observer
from tests.release.mixed_history import MINUTE_MS, seen
from tests.support.bounds import BOUNDS
from tocsin_node.core import command as c
from tocsin_node.core import model as m

CALENDAR = "default/holidays"
STEPS_MAX = 500
LOW_BOUNDS = {name: bound.low for name, bound in BOUNDS.items()}
_SCHEDULED = m.JobSpec(
    "h",
    schedules=(m.Schedule(m.ScheduleKind.CRON, "* * * * *", time_zone="Europe/Berlin"),),
    overlap=m.Overlap.QUEUE_ALL,
    exclusions=(CALENDAR,),
)
JOBS = {
    "ingest": _SCHEDULED,
    "report": replace(_SCHEDULED, needs=(m.Need("default/ingest"),), needs_timeout_ms=m.DAY_MS),
    "mail": m.JobSpec("h", after=(m.After("default/report", m.Condition.ANY),)),
    "parts": m.JobSpec("h", fan_out=m.FanOut(5, stop_on_failure=True)),
    "hosts": m.JobSpec("h", fan_out=m.FanOut(host_wait_ms=MINUTE_MS)),
    "notify": m.JobSpec("h", notify=m.Notify(m.DEFAULT_EVENTS)),
}


class Case(NamedTuple):
    schema: int
    operation: str
    step: int  # how many steps the operation takes first
    interruption: str
    is_same_entry: bool  # whether the interruption may share an entry with the next step

    def __str__(self):
        return ",".join(map(str, self))

    @classmethod
    def parse(cls, text):
        schema, operation, step, interruption, is_same_entry = text.split(",")
        return cls(int(schema), operation, int(step), interruption, is_same_entry == "True")


def _job(s, name):
    return s.state.job(f"default/{name}")


def _runs(s, job):
    return tuple(name for name, run in s.state.runs.items() if run.job == job.name)


def _trigger(s, *names):
    for name in names:
        s.apply(c.TriggerJob(s.key(), f"default/{name}", None))


def _define(s, name):
    s.apply(s.definition(s.key(), f"default/{name}", JOBS[name]))


def _prepare(s):
    """Creates the jobs. Those with a schedule skip five times."""
    users.set_calendar(s, CALENDAR)
    s.apply(c.JoinHost("h3", ("default",), "", ()))
    for name in JOBS:
        _define(s, name)
    for name in "ingest", "report":
        users.pause(s, _job(s, name))
    s.cluster.now_ms += 5 * MINUTE_MS
    for job in _job(s, "ingest"), _job(s, "report"):
        s.apply(c.ResumeJob(s.key(), *seen(job), *s.settled(job)))


# -- operations. One that the leader's loops do not continue sets `Cluster.driver`.


def _backfill(s, **options):
    users.begin_backfill(s, _job(s, "ingest"), 4, **options)


def _cancel_parent(s):
    _trigger(s, "parts")
    for _ in range(3):
        leader.advance_parents(s)
    s.apply(c.CancelRuns(s.key(), tuple(s.state.families.started), ""))


def _delete_busy_job(s):
    _trigger(s, *["report"] * 7)
    leader.grant(s)
    _delete(s, _job(s, "report"))


def _sweep(s):
    _trigger(s, *["report"] * 3)
    key, names = s.key(), _runs(s, _job(s, "report"))
    steps = (c.SweepRuns(key, False, (name,), "", name == names[-1]) for name in names)
    s.cluster.driver = map(s.apply, steps)


def _evict(s):
    s.apply(c.BeginTerm(2, "n1", m.Limits(), "wall"))
    _trigger(s, *["ingest"] * 8)
    _cancel(s, _job(s, "ingest"))
    s.apply(c.BeginTerm(3, "n1", m.Limits(finished_runs=1), "wall"))
    s.cluster.driver = map(s.apply, [c.ClockBase("majority")] * 3)


def _move(s):
    _trigger(s, "report", "parts")
    moves.add_shard(s)
    s.cluster.driver = moves.drive(s, ("default",))


# How each operation begins, and the jobs that it involves.
_PIPELINE = "ingest", "report", "mail"
OPERATIONS = {
    "repair": (lambda s: users.repair(s, _job(s, "report")), _PIPELINE),
    "backfill": (partial(_backfill, again=False, with_downstream=False), ("ingest",)),
    "backfill-downstream": (partial(_backfill, again=True, with_downstream=True), _PIPELINE),
    "calendar-edit": (partial(users.set_calendar, name=CALENDAR), _PIPELINE[:2]),
    "tzdata-update": (users.update_tzdata, _PIPELINE[:2]),
    "parts": (lambda s: _trigger(s, "parts"), ("parts", "notify")),
    "each-host": (lambda s: _trigger(s, "hosts", "hosts"), ("hosts",)),
    "parent-cancellation": (_cancel_parent, ("parts",)),
    "deletion": (_delete_busy_job, _PIPELINE),
    "sweep": (_sweep, _PIPELINE[1:]),
    "eviction": (_evict, ("ingest",)),
    "move": (_move, ("report", "parts", "notify")),
}

# -- interruptions


def _delete(s, job):
    s.apply(c.DeleteJob(s.key(), job.name, 0, True))


def _create_again(s, job):
    _delete(s, job)
    for _ in range(5):
        leader.clean_up(s)
    _define(s, job.name.removeprefix("default/"))


def _edit(s, job, **changes):
    s.apply(s.definition(s.key(), job.name, replace(job.spec, **changes)))
    if s.state.schema >= c.UpdateRuns.schema and s.chance(0.5):
        s.apply(c.UpdateRuns(s.key(), job.name, _runs(s, job), last=True))
    s.apply(c.MoveRuns(s.key(), _runs(s, job)))


def _cancel(s, job):
    s.apply(c.CancelRuns(s.key(), _runs(s, job), ""))


def _retry(s, job):
    _cancel(s, job)
    s.apply(c.RetryRuns(s.key(), _runs(s, job), True))


def _delete_calendar(s):
    for job in map(s.state.job, list(s.state.calendar_jobs.get(CALENDAR, ()))):
        _edit(s, job, exclusions=())
    s.apply(c.DeleteCalendar(s.key(), CALENDAR, 0))


_UNLINKED = {"schedules": (), "needs": (), "after": (), "exclusions": (), "notify": None}
OF_A_JOB = {
    "delete": _delete,
    "create-again": _create_again,
    "edit": partial(_edit, queue="batch", payload=b"1", keep_runs=1),
    "unlink": partial(_edit, fan_out=None, **_UNLINKED),
    "split": partial(_edit, queue="batch", fan_out=m.FanOut(2), notify=None),
    "pause": users.pause,
    "cancel-runs": _cancel,
    "retry-runs": _retry,
    "cancel-backfill": users.cancel_backfill,
    "repair": users.repair,
}
OF_THE_CLUSTER = {
    "edit-calendar": partial(users.set_calendar, name=CALENDAR),
    "delete-calendar": _delete_calendar,
    "update-tzdata": users.update_tzdata,
    "remove-host": lambda s: s.apply(c.RemoveHost(s.key(), "h3", "")),
    "fail-attempts": leader.fail,
    "abort-move": moves.abort_move,
    "restore": leader.restore_backup,
    "upgrade": lambda s: s.apply(c.UseSchema(c.SCHEMA)),
}


def cases(schemas=SCHEMAS, operations=OPERATIONS):
    for schema, operation in product(schemas, operations):
        count = play(Case(schema, operation, -1, "", False), Observer())
        names = [*map(":".join, product(OF_A_JOB, OPERATIONS[operation][1])), *OF_THE_CLUSTER]
        for rest in product(range(count), names, (False, True)):
            yield Case(schema, operation, *rest)


def play(case, observer):
    """Returns the number of steps. Raises if an entry does, or if the work never ends."""
    try:
        with uncounted(LOW_BOUNDS):
            cluster = Cluster(0, observer, schema=case.schema, limits=m.Limits(runs_per_job=1))
            _prepare(cluster.home)
            OPERATIONS[case.operation][0](cluster.home)
            for count, _ in enumerate(_steps(cluster)):
                assert count < STEPS_MAX, "the operation does not end"
                if count == case.step:
                    cluster.compare_replicas()
                    _interrupt(cluster, case)
            cluster.compare_replicas()
            assert not any(s.state.tombstones for s in cluster.shards.values()), "a job remains"
    except Exception as error:
        error.add_note(f"python -m tests.fuzz --replay-interruption {case}")
        raise
    return count


def _interrupt(cluster, case):
    kind, _, name = case.interruption.partition(":")
    for s in cluster.shards.values():
        s.is_slow = case.is_same_entry
        if not name:
            OF_THE_CLUSTER[kind](s)
        elif job := s.state.jobs.get(f"default/{name}"):
            OF_A_JOB[kind](s, job)
        s.is_slow = False


def _succeed(s):
    s.apply(*(c.Complete(*held, m.AttemptOutcome.SUCCEEDED) for held in s.state.leases.items()))


def _steps(cluster):
    """Plays the leader and the workers until nothing changes, and yields between their steps."""
    yield
    is_busy = True
    while is_busy:
        if is_busy := next(cluster.driver, ...) is not ...:
            yield
        for s, loop in product(cluster.shards.values(), (*leader.LOOPS, _succeed, leader.grant)):
            before = _progress(s.state)
            loop(s)
            if _progress(s.state) != before:
                is_busy = True
                yield


def _progress(state):
    runs = {
        name: (run.state, run.cancel_requested, run.awaits_needs, run.stage.family)
        for name, run in state.runs.items()
    }
    return runs, dict(state.jobs), dict(state.wide)
