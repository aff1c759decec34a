"""The table of job fields.

One row defines an option of `tocsin job create`, a key in job files, and what `tocsin job diff` and
`tocsin job export` print. A new `Job` attribute needs only a row in ATTRIBUTE_FIELDS.
"""

from dataclasses import KW_ONLY, dataclass
from functools import cached_property
from typing import Any

from tocsin._specs import job_params
from tocsin._specs.cron_dialects import Dialect
from tocsin._specs.times import zone_name
from tocsin._specs.values import (
    AFTER,
    DURATION,
    HOSTS,
    INSTANT,
    NEED,
    PARAM,
    PARTS,
    PAYLOAD,
    RATE,
    Choice,
    Flag,
    Number,
    Pairs,
    Text,
)
from tocsin.calendar import OnExcluded
from tocsin.schedule import DstFold, DstGap
from tocsin.types import EventKind, Job, MisfirePolicy, OverlapPolicy
from tocsin.types._event_groups import EVENT_GROUPS, IMPLIED_EVENTS


@dataclass(frozen=True)
class Field:
    """One setting of a job.

    Attributes:
        key: its name in job files.
        attribute: the `Job` attribute that stores it, with a dot if it is nested.
        default: shown in help only; the cluster applies defaults.
        requires: the key of a field that must be given with this one.
        option: its name on the command line, if that differs from the key.
        completes: the names that shell completion offers, such as "queues".
    """

    key: str
    kind: Text | Number | Choice | Flag
    help: str
    _: KW_ONLY
    attribute: str = ""
    default: str = ""
    repeated: bool = False
    requires: str = ""
    option: str = ""
    completes: str = ""

    @property
    def flag(self) -> str:
        return "--" + (self.option or self.key).replace("_", "-")

    @cached_property
    def path(self) -> tuple[str, ...]:
        """The names that lead from a job to its `attribute`."""
        return tuple(self.attribute.split("."))

    @cached_property
    def unset(self) -> Any:
        """The value of this field when it is omitted. It is shared, so do not change it."""
        return {} if isinstance(self.kind, Pairs) else () if self.repeated else None

    def written(self, job: Job) -> Any:
        """The job's value as it appears in a job file; None or empty if it is not set."""
        value: Any = job
        for name in self.path:
            value = getattr(value, name)
            if value is None:
                return None
        if isinstance(self.kind, Pairs):
            return dict(sorted(value.items()))
        if self.kind is PARAM:
            return job_params.written(value)
        if self.repeated:
            return [self.kind.write(item) for item in value]
        return self.kind.write(value)


# Combined into `Job.schedules`.
SCHEDULE_FIELDS = (
    Field("every", DURATION, "Run at a fixed interval, such as 5s or 1h30m.", repeated=True),
    Field(
        "every_local",
        DURATION,
        "Run every N days or weeks, such as 2w, at the local time of --start in --tz.",
        repeated=True,
        requires="start",
    ),
    Field(
        "cron",
        Text("EXPR"),
        "Run on a cron schedule: 5 fields, or 6 with seconds first.",
        repeated=True,
    ),
    Field("cron_dialect", Choice(Dialect), "Translate --cron from this syntax.", requires="cron"),
    Field(
        "at",
        INSTANT,
        "Run once: now, +2h, 09:00, 'tomorrow 09:00' or 2026-11-29T07:00:00Z. A time without a "
        "date is in --tz, or else in this machine's zone.",
        repeated=True,
    ),
    Field(
        "tz",
        Text("ZONE", zone_name),
        "IANA time zone for --cron (UTC if omitted) and for times without an offset.",
    ),
    Field(
        "dst_gap",
        Choice(DstGap),
        "Policy for a local time that a DST change skips.",
        default="depends on the expression",
        requires="cron",
    ),
    Field(
        "dst_fold",
        Choice(DstFold),
        "Policy for a local time that a DST change repeats.",
        default="depends on the expression",
        requires="cron",
    ),
    Field("start", INSTANT, "Schedule nothing before this time; --every counts from it."),
    Field("end", INSTANT, "Schedule nothing after this time."),
)

