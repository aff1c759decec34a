"""A bad edit of every job field, the bad removals of a job, and how deploys.md undoes each.

To add a field, list an edit that a handler would notice, or else any edit.
"""

import enum
from dataclasses import dataclass, field

HOURLY = "0 * * * *"
OFF, OTHER_OFF = "off", "other-off"  # calendars that exclude the same hours, until one is edited
LISTED = {"listed": True}
NAMES = ("acme", "globex", "initech")
# What starts the job.
CRON, AFTER, TIMERS, DELAY, EVENTS = "cron", "after", "timers", "delay", "events"
USUAL = (CRON, CRON, AFTER, TIMERS)


class Undo(enum.Enum):
    """What a team does beyond the guide's usual steps. Most are rows of its last table."""

    STEPS = enum.auto()  # nothing
    DISMISS = enum.auto()  # the job had too many times
    PERIOD = enum.auto()  # it lost times that are not listed as undone
    CANCELLED = enum.auto()  # a policy cancelled its triggered runs
    BY_HAND = enum.auto()  # it had too few times, or other ones; nothing can list the lost ones
    GAP = enum.auto()  # it was removed, so its times since then are a gap
    FINISH = enum.auto()  # as GAP, but the runs of its other name have finished some parts


@dataclass(frozen=True)
class Edit:
    """Keys of job files. None removes a key.

    Attributes:
        field: of `JobSpec` or of its `FanOut`, or how the job is removed.
        good: what both definitions have, unless `bad` replaces it.
        starts: what may start the job.
    """

    field: str
    undo: Undo
    bad: dict
    good: dict = field(default_factory=dict)
    starts: tuple[str, ...] = USUAL


def tier(default):
    return {"params": {"tier": {"default": default}}}


def day(default, **more):
    return {"params": {"day": {"type": "date", "default": default, **more}}}


def args(names=NAMES, **more):
    return {"args": {"names": list(names), "rate": 1} | more}


STEPS = Undo.STEPS
SCHEDULED = {"starts": (CRON,)}
PARTS, LISTS, HOSTS = {"parts": list(NAMES)}, {"parts": LISTED}, {"each_host": True, "parts": None}
WHOLE = {"parts": None}
ON_OFF, NEXT = {"exclude": OFF}, {"on_excluded": "next"}
NEEDS = {"needs": "load", "needs_timeout": "20d"}
KEYED = {"concurrency_key": "db"}

