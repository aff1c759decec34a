"""The costliest valid requests of each RPC that a team may call, except a worker's session."""

import asyncio
import contextlib
import hashlib
import json
import uuid
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from bench.largest import team as data
from bench.largest.team import (
    BATCH,
    CALENDARS,
    FAILING,
    HEAD,
    NAME,
    NOW,
    PARTS,
    PAYLOAD_BYTES,
    ROOM_BYTES,
    ROOT,
    SCRIPT,
    TIMERS,
    WIDE,
    Fields,
    Team,
    job,
    minutes,
    short_names,
)
lazy from bench.largest import frames


class Call(NamedTuple):
    """A row of the benchmark.

    Attributes:
        fields: the request's fields, or a function that stores what it needs and returns them.
        refusal: the gRPC code of the expected answer, if that is no success.
    """

    method: str
    shape: str
    fields: Fields | Callable[[Team], Awaitable[Fields]]
    refusal: str = ""


ALL = {"parent": NAME}
PAGE = {"page_size": BATCH}
KEYS = [f"key{number}" for number in range(BATCH)]
NO_MATCH = " ".join(["label.absent=1"] * 60)
DECADE = {"from_time": NOW - timedelta(days=3_650), "to_time": NOW}
LATER = {"delay": timedelta(days=30)}
# As many arguments as fit into a payload, and as many values as a trigger may name.
ARGS = json.dumps(dict.fromkeys(short_names(17_000), 0))
PARAMS = {"params": {f"p{number}": "aab" for number in range(32)}, "only": short_names(100)}
HELLO = {
    "worker_id": "w",
    "instance_id": "w",
    "queues": [NAME],
    "handlers": [name.ljust(128, "x") for name in short_names(1_000)],
    "features": short_names(64),
    "slots": 10_000,
    "held": [{"run": f"{TIMERS}/{number:0300}", "fencing_token": 1} for number in range(10_000)],
}


def _jobs(make: Callable[[str, int], Fields], count: int) -> Callable[[Team], Awaitable[Fields]]:
    async def fields(team: Team) -> Fields:
        return {"jobs": [make(team.new_name(), number) for number in range(count)]}

    return fields


def _scheduled(name: str, number: int) -> Fields:
    return job(name, schedules=data.schedules(number))


def _with_parts(name: str, number: int) -> Fields:
    return job(name, parts={"names": [*short_names(780), f"p{number}"]})


def _after_root(name: str, number: int) -> Fields:
    return job(name, after=[{"job": f"{ROOT}-{(number + each) % 1_000}"} for each in range(16)])


async def _deleted(team: Team, count: int) -> list[Fields]:
    """Jobs that have been deleted, and have missed a time since."""
    every = [{"every": timedelta(seconds=2)}]
    policies = {
        "misfire_policy": "MISFIRE_POLICY_ALL",
        "overlap_policy": "OVERLAP_POLICY_QUEUE_ONE",
    }
    jobs = [job(team.new_name("gone"), schedules=every, **policies) for _ in range(count)]
    await team.store(jobs)
    for first in range(0, count, 50):
        names = [each["name"] for each in jobs[first : first + 50]]
        deletions = (
            team.call("JobService/DeleteJob", name=name, cancel_active_runs=True) for name in names
        )
        await asyncio.gather(*deletions)
    await asyncio.sleep(3)
    # They return with an end, so that they add no work to the later rows.
    ending = [
        {**every[0], "end_time": datetime.now(UTC).replace(microsecond=0) + timedelta(seconds=10)}
    ]
    return [{**each, "schedules": [*ending, *data.YEARLY]} for each in jobs]


async def _one_returns(team: Team) -> Fields:
    return {"job": (await _deleted(team, 1))[0]}


async def _many_return(team: Team) -> Fields:
    return {"jobs": await _deleted(team, BATCH)}


async def _with_timers(team: Team) -> str:
    name = team.new_name()
    await team.store([job(name, overlap_policy="OVERLAP_POLICY_ALLOW")])
    await team.trigger(name, 10_000, **LATER)
    return name