# Combined into `Job.handler` and `Job.payload`.
WORK_FIELDS = (
    Field("command", Text("COMMAND"), "Shell command, run by `tocsin worker shell`."),
    Field(
        "shell",
        Text("PATH"),
        "Shell for --command, with any options. With /bin/sh, it continues after a failed step.",
        default="the #! line, or bash with -e and pipefail",
        requires="command",
    ),
    Field("env", Pairs("NAME=VALUE"), "Environment variable for --command.", requires="command"),
    Field(
        "cwd",
        Text("PATH"),
        "Working directory for --command.",
        default="the user's home",
        requires="command",
    ),
    Field(
        "secret_env",
        Pairs("NAME=SECRET"),
        "Environment variable for --command, set to a secret that the worker has.",
        requires="command",
    ),
    Field(
        "user",
        Text("NAME"),
        "User to run --command as; the worker must allow it.",
        default="the worker's user",
        requires="command",
    ),
    Field(
        "background",
        Text("leave|wait|kill"),
        "Policy for processes that remain when --command exits.",
        default="leave",
        requires="command",
    ),
    Field(
        "kill_grace",
        DURATION,
        "Time from SIGTERM to SIGKILL when --command is stopped.",
        default="5s",
        requires="command",
    ),
    Field(
        "snooze",
        DURATION,
        "If --command exits with --snooze-exit-code, run it again after this long, without "
        "using an attempt.",
        requires="command",
    ),
    Field(
        "snooze_exit_code",
        Number(1, 255),
        "Exit code with which --command asks for --snooze.",
        default="75",
        requires="command",
    ),
    Field(
        "parts_command",
        Text("COMMAND"),
        "Command that prints the names of each run's parts, one per line or as a JSON array. "
        "--command then runs for each name, which it gets as $TOCSIN_PART.",
        requires="command",
    ),
    Field(
        "url", Text("URL"), "URL, requested by `tocsin worker http`. It can use {{secret.NAME}}."
    ),
    Field(
        "method",
        Text("METHOD"),
        "HTTP method for --url.",
        default="GET; POST with --body",
        requires="url",
    ),
    Field(
        "headers", Pairs("NAME=VALUE"), "Request header for --url.", requires="url", option="header"
    ),
    Field("body", Text("TEXT"), "Request body for --url.", requires="url"),
    Field(
        "secret_headers",
        Pairs("NAME=SECRET"),
        "Request header for --url, set to a secret that the worker has.",
        requires="url",
        option="secret_header",
    ),
    Field(
        "request_timeout",
        DURATION,
        "Time limit for the request to --url.",
        default="the attempt timeout",
        requires="url",
    ),
    Field(
        "redirects_max",
        Number(0, 10),
        "Redirects to follow from --url.",
        default="0",
        requires="url",
    ),
    Field(
        "oauth2",
        Pairs("KEY=VALUE"),
        "OAuth2 client credentials for --url: token_url, client_id and secret_name, and "
        "optionally scope, audience, resource, form.NAME and auth.",
        requires="url",
    ),
    Field(
        "expect_text",
        Text("TEXT"),
        "Fail unless the response from --url contains this text.",
        requires="url",
    ),
    Field(
        "expect_json",
        Text("PATH=VALUE"),
        "Fail unless the response from --url has this JSON value, such as ok=true or "
        "'error is absent'.",
        requires="url",
    ),
    Field(
        "poll_until",
        Text("CONDITION"),
        "Follow a 202 from --url to its status URL, until that returns this JSON value or HTTP "
        "status, such as state=done, 200 or 200|204.",
        requires="url",
    ),
    Field(
        "poll_fail",
        Text("CONDITION"),
        "With --poll-until, fail the run on this JSON value or HTTP status.",
        requires="url",
    ),
    Field(
        "poll_interval",
        DURATION,
        "With --poll-until, the time between polls.",
        default="5s",
        requires="url",
    ),
    Field(
        "poll_url_json",
        Text("PATH"),
        "With --poll-until, the JSON value of the 202 that has the status URL.",
        default="the Location header",
        requires="url",
    ),
    Field(
        "poll_url_header",
        Text("NAME"),
        "With --poll-until, the header of the 202 that has the status URL.",
        requires="url",
    ),
    Field(
        "poll_url",
        Text("TEMPLATE"),
        "With --poll-until, build the status URL from the 202, such as /exports/{{response.id}}.",
        requires="url",
    ),
    Field(
        "trusted_origins",
        Text("ORIGIN"),
        "Another origin that gets the credentials of --url in redirects and polls, such as "
        "https://eu.example.com.",
        repeated=True,
        requires="url",
        option="trusted_origin",
    ),
    Field(
        "parts_url",
        Text("URL"),
        "URL or path that returns the names of each run's parts as a JSON array. --url is then "
        "requested for each name, which it gets as {{part}}.",
        requires="url",
    ),
    Field("handler", Text("NAME"), "Name of a handler in your own worker.", completes="handlers"),
    Field(
        "payload",
        PAYLOAD,
        "Keyword arguments for the handler, as a JSON object; @- reads stdin.",
        requires="handler",
    ),
)

