"""The options that histories give their jobs: a field of `JobSpec`, and one of its values.

The nodes' own validation decides which options fit together.
"""

from functools import cache, lru_cache
from itertools import combinations
from pathlib import Path

from msgspec.structs import replace

from tests.release.mixed_history import MINUTE_MS, START_MS
from tests.support.api import config
from tocsin_node import admission
from tocsin_node.core import model as m
from tocsin_node.service._convert import definition

UPSTREAM, CALENDAR = "default/j0", "default/c0"
LABELS = (("zone", "a"),)
BY_P, BY_A, BY_PART = "k{{param.p}}", "k{{param.a}}", "k{{part}}"
# By field, its values other than the default.
VALUES = {
    "handler": ["kubernetes"],
    "payload": [b'{"a":1}'],
    "queue": ["batch"],
    "schedules.cron": ["* * * * *"],
    "schedules.every_ms": [90_000],
    "schedules.at_time_ms": [START_MS + 3 * MINUTE_MS],
    "schedules.time_zone": ["Europe/Berlin"],
    "schedules.dst_gap": ["shift"],
    "schedules.dst_fold": ["both"],
    "schedules.start_time_ms": [START_MS + 2 * MINUTE_MS],
    "schedules.end_time_ms": [START_MS + 10 * MINUTE_MS],
    "overlap": [each for each in m.Overlap if each is not m.Overlap.QUEUE_ONE],
    "misfire": [each for each in m.Misfire if each is not m.Misfire.LATEST],
    "misfire_grace_ms": [1_000],
    "catchup_limit": [2],
    "jitter_ms": [40_000],
    "retry.max_attempts": [1, 20],
    "retry.initial_backoff_ms": [2 * MINUTE_MS],
    "retry.multiplier_permille": [10_000],
    "retry.max_backoff_ms": [2 * MINUTE_MS],
    "retry.non_retryable_errors": [("Boom",)],
    "lease_duration_ms": [1_000],
    "priority": [9],
    "start_deadline_ms": [2 * MINUTE_MS],
    "max_runs": [2],
    "max_concurrent_runs": [1, 2],
    "concurrency_key": ["k", BY_P, BY_A, BY_PART],
    "max_concurrent_per_key": [2],
    "after.condition": list(m.Condition),
    "must_succeed_within_ms": [2 * MINUTE_MS],
    "exclusions": [(CALENDAR,)],
    "on_excluded": [m.OnExcluded.NEXT],
    "notify.events": [
        m.DEFAULT_EVENTS,
        tuple(sorted(set(m.EventKind) - {m.EventKind.SUMMARY, m.EventKind.REMINDER})),
    ],
    "notify.jobs": [(UPSTREAM,)],
    "notify.after_failures": [2],
    "notify.summary_ms": [2 * MINUTE_MS],
    "notify.only_with_output": [True],
    "notify.include_output": [True],
    "notify.labels": [LABELS],
    "notify.include_labels": [True],
    "labels": [LABELS],
    "keep_runs": [1],
    "uncounted_drains": [1],
    "finish_within_ms": [90_000],
    "pause_after_failures": [1],
    "start_paused": [True],
    "hold_key": [True],
    "day_zone": ["Asia/Tokyo"],
    "latest_only": [True, False],
    "needs.job": [UPSTREAM],
    "needs.only_last": [True],
    "needs.offset_ms": [-MINUTE_MS],
    "needs.ignore_skipped": [True],
    "needs.fail_fast": [True],
    "needs.same_day": [True],
    "needs_timeout_ms": [3 * MINUTE_MS],
    "params": [
        (m.Param("p"),),
        (m.Param("a", "DATE", today_zone=""), m.Param("b", "DATE", "2027-01-01")),
        (m.Param("a", "INTEGER", "2", minimum=1, maximum=5), m.Param("b", "STRING", "x", ("x",))),
    ],
    "fan_out.count": [3],
    "fan_out.names": [("p0", "p1")],
    "fan_out.host_wait_ms": [MINUTE_MS],  # `each_host`
    "fan_out.labels": [LABELS],
    "fan_out.max_parallel": [1],
    "fan_out.tolerate": [1],
    "fan_out.jitter_ms": [40_000],
    "fan_out.stop_on_failure": [True],
    "fixed_delay_ms": [20_000],
}
# The other fields, by reason.
OMITTED = {
    "rules at most compare it, like `priority`": "content_type description",
    "only workers and the leader's lease timer act on it": "attempt_timeout_ms",
    "it follows from another option": "schedules.kind after.job",
    "`users.subscribe_to_all` sets it, because it needs its own namespace": "notify.all_namespaces",
    "no rule reads it, and the swarm search generates it": "rate",
    "it needs listed parts, which the swarm search generates": "fan_out.min_parts",
    "it needs a day parameter and inferred policies, which admission gives it": "merges_days",
    "the cluster sets it": "calendars schedules.rules schedules.decided_s schedules.late_s "
    "schedules.mark_s schedules.decided_by schedules.moves inferred.setting inferred.reason",
}
# By name, such as `overlap=allow`, an option's field and value.
OPTIONS = {
    field + f"={at if isinstance(value, tuple) else value}" * (len(values) > 1): (field, value)
    for field, values in VALUES.items()
    for at, value in enumerate(values)
}
_KINDS = dict(zip(("cron", "every_ms", "at_time_ms"), m.ScheduleKind, strict=True))
_SCHEDULES = "schedules.cron schedules.every_ms schedules.at_time_ms"
# An option whose name has one of the prefixes on the left needs one of those on the right.
_NEEDS = [
    (tuple(prefixes.split()), names.split())
    for prefixes, names in (
        ("schedules.dst schedules.time_zone", "schedules.cron"),
        ("schedules needs exclusions jitter_ms misfire catchup_limit", _SCHEDULES),
        ("overlap=in_order", f"concurrency_key={BY_P} concurrency_key={BY_A}"),
        (f"concurrency_key={BY_P}", "params=0"),
        (f"concurrency_key={BY_A}", "params=2"),
        (f"concurrency_key={BY_PART}", "fan_out.count fan_out.names fan_out.host_wait_ms"),
        ("max_concurrent_per_key", " ".join(n for n in OPTIONS if n.startswith("concurrency_key"))),
        ("hold_key", "overlap=in_order"),
        ("on_excluded", "exclusions"),
        ("needs", "needs.job"),
        ("needs", "overlap=queue_all overlap=allow"),
        ("notify.include_output", "notify.jobs"),
        ("notify", "notify.events=0 notify.events=1"),
        ("notify.events=1", "overlap=allow"),
        ("fan_out", "fan_out.count fan_out.names fan_out.host_wait_ms"),
    )
]
# The fields that decide when a run exists and may start. They meet in the most rules.
_POLICIES = (
    "overlap overlap fan_out fan_out schedules fixed_delay_ms after needs max_concurrent_runs "
    "concurrency_key start_deadline_ms"
)