EDITS = (
    Edit("handler", STEPS, {"handler": "other"}),
    Edit("payload", STEPS, args(rate=100)),
    Edit("payload", STEPS, args(extra=True)),
    Edit("payload", STEPS, args(["acme", "closed", "gone"]), LISTS),
    Edit("content_type", STEPS, {"content_type": "text/plain"}),
    Edit("queue", STEPS, {"queue": "alpha-big"}),
    Edit("params", STEPS, tier("all"), tier("paid")),
    Edit("params", STEPS, tier("all"), tier("paid") | LISTS),
    Edit("params", STEPS, day("2020-02-02"), day("today")),
    Edit("params", STEPS, day("today"), day("2020-02-02")),
    Edit("params", STEPS, tier("all"), {"params": None}),
    Edit("day_zone", STEPS, {"day_zone": "Asia/Tokyo"}),
    # What starts it
    Edit("schedules", Undo.DISMISS, {"cron": "0,30 * * * *"}, **SCHEDULED),
    Edit("schedules", Undo.BY_HAND, {"cron": "30 * * * *"}, **SCHEDULED),
    Edit("schedules", Undo.DISMISS, {"cron": HOURLY}, starts=(TIMERS,)),
    Edit("max_runs", Undo.DISMISS, {"max_runs": None}, {"max_runs": 1}, **SCHEDULED),
    Edit("exclusions", STEPS, {"exclude": None}, ON_OFF, **SCHEDULED),
    Edit("exclusions", STEPS, {"exclude": None, "on_excluded": None}, ON_OFF | NEXT, **SCHEDULED),
    Edit("exclusions", STEPS, ON_OFF, **SCHEDULED),
    Edit("calendars", STEPS, {}, {"exclude": OTHER_OFF}, **SCHEDULED),
    Edit("on_excluded", STEPS, NEXT, ON_OFF, **SCHEDULED),
    Edit("after", STEPS, {"after": "load"}, starts=(TIMERS,)),
    Edit(
        "after",
        STEPS,
        {"after": "load:any", "labels": {"tocsin.intended": "any-parts"}},
        starts=(AFTER,),
    ),
    Edit("after", Undo.DISMISS, {"after": "spare"}, starts=(AFTER,)),
    Edit("fixed_delay_ms", Undo.DISMISS, {"fixed_delay": "20m"}, WHOLE, starts=(TIMERS,)),
    Edit("fixed_delay_ms", STEPS, {"fixed_delay": "20m"}, starts=(DELAY,)),
    Edit("notify", STEPS, {"notify_on": ["dead_letter", "succeeded"]}, starts=(EVENTS,)),
    Edit("start_paused", STEPS, {"paused": True, "labels": {"tocsin.intended": "paused"}}),
    # When its runs may start
    Edit("needs", STEPS, NEEDS, **SCHEDULED),
    Edit("needs", STEPS, {"needs": None, "needs_timeout": None}, NEEDS, **SCHEDULED),
    Edit("needs_timeout_ms", STEPS, {"needs_timeout": "10m"}, NEEDS, **SCHEDULED),
    Edit("overlap", STEPS, {"overlap": "allow"}),
    Edit("overlap", STEPS, {"overlap": "skip"}, **SCHEDULED),
    Edit("overlap", Undo.CANCELLED, {"overlap": "cancel_running"}, **SCHEDULED),
    Edit("misfire", STEPS, {"misfire": "skip"}, **SCHEDULED),
    Edit("misfire_grace_ms", STEPS, {"misfire_grace": "5s"}, **SCHEDULED),
    Edit("catchup_limit", STEPS, {"catchup_limit": 1}, {"misfire": "all"}, **SCHEDULED),
    Edit("jitter_ms", STEPS, {"jitter": "50m"}, **SCHEDULED),
    Edit("start_deadline_ms", Undo.CANCELLED, {"start_deadline": "30m"}, starts=(CRON, TIMERS)),
    Edit("priority", STEPS, {"priority": 1}),
    Edit("max_concurrent_runs", STEPS, {"max_concurrent": 1}, {"overlap": "allow"}),
    Edit("concurrency_key", STEPS, KEYED),
    Edit("hold_key", STEPS, {"hold_key": False}),
    Edit("max_concurrent_per_key", STEPS, {"max_per_key": 5}, KEYED),
    # Attempts
    Edit("retry", STEPS, {"max_attempts": 1}),
    Edit("retry", STEPS, {"max_attempts": 9}, {"max_attempts": 1}),
    Edit("lease_duration_ms", STEPS, {"lease": "5m"}),
    Edit("attempt_timeout_ms", STEPS, {"attempt_timeout": "30d"}),
    Edit("uncounted_drains", STEPS, {"uncounted_drains": 7}),
    # Alerts and records
    Edit("must_succeed_within_ms", STEPS, {"must_succeed_within": "10m"}),
    Edit("finish_within_ms", STEPS, {"finish_within": "10m"}),
    Edit("pause_after_failures", STEPS, {"pause_after_failures": 1}),
    Edit("latest_only", Undo.PERIOD, {"latest_only": True}, WHOLE, **SCHEDULED),
    Edit("keep_runs", STEPS, {"keep_runs": 1}, **SCHEDULED),
    Edit("labels", STEPS, {"labels": {"tier": "bad"}}),
    Edit("description", STEPS, {"description": "bad"}),
    # Parts and hosts
    Edit("fan_out", STEPS, PARTS, WHOLE),
    Edit("fan_out", STEPS, WHOLE, LISTS),
    Edit("fan_out", STEPS, HOSTS, WHOLE),
    Edit("fan_out.count", STEPS, {"parts": 3}, {"parts": 2}),
    Edit("fan_out.names", STEPS, {"parts": ["acme", "closed"]}, PARTS),
    Edit("fan_out.names", STEPS, LISTS, PARTS),
    Edit("fan_out.labels", STEPS, {"each_host": {"role": "none"}}, HOSTS),
    Edit("fan_out.max_parallel", STEPS, {"max_parallel": 1}, PARTS),
    Edit("fan_out.tolerate", STEPS, {"tolerate": 2}, LISTS),
    Edit("fan_out.stop_on_failure", STEPS, {"stop_on_failure": True}, PARTS),
    Edit("fan_out.host_wait_ms", STEPS, {"host_wait": "5m"}, HOSTS),
    Edit("fan_out.jitter_ms", STEPS, {"jitter": "50m"}, HOSTS, **SCHEDULED),
    Edit("fan_out.min_parts", STEPS, {"min_parts": 9}, LISTS),
    # A seed picks its edit by position, so new ones go last.
    Edit("rate", STEPS, {"rate": "1/1m"}),
    Edit("rate", STEPS, {"rate": None}, {"rate": "1/1s"}),
)
RENAME, REMOVAL, STAGING = "rename", "removal", "staging"
TASK = {"handler": "task"}  # The workers of the bad deploy lack it.
REMOVALS = (
    Edit(RENAME, Undo.GAP, {}, WHOLE),
    Edit(RENAME, Undo.GAP, {"handler": "other"}, TASK | WHOLE),
    Edit(REMOVAL, Undo.GAP, {}),
    Edit(REMOVAL, Undo.GAP, {}, TASK, starts=(TIMERS, TIMERS, CRON)),
    Edit(STAGING, Undo.GAP, {}),
    Edit(RENAME, Undo.FINISH, {}, PARTS, **SCHEDULED),
    Edit(RENAME, Undo.FINISH, {}, LISTS, **SCHEDULED),
)
# These edits can drop scheduled times. Nothing lists those if the edit has made the job
# latest-only. Only the seeds with an upgrade leave `latest_only` unset.
DROP_TIMES = ("overlap", "start_deadline_ms")
# The edits whose decisions a run keeps copies of. Most even seeds draw from these.
DECIDING = tuple(
    edit
    for edit in EDITS
    if edit.field in ("payload", "params", "exclusions", "calendars", "on_excluded", "after")
)