async def _upstream_parts(team: Team) -> Fields:
    """Leases the follower of the run with the most parts. The lease outlasts its session."""
    if not team.follower_lease:
        hello = HELLO | {"instance_id": "follow", "handlers": ["follow"], "held": []}
        with contextlib.closing(frames.Session(team)) as session:
            await session.send("hello", frames.encoded("hello", hello))
            (lease,) = await session.take(1)
            renewal = {"seq": frames.MEASURED_SEQ, "items": [{"lease": lease}]}
            await session.send("heartbeat", frames.encoded("heartbeat", renewal))
        team.follower_lease = {"run": lease.run, "fencing_token": lease.fencing_token}
    return team.follower_lease | {"page_token": ""}


async def _job_to_delete(team: Team) -> Fields:
    return {"name": await _with_timers(team), "cancel_active_runs": True}


async def _timers_to_cancel(team: Team) -> Fields:
    return {"parent": await _with_timers(team), "filter": "*"}


async def _edited_timers(team: Team) -> str:
    name = await _with_timers(team)
    await team.store([job(name, handler="edited", overlap_policy="OVERLAP_POLICY_ALLOW")])
    return name


async def _runs_to_reconcile(team: Team) -> Fields:
    await _edited_timers(team)
    return ALL


async def _waiting_runs(team: Team) -> Fields:
    name = team.new_name()
    await team.store([job(name)])
    return {"names": await team.trigger(name, BATCH, **LATER)}


async def _cancelled_runs(team: Team) -> Fields:
    name = team.new_name()
    await team.store([job(name, keep_runs=BATCH)])
    names = await team.trigger(name, BATCH, **LATER)
    await team.call("RunService/CancelRuns", names=names)
    return {"names": names, "include_cancelled_keys": True}


async def _upstream_runs(team: Team) -> Fields:
    return {"names": await team.trigger(ROOT, 10, **LATER)}


async def _timer(team: Team) -> Fields:
    found = await team.call("JobService/GetByKey", name=TIMERS, key="key9999")
    return {"name": found.run.name, **LATER}


async def _parts_run(team: Team) -> Fields:
    return {"name": team.parts_run, "with_payload": True, "with_archived": True}


async def _parts_to_retry(team: Team) -> Fields:
    return {"names": [team.parts_run]}


async def _part_to_dismiss(team: Team) -> Fields:
    return {"name": PARTS, "run": team.parts_run, "part": "9999"}


async def _log_to_locate(team: Team) -> Fields:
    others = [{"run": f"{team.parts_run}@{number}", "fencing_token": 1} for number in range(200)]
    return {"run": f"{team.parts_run}@9999", "others": others}


async def _new_pipeline(team: Team) -> Fields:
    head = team.new_name("head")
    await data.pipeline(team, head)
    return {"name": head, "downstream": True, "again": True, **minutes(200)}


async def _spare_calendar(team: Team) -> Fields:
    name = team.new_name()
    await team.call("CalendarService/CreateCalendar", calendar=data.calendar(name))
    return {"name": name}


def _digest() -> str:
    return hashlib.sha256(uuid.uuid4().bytes).hexdigest()


async def _principals(team: Team) -> Fields:
    names = [f"{NAME}:user{number}" for number in range(90)]
    expiry = {"expire_time": NOW + timedelta(days=1)}
    return {
        "principals": [{"name": name, "roles": list(data.MEMBER_ROLES)} for name in names],
        "tokens": [{"principal": name, "sha256": _digest(), **expiry} for name in names],
        "merge": True,
    }


async def _token(team: Team) -> Fields:
    return {"id": (await team.admin.create_token(f"{NAME}:spare", data.MEMBER_ROLES)).token.id}