def draw(rng):
    """A few options. Several values of one field are often among them."""
    names = rng.sample(list(OPTIONS), rng.choice((0, 1, 2, 4, 12)))
    for field in rng.sample(_POLICIES.split(), rng.randint(0 if names else 2, 3)):
        own = [name for name in OPTIONS if name.startswith(field)]
        names += rng.sample(own, min(len(own), rng.randint(1, 3)))
    return sorted(set(names))


def spec(rng, names, namespace):
    """A valid definition with each of these options that fits the earlier ones."""
    chosen = frozenset(names if _specs(frozenset(names)) else ())
    for name in names:
        chosen |= {name} if _specs(chosen | {name}) else set()
    return _moved(rng.choice(_specs(chosen)), namespace)


@lru_cache(maxsize=4_096)
def of(spec):
    """The names of a definition's options."""
    spec = _moved(spec, "default")
    return tuple(name for name, (field, value) in OPTIONS.items() if value in _values(spec, field))


@cache
def valid_pairs():
    return {pair for pair in combinations(OPTIONS, 2) if _specs(frozenset(pair))}


def _values(spec, field):
    outer, _, inner = field.partition(".")
    value = getattr(spec, outer)
    if not (inner and value):
        return [] if inner else [value]
    return [getattr(each, inner) for each in (value if isinstance(value, tuple) else [value])]


@lru_cache(maxsize=20_000)
def _specs(names):
    """The valid definitions that have these options, and the others that they need."""
    for prefixes, needed in _NEEDS:
        if names.isdisjoint(needed) and any(name.startswith(prefixes) for name in names):
            return [each for name in needed for each in _specs(names | {name})]
    faults = admission.Violations()
    admitted = admission.job_spec(definition("default/j1", _built(names)), faults, _config())
    return [admitted] if not faults.found and names.issubset(of(admitted)) else []


@cache
def _config():
    return config(Path("unused"))


def _built(names):
    fields = {"handler": "h", "catchup_limit": 8}
    for field, value in map(OPTIONS.get, sorted(names)):
        outer, _, inner = field.rpartition(".")
        (fields.setdefault(outer, {}) if outer else fields)[inner] = value
    builders = {
        "schedules": _schedules,
        "retry": m.RetryPolicy,
        "after": lambda **own: (m.After(UPSTREAM, **own),),
        "needs": lambda **own: (m.Need(**own),),
        "notify": m.Notify,
        "fan_out": m.FanOut,
    }
    built = {name: build(**fields[name]) for name, build in builders.items() if name in fields}
    return m.JobSpec(**fields | built)


def _schedules(**fields):
    times = {name: fields.pop(name) for name in _KINDS if name in fields}
    plain = {name: value for name, value in fields.items() if name.endswith("_time_ms")}
    return tuple(
        m.Schedule(_KINDS[name], **{name: value}, **(fields if name == "cron" else plain))
        for name, value in times.items()
    )


def _moved(spec, namespace):
    def own(name):
        return f"{namespace}/{name.partition('/')[2]}"

    return replace(
        spec,
        after=tuple(replace(each, job=own(each.job)) for each in spec.after),
        needs=tuple(replace(each, job=own(each.job)) for each in spec.needs),
        exclusions=tuple(map(own, spec.exclusions)),
        notify=spec.notify and replace(spec.notify, jobs=tuple(map(own, spec.notify.jobs))),
    )