# The keys of work fields in a built-in handler's payload, where they differ.
PAYLOAD_KEYS = {
    "kill_grace": "kill_grace_s",
    "snooze": "snooze_s",
    "request_timeout": "timeout_s",
    "poll_interval": "poll_interval_s",
}

# Also accepted by `tocsin job preview`.
EXCLUSION_FIELDS = (
    Field(
        "exclude",
        Text("CALENDAR"),
        "Do not run at times that this calendar excludes; see `tocsin calendar`.",
        attribute="exclusions",
        repeated=True,
        completes="calendars",
    ),
    Field(
        "on_excluded",
        Choice(OnExcluded),
        "Skip an excluded occurrence, or move it to the next allowed time.",
        attribute="on_excluded",
        default="skip",
        requires="exclude",
    ),
)

# Each is stored in one attribute. Export writes them in this order.
ATTRIBUTE_FIELDS = (
    Field("description", Text("TEXT"), "What the job is for.", attribute="description"),
    Field(
        "fixed_delay",
        DURATION,
        "Instead of a schedule: run now, and again this long after each run ends. 1s to 366d.",
        attribute="fixed_delay",
    ),
    Field(
        "after",
        AFTER,
        "Run after each run of JOB. CONDITION is success (default), failure or any.",
        attribute="after",
        repeated=True,
        completes="jobs",
    ),
    Field(
        "needs",
        NEED,
        "Start a scheduled run only when JOB has succeeded for the same period. Options: "
        "match=day, only=last, offset=DURATION, if_skipped=ignore, on_failure=fail.",
        attribute="needs",
        repeated=True,
        completes="jobs",
    ),
    Field(
        "needs_timeout",
        DURATION,
        "Fail a run that has waited this long for --needs.",
        attribute="needs_timeout",
        default="24h",
    ),
    Field(
        "params",
        PARAM,
        "Declare a parameter that a trigger can set. TYPE is string, integer, number, "
        "boolean or date.",
        attribute="params",
        repeated=True,
        option="param",
    ),
    Field(
        "content_type",
        Text("TYPE"),
        "Media type of a --payload that is not JSON.",
        attribute="content_type",
        requires="handler",
    ),
    Field(
        "queue",
        Text("NAME"),
        "Queue for the job's runs.",
        attribute="queue",
        default="default",
        completes="queues",
    ),
    Field(
        "priority",
        Number(0, 9),
        "Priority, from 0 (low) to 9 (high).",
        attribute="priority",
        default="5",
    ),
    Field(
        "overlap",
        Choice(OverlapPolicy),
        "Policy for an occurrence that comes due while a run is active. With per_key, each "
        "trigger key runs only its newest input, and drops earlier ones that still wait. With "
        "in_order, the runs of each concurrency key go one at a time, oldest first; that is the "
        "default if the key ends in a parameter.",
        attribute="overlap_policy",
        default="queue_one; queue_all if the job needs every time; allow for a declared task",
    ),
    Field(
        "misfire",
        Choice(MisfirePolicy),
        "Policy for occurrences that are later than --misfire-grace.",
        attribute="misfire_policy",
        default="latest, or all if the job needs every time",
    ),
    Field(
        "misfire_grace",
        DURATION,
        "How late an occurrence can be before it is a misfire.",
        attribute="misfire_grace",
        default="60s",
    ),
    Field(
        "catchup_limit",
        Number(1, 1000),
        "With --misfire all, run only the newest N missed occurrences.",
        attribute="catchup_limit",
        default="100",
    ),
    Field(
        "max_attempts",
        Number(1, 1000),
        "Attempts per run, including the first. An in_order job gets enough for over an hour.",
        attribute="retry_policy.max_attempts",
        default="3",
    ),
    Field(
        "retry_initial",
        DURATION,
        "Delay before the first retry.",
        attribute="retry_policy.initial_backoff",
        default="10s",
    ),
    Field(
        "retry_max",
        DURATION,
        "Maximum delay between attempts.",
        attribute="retry_policy.max_backoff",
        default="1h",
    ),
    Field(
        "retry_factor",
        Number(1, 100, whole=False),
        "Multiply the delay by N after each retry.",
        attribute="retry_policy.backoff_multiplier",
        default="2",
    ),
    Field(
        "non_retryable",
        Text("KIND"),
        "Do not retry after this kind of error, such as exit-code-2.",
        attribute="retry_policy.non_retryable_errors",
        repeated=True,
    ),
    Field(
        "uncounted_drains",
        Number(1, 100),
        "Do not count up to N attempts of a run that a worker's drain or a pod's eviction stops.",
        attribute="uncounted_drains",
        default="every attempt counts",
    ),
    Field(
        "lease",
        DURATION,
        "How long a worker keeps a run without a heartbeat.",
        attribute="lease_duration",
        default="30s, or longer for a pod",
    ),
    Field(
        "attempt_timeout",
        DURATION,
        "Time limit for one attempt.",
        attribute="attempt_timeout",
        default="24h",
    ),
    Field(
        "jitter",
        DURATION,
        "Delay runs by a stable offset within this window.",
        attribute="jitter",
        default="none",
    ),
    Field(
        "max_runs",
        Number(1, 1_000_000_000),
        "Stop scheduling after N occurrences, including coalesced ones.",
        attribute="max_runs",
        default="no limit",
    ),
    Field(
        "keep_runs",
        Number(1, 10_000),
        "Keep the records of the last N finished runs.",
        attribute="keep_runs",
        default="the cluster's limits.runs_per_job",
    ),
    Field(
        "must_succeed_within",
        DURATION,
        "Raise an alert if no run succeeds for this long.",
        attribute="must_succeed_within",
        default="no alert",
    ),
    Field(
        "finish_within",
        DURATION,
        "Raise an event if a run has not finished this long after its nominal time.",
        attribute="finish_within",
        default="no deadline",
    ),
    Field(
        "pause_after_failures",
        Number(1, 1_000),
        "Pause the job after N failed runs in a row.",
        attribute="pause_after_failures",
        default="never",
    ),
    Field(
        "hold_key",
        Flag(has_false=True),
        "With in_order, whether a failed run holds its concurrency key until it is repaired or "
        "dismissed.",
        attribute="hold_key",
        default="yes",
    ),
    Field(
        "latest_only",
        Flag(has_false=True),
        "Whether a success makes up for earlier times. If not, every time gets its own run, and "
        "stays listed until it succeeds.",
        attribute="latest_only",
        default="yes, unless the job is given its time or has listed parts; in a pipeline, failed "
        "times stay listed, but missed ones still merge",
    ),
    Field(
        "day_zone",
        Text("ZONE", zone_name),
        "IANA time zone in which the days of a job without --cron are counted.",
        attribute="day_zone",
        default="UTC",
    ),
    Field(
        "paused",
        Flag(),
        "Create the job paused. This neither pauses nor resumes a job that exists.",
        attribute="start_paused",
    ),
    Field(
        "start_deadline",
        DURATION,
        "Skip a run that has never been assigned to a worker this long after it was due.",
        attribute="start_deadline",
        default="no deadline",
    ),
    Field(
        "max_concurrent",
        Number(1, 1_000_000),
        "Maximum concurrent runs of this job; use with --overlap allow, per_key or in_order.",
        attribute="max_concurrent_runs",
        default="no limit",
    ),
    Field(
        "concurrency_key",
        Text("KEY"),
        "Share a concurrency limit with the jobs in this namespace that use KEY. End it in "
        "{{param.NAME}} or {{part}} for a limit on each value.",
        attribute="concurrency_key",
    ),
    Field(
        "max_per_key",
        Number(1, 1_000_000),
        "Maximum concurrent runs with the same --concurrency-key.",
        attribute="max_concurrent_per_key",
        default="1",
    ),
    Field(
        "rate",
        RATE,
        "Start at most this many attempts per interval, evenly spaced, such as 5/1s or 100/1m. "
        "It applies to each value of --concurrency-key, or else to the job.",
        attribute="rate",
        default="no limit",
    ),
    Field(
        "parts",
        PARTS,
        "Split each run into N parts, or into named ones. Any worker may take any part.",
        attribute="parts",
    ),
    Field(
        "min_parts",
        Number(0, 10_000),
        "Fail a listing that finds fewer than N parts, before any of them starts. With 0, an "
        "empty list succeeds.",
        attribute="min_parts",
        default="1",
    ),
    Field(
        "each_host",
        HOSTS,
        "Run once on every host of the queue, or on those with these labels.",
        attribute="each_host",
    ),
    Field(
        "max_parallel",
        Number(1, 10_000),
        "Maximum parts or hosts of this job that run at once.",
        attribute="max_parallel",
        default="no limit",
    ),
    Field(
        "tolerate",
        Number(1, 10_000),
        "Let a run succeed although up to N of its parts or hosts fail.",
        attribute="tolerate",
        default="none may fail",
    ),
    Field(
        "stop_on_failure",
        Flag(),
        "Start no more parts or hosts of a run once more have failed than it tolerates.",
        attribute="stop_on_failure",
    ),
    Field(
        "host_wait",
        DURATION,
        "How long to wait for an absent host, at most until the next occurrence.",
        attribute="host_wait",
        default="10m",
    ),
    *EXCLUSION_FIELDS,
    Field(
        "notify_on",
        Choice(EventKind, without=IMPLIED_EVENTS, groups=tuple(EVENT_GROUPS)),
        "Run on this event from a job in the same namespace; see `tocsin notification`.",
        attribute="notify.events",
        repeated=True,
    ),
    Field(
        "notify_job",
        Text("JOB"),
        "Run only on events from this job.",
        attribute="notify.jobs",
        repeated=True,
        completes="jobs",
    ),
    Field(
        "notify_labels",
        Pairs("KEY=VALUE"),
        "Run only on events from jobs that have this label.",
        attribute="notify.labels",
        option="notify_label",
    ),
    Field(
        "notify_include_labels",
        Flag(),
        "Send the job's labels and description with each event.",
        attribute="notify.include_labels",
    ),
    Field(
        "notify_all_namespaces",
        Flag(),
        "Run on events from every namespace. For an admin, in the namespace admin.",
        attribute="notify.all_namespaces",
    ),
    Field(
        "notify_only_with_output",
        Flag(),
        "Send succeeded only if the command printed something.",
        attribute="notify.only_with_output",
    ),
    Field(
        "notify_include_output",
        Flag(),
        "Send the end of the output with succeeded, for named jobs. Masking can miss a secret.",
        attribute="notify.include_output",
    ),
    Field(
        "notify_after_failures",
        Number(1, 10_000),
        "Run once per streak of failures, when N runs of a job have failed in a row.",
        attribute="notify.after_failures",
        default="on every failure",
    ),
    Field(
        "notify_summary",
        DURATION,
        "Collect events into one summary for each such interval. Not for webhooks and commands.",
        attribute="notify.summary",
        default="no summaries",
    ),
    Field(
        "labels",
        Pairs("KEY=VALUE"),
        "Label for use in filters.",
        attribute="labels",
        option="label",
    ),
)

# Another way to write `parts: {listed: true}`, which an option cannot hold.
_PARTS_LISTED = Field(
    "parts_listed",
    Flag(),
    "Split each run into the parts that the handler's `parts` function lists.",
)

FIELDS = (*SCHEDULE_FIELDS, *WORK_FIELDS, _PARTS_LISTED, *ATTRIBUTE_FIELDS)

# The `Job` attributes that users set, apart from the name. The cluster sets the others.
DEFINED_ATTRIBUTES = frozenset(
    {"handler", "payload", "schedules"}
    | {field.attribute.partition(".")[0] for field in ATTRIBUTE_FIELDS}
)