_WIDE_EDIT = {
    "job": data.wide_job(WIDE, 1),
    "related": [data.wide_job(f"{WIDE}{n}", n) for n in range(32)],
}
_LARGE_TRIGGERS = [{"name": TIMERS, "args": ARGS, **LATER}] * (ROOM_BYTES // len(ARGS))
_WIDE_TRIGGERS = [{"name": WIDE, **PARAMS, **LATER}] * BATCH
_CHUNKS = [{"run": f"{PARTS}/none", "fencing_token": 1, "data": b"x" * 1_200}] * 200
_QUEUE = {"kind": "QUEUE_KIND_NAMESPACE", "name": NAME}
_SCHEDULES = {"schedules": data.schedules(7), "exclusions": CALENDARS, "count": BATCH}
_NEVER = {
    "schedules": [
        {"cron": f"{n}-59 * * * *", "time_zone": "Australia/Lord_Howe"} for n in range(16)
    ],
    "exclusions": [*CALENDARS[:7], data.ALWAYS],
}
_NEEDY = job(
    f"{NAME}/needy", schedules=data.schedules(3), needs=[{"job": f"{HEAD}-{n}"} for n in range(16)]
)

# Reads come first, and writes that leave work behind come last.
CALLS = (
    Call(
        "JobService/GetJob",
        "every list",
        {"name": WIDE, "with_subscribers": True, "with_allowances": True},
    ),
    Call("JobService/GetJob", "1,000 dependants", {"name": ROOT}),
    Call("JobService/GetJob", "undone work", {"name": FAILING[0]}),
    Call("JobService/ListJobs", "a page", ALL | PAGE),
    Call("JobService/ListJobs", "no match", ALL | {"filter": NO_MATCH}),
    Call("JobService/ListJobChanges", "scripts", {"name": SCRIPT} | PAGE),
    Call("JobService/ListJobChanges", "the namespace", {"name": f"{NAME}/"} | PAGE),
    Call("JobService/ListJobsAsOf", "a page", ALL | PAGE | {"time": NOW + timedelta(minutes=1)}),
    Call(
        "JobService/CountLosses",
        "1,000 jobs",
        {"parent": NAME, "relative_names": ["timers", "parts", *(f"job{n}" for n in range(998))]},
    ),
    Call("JobService/GetByKey", "a timer", {"name": TIMERS, "key": "key1", "with_archived": True}),
    Call("JobService/PreviewFireTimes", "16 schedules, 8 calendars", _SCHEDULES),
    Call(
        "JobService/PreviewFireTimes",
        "moved times",
        _SCHEDULES | {"on_excluded": "ON_EXCLUDED_NEXT"},
    ),
    Call("JobService/PreviewFireTimes", "every time excluded", _NEVER | {"count": BATCH}),
    Call("JobService/ListOccurrences", "ten years", {"name": FAILING[0]} | DECADE | PAGE),
    Call("JobService/AuditJobs", "the namespace", ALL | DECADE),
    Call(
        "JobService/ExplainOccurrence",
        "a failure",
        {"name": FAILING[0], "time": NOW - timedelta(minutes=5)},
    ),
    Call("JobService/ExplainOccurrence", "every list", {"name": WIDE, "time": NOW}),
    Call("JobService/GetBackfill", "1,000 times", {"name": FAILING[0]}),
    Call("JobService/ListProblems", "the namespace", ALL),
    Call("JobService/ListWarnings", "every check", ALL),
    Call("JobService/ListUndone", "the namespace", ALL | PAGE | {"rows_per_job": BATCH}),
    Call("JobService/ListUndone", "one job", {"parent": FAILING[0]} | PAGE),
    Call("JobService/RepairUndone", "a plan", ALL | {"validate_only": True}),
    Call(
        "JobService/RepairUndone",
        "ten years",
        {"parent": FAILING[0], "validate_only": True} | DECADE,
    ),
    Call("RunService/GetRun", "10,000 parts", _parts_run),
    Call("RunService/ListRuns", "a page", ALL | PAGE | {"with_archived": True}),
    Call("RunService/ListRuns", "no match", ALL | {"filter": NO_MATCH, "with_archived": True}),
    Call("RunService/ExportRuns", "a page", ALL | PAGE | {"with_archived": True}),
    Call("RunService/WatchRuns", "every stored run", ALL),
    Call("LogService/AppendLogs", "200 chunks", {"chunks": _CHUNKS}),
    Call("LogService/LocateLog", "200 others", _log_to_locate),
    Call("OverviewService/GetOverview", "the namespace", ALL),
    Call("OverviewService/GetForecast", "the namespace", ALL),
    Call("OverviewService/SearchJobs", "no match", ALL | {"query": "absent"}),
    Call("OverviewService/SearchJobs", "a page", ALL | {"page_size": 100}),
    Call("OverviewService/GetTimeline", "1,000 times", {"name": FAILING[0]} | PAGE),
    Call(
        "OverviewService/GetJobGraph",
        "1,000 dependants",
        {"name": ROOT, "time": NOW, "max_jobs": 200},
    ),
    Call(
        "OverviewService/GetJobGrid",
        "a pipeline",
        {"name": HEAD, "max_jobs": 100, "with_archived": True},
    ),
    Call("OverviewService/GetJobGrid", "the namespace", {"name": f"{NAME}/", "max_jobs": 100}),
    Call("OverviewService/GetChildGrid", "10,000 parts", {"name": PARTS, "with_archived": True}),
    Call("OverviewService/GetDurations", "1,000 runs", {"name": FAILING[0], "with_archived": True}),
    Call("WorkerService/Standby", "10,000 leases", {"hello": HELLO}),
    Call("WorkerService/Park", "10,000 leases", {"standby": {"hello": HELLO}}),
    Call("WorkerService/ListWorkers", "a page", PAGE | {"with_lost": True, "with_counts": True}),
    Call("WorkerService/ListHosts", "a page", PAGE),
    Call("QueueService/ListQueues", "a page", PAGE),
    Call("QueueService/GetQueue", "the namespace", _QUEUE),
    Call("UsageService/ListDemand", "15 minutes", PAGE | {"lookahead": timedelta(minutes=15)}),
    Call("UsageService/ListUsage", "the namespace", PAGE | {"parent": NAME}),
    Call("CalendarService/GetCalendar", "every list", {"name": CALENDARS[0]}),
    Call("CalendarService/ListCalendars", "a page", PAGE | {"parent": NAME}),
    Call(
        "CalendarService/PreviewCalendar",
        "every list",
        {"calendar": data.calendar(CALENDARS[0], 9), "count": BATCH},
    ),
    Call("RunService/GetUpstream", "a page of 10,000 parts", _upstream_parts),
    Call("FenceService/GetFence", "none", {"resource": f"{NAME}/none"}, "NOT_FOUND"),
    Call(
        "FenceService/AdvanceFence",
        "no lease",
        {"resource": f"{NAME}/f", "run": f"{PARTS}/manual-0", "fencing_token": 1},
        "FAILED_PRECONDITION",
    ),
    Call("ClusterService/GetStatus", "", {}),
    Call("ClusterService/RequireSchema", "", {"schema": 4}),
    Call("ClusterService/ListEndpoints", "", {"full": True}),
    Call("ShardService/GetDirectory", "1,000 namespaces", {"namespaces": short_names(BATCH)}),
    Call("AccessService/WhoAmI", "", {}),
    Call("AccessService/ListIssuers", "", {}),
    Call(
        "AccessService/SignIn",
        "no issuer",
        {"id_token": "a" * 32 * 1024, "sha256": _digest()},
        "FAILED_PRECONDITION",
    ),
    Call("AccessService/ApplyAccess", "90 tokens", _principals),
    Call("AccessService/ListAccess", "a page", PAGE | {"parent": NAME}),
    Call("AccessService/RevokeToken", "", _token),
    Call("AccessService/OpenSession", "", {"sha256": _digest()}),
    Call("AccessService/CloseSession", "no session", {}, "NOT_FOUND"),
    Call("QueueService/PauseQueue", "the namespace", _QUEUE | {"team": True}),
    Call("QueueService/ResumeQueue", "the namespace", _QUEUE | {"team": True}),
    Call(
        "CalendarService/CreateCalendar", "every list", {"calendar": data.calendar(f"{NAME}/new")}
    ),
    Call(
        "CalendarService/UpdateCalendar",
        "every list",
        {"calendar": data.calendar(CALENDARS[0], 30)},
    ),
    Call("CalendarService/DeleteCalendar", "every list", _spare_calendar),
    Call("JobService/CreateJob", "every list", {"job": data.wide_job(f"{WIDE}-new", 2)}),
    Call("JobService/CreateJob", "every time excluded", {"job": job(f"{NAME}/never", **_NEVER)}),
    Call(
        "JobService/UpdateJob",
        "a review of 16 needs",
        {"job": _NEEDY, "allow_missing": True, "validate_only": True},
    ),
    Call("JobService/CreateJob", "a deleted job returns", _one_returns),
    Call(
        "JobService/UpdateJob",
        "a review with 32 related jobs",
        _WIDE_EDIT | {"validate_only": True},
    ),
    Call("JobService/UpdateJob", "a script", {"job": data.script_job(SCRIPT, 26)}),
    Call(
        "JobService/UpdateJob", "1,000 dependants", {"job": job(ROOT, schedules=data.schedules())}
    ),
    Call("JobService/UpdateJob", "10,000 timers", {"job": job(TIMERS, priority=1)}),
    Call("JobService/ApplyJobs", "1,000 jobs of 16 schedules", _jobs(_scheduled, BATCH)),
    Call("JobService/ApplyJobs", "1,000 jobs of 780 parts", _jobs(_with_parts, BATCH)),
    Call("JobService/ApplyJobs", "1,000 jobs after 16 each", _jobs(_after_root, BATCH)),
    Call("JobService/ApplyJobs", "every list", _jobs(data.wide_job, 140)),
    Call("JobService/ApplyJobs", "1,000 deleted jobs return", _many_return),
    Call("JobService/DeleteJob", "10,000 timers", _job_to_delete),
    Call("JobService/PauseJob", "10,000 timers", {"name": TIMERS, "hold": True}),
    Call("JobService/ResumeJob", "10,000 timers", {"name": TIMERS}),
    Call("JobService/TriggerJob", "17,000 arguments", {"name": TIMERS, "args": ARGS}),
    Call(
        "JobService/TriggerJobLater",
        "a payload",
        {"name": TIMERS, "payload_override": b"x" * PAYLOAD_BYTES} | LATER,
    ),
    Call("JobService/TriggerJobs", "17,000 arguments each", {"triggers": _LARGE_TRIGGERS}),
    Call("JobService/TriggerJobs", "1,000 with every parameter", {"triggers": _WIDE_TRIGGERS}),
    Call(
        "JobService/StreamTriggers",
        "17,000 arguments each",
        {
            "seq": 1,
            "triggers": [
                each | {"request_id": f"large{n}"} for n, each in enumerate(_LARGE_TRIGGERS)
            ],
        },
    ),
    Call(
        "JobService/StreamTriggers",
        "250 with every parameter",
        {
            "seq": 1,
            "triggers": [
                each | {"request_id": f"wide{n}"} for n, each in enumerate(_WIDE_TRIGGERS[:250])
            ],
        },
    ),
    Call("JobService/CancelByKey", "1,000 keys", {"name": TIMERS, "keys": KEYS}),
    Call("JobService/ReconcileRuns", "10,000 timers", _runs_to_reconcile),
    Call("RunService/RescheduleRun", "a timer", _timer),
    Call("RunService/CancelRuns", "1,000 names", _waiting_runs),
    Call("RunService/CancelRuns", "10,000 by filter", _timers_to_cancel),
    Call("RunService/CancelRuns", "1,000 dependants each", _upstream_runs),
    Call("RunService/RetryRuns", "1,000 names", _cancelled_runs),
    Call("JobService/DismissFailures", "one of 10,000 parts", _part_to_dismiss),
    Call("JobService/DismissFailures", "1,000 times", {"name": FAILING[0]}),
    Call("JobService/RepairUndone", "a period of 1,000", {"parent": FAILING[1]} | minutes(1_000)),
    Call("JobService/RepairUndone", "1,000 times", {"parent": FAILING[2]}),
    Call("RunService/RetryRuns", "10,000 parts", _parts_to_retry),
    Call("JobService/RepairUndone", "the namespace", ALL),
    Call(
        "JobService/BackfillJob", "100,000 times", {"name": HEAD, "again": True} | minutes(100_000)
    ),
    Call("JobService/CancelBackfill", "100,000 times", {"name": HEAD}),
    Call("JobService/BackfillJob", "20,000 runs downstream", _new_pipeline),
)
