"""The features' part of `State`. Each group has its replicated records and its indexes.

transfer/declared.py marks which fields are indexes.
"""

from collections import Counter

from tocsin_node.core.allowances import Baseline, Owed
from tocsin_node.core.cluster_records import Alarm, Restored
from tocsin_node.core.incidents import OpenIncidents
from tocsin_node.core.model import (
    BulkOperation,
    ByteLimits,
    Calendar,
    CalendarSpec,
    Chain,
    Dropped,
    EventKind,
    FinishDeadline,
    Job,
    JobSpec,
    LastRun,
    Limits,
    MergedPeriod,
    Pause,
    ReminderDay,
    Scope,
    ScopeKind,
    ScopeLimits,
    Update,
    UsedKeys,
    ZoneRules,
)
from tocsin_node.core.rerun import Rerun
from tocsin_node.core.shares import Holdings
from tocsin_node.core.silence import PauseTimes, Withheld
from tocsin_node.core.store.access import Access
from tocsin_node.core.store.alerts import Alerts
from tocsin_node.core.store.by_namespace import ByNamespace
from tocsin_node.core.store.children import Families, Roster
from tocsin_node.core.store.counters import LeaseCounters
from tocsin_node.core.store.extras import Extras
from tocsin_node.core.store.failed_runs import FailedRuns, first_period_end_ms
from tocsin_node.core.store.keyed import KeyedRuns
from tocsin_node.core.store.large_dict import keep_hashes
from tocsin_node.core.store.lines import Lines
from tocsin_node.core.store.links import Links
from tocsin_node.core.store.moves import Moves
from tocsin_node.core.store.pauses_and_deadlines import EndTimes
from tocsin_node.core.store.relay import Relay
from tocsin_node.core.store.removed import RemovedJobs
from tocsin_node.core.store.retention import Retention
from tocsin_node.core.store.run_index import Names, OrderedSet
from tocsin_node.core.store.sharding import Sharding
from tocsin_node.core.store.successes import SuccessIndex
from tocsin_node.core.store.transfers import Transfers
from tocsin_node.core.store.undelivered import Undelivered
from tocsin_node.core.store.undone import UndoneTable
from tocsin_node.core.store.updates import Misfits
from tocsin_node.core.store.usage import Usage
from tocsin_node.core.store.versions import PastVersions
from tocsin_node.core.undone import WriteOff


class FeatureState:
    __slots__ = (
        "access",
        "alarms",
        "alerts",
        "alone_index",
        "backup_time_ms",
        "baselines",
        "byte_limits",
        "calendar_jobs",
        "calendar_uses",
        "calendar_versions",
        "calendars",
        "chains",
        "changed_calendars",
        "changed_gates",
        "changed_wide",
        "changed_zones",
        "clocks_start_time_ms",
        "counters",
        "deadlines",
        "deleted_schedules",
        "dependants",
        "dismissed",
        "dropped_events",
        "dropped_runs",
        "end_times",
        "entry_events",
        "entry_triggers",
        "extras",
        "failed",
        "failed_count",
        "failed_runs",
        "failing",
        "families",
        "freed_keys",
        "gates",
        "incidents",
        "jobs_by_namespace",
        "key_leases",
        "key_limits",
        "keyed",
        "last_edits",
        "last_input_edits",
        "last_runs",
        "limits",
        "lines",
        "links",
        "merged_periods",
        "misfits",
        "moves",
        "namespace_leases",
        "needed_by",
        "outages",
        "owed",
        "pause_times",
        "pauses",
        "prefix_jobs",
        "queue_leases",
        "relay",
        "reminder_days",
        "removed",
        "reported",
        "reruns",
        "restored",
        "retention",
        "roster",
        "run_drops_left",
        "runs_dismissed_until",
        "sharding",
        "snoozed_count",
        "strays",
        "streaks",
        "subscriptions",
        "successes",
        "transfers",
        "tzdata",
        "undelivered",
        "undone",
        "unlisted_until",
        "updates",
        "usage",
        "used_keys",
        "wide",
        "wide_active",
        "withheld",
        "witnesses",
        "write_offs",
        "zone_rules",
        "zones",
    )  # fmt: skip

    def __init__(self, jobs: dict[str, Job], versions: PastVersions) -> None:
        # -- calendars, time zones and bulk operations
        self.calendars: dict[str, Calendar] = {}  # by name
        self.calendar_versions: dict[tuple[str, int], CalendarSpec] = {}  # by name and version
        # By calendar name, the jobs that use that calendar.
        self.calendar_jobs: dict[str, OrderedSet] = {}
        # The number of references to each calendar version, by calendar name and version.
        self.calendar_uses: Counter[tuple[str, int]] = Counter()
        self.changed_calendars: OrderedSet = {}
        self.tzdata = ""  # release of the time zone database that the cluster plans with
        self.zones: dict[str, str] = {}  # the current tzdata release of each zone in use
        self.zone_rules: dict[tuple[str, str], bytes] = {}  # by time zone and tzdata release
        self.changed_zones: dict[tuple[str, str], None] = {}  # zone rules that this entry stored
        self.wide: dict[int, BulkOperation] = {}  # active and recently ended bulk operations, by id
        # The active bulk operations by id, oldest first.
        self.wide_active: dict[int, BulkOperation] = {}
        self.changed_wide: dict[int, None] = {}

        # -- edits; see rules/by_request/following.py
        self.updates: dict[str, Update] = {}  # by job
        self.misfits = Misfits()

        # -- keys of triggers
        self.keyed = KeyedRuns()
        self.used_keys: dict[str, UsedKeys] = {}  # by job

        # -- fixed delays
        self.chains: dict[str, Chain] = {}  # by job

        # -- outcomes, by job; see rules/events/outcomes.py
        self.baselines: dict[str, Baseline] = {}
        self.owed: dict[str, Owed] = {}

        # -- pipelines
        # By job name, the jobs that list that job in `after`.
        self.dependants: dict[str, OrderedSet] = {}
        # By job name, the jobs that list that job in `needs`.
        self.needed_by: dict[str, OrderedSet] = {}
        self.links = Links()
        self.retention = Retention()
        self.reruns: dict[int, Rerun] = {}  # by the id of their backfill, oldest first
        # By job, the failed nominal times that an operator chose not to repair.
        self.dismissed: dict[str, tuple[int, ...]] = {}

        # -- undone work; see rules/undone_work/undone.py
        self.undone = UndoneTable()
        # By job, its newest failed time from before the list existed, or 0. It is stored at the
        # job's first failure since. Until then, all its failed times are from before.
        self.unlisted_until: dict[str, int] = {}
        # By job, the time before which its triggered runs must have ended to count as dismissed.
        self.runs_dismissed_until: dict[str, int] = {}
        self.write_offs: dict[str, tuple[WriteOff, ...]] = {}  # by job, oldest first

        # -- fan-out
        self.roster = Roster()
        self.families = Families()

        # -- events
        # By the name of a job or namespace, the subscriptions that watch it.
        self.subscriptions: dict[str, OrderedSet] = {}
        self.successes = SuccessIndex()
        self.undelivered = Undelivered()
        self.failed_runs = FailedRuns()
        # For each job that has had a failed run and has not recovered, the log index of the first
        # such failure. It is maintained only while there are subscriptions.
        self.failing: dict[str, int] = {}
        self.streaks: dict[str, int] = {}  # by job, its failed runs since its last success
        # By job, the subscriptions with `after_failures` that were notified of its current
        # failures.
        self.reported: dict[str, tuple[str, ...]] = {}
        # By job, each event that would end one of its problems, with a subscription that must get
        # it. See rules/events/selection.py.
        self.witnesses: dict[str, tuple[tuple[EventKind, str], ...]] = {}
        # By job, the version and time of the last change to its definition.
        self.last_edits: dict[str, tuple[int, int]] = {}
        # By job, when its handler, arguments or parameters last changed; see refused_input.py.
        self.last_input_edits: dict[str, int] = {}
        self.alerts = Alerts(jobs)
        self.deadlines: dict[str, FinishDeadline] = {}  # `finish_within` deadlines, by run or job
        # The cluster's alarms by kind. They are kept only while a subscription watches alarms.
        self.alarms: dict[str, Alarm] = {}
        self.incidents = OpenIncidents()
        # The events whose delivery a pause has delayed, by job, or under "" for cluster alarms. See
        # rules/events/withheld.py.
        self.withheld: dict[str, tuple[Withheld, ...]] = {}
        self.dropped_events: dict[str, Dropped] = {}  # by subscription
        self.merged_periods: dict[str, tuple[MergedPeriod, ...]] = {}  # by job, oldest first
        self.reminder_days: dict[str, ReminderDay] = {}  # by subscription
        self.entry_events = 0  # how many notifications the current log entry has created

        # -- pauses
        self.pauses: dict[str, Pause] = {}  # by job
        self.pause_times: dict[str, PauseTimes] = {}  # by job; see rules/pauses/silence.py

        # -- limits on concurrency and memory
        self.limits = Limits()
        self.byte_limits = ByteLimits()
        self.gates: dict[Scope, ScopeLimits] = {}
        self.changed_gates: dict[Scope, None] = {}
        self.end_times = EndTimes(self.pauses, self.deadlines, self.gates)
        self.jobs_by_namespace = Holdings()
        self.usage = Usage()
        kinds = ScopeKind.QUEUE, ScopeKind.NAMESPACE, ScopeKind.KEY
        self.counters = {kind: LeaseCounters(kind, self.gates, self.usage.forget) for kind in kinds}
        self.queue_leases, self.namespace_leases, self.key_leases = self.counters.values()
        # For each concurrency key, how many jobs declare each value of `max_concurrent_per_key`.
        # The leased runs in `strays` are counted too.
        self.key_limits: dict[Scope, Counter[int]] = {}
        self.prefix_jobs: dict[Scope, set[str]] = {}  # the jobs of each key with a placeholder
        self.freed_keys: list[
            Scope
        ] = []  # the concurrency keys of the leases that this entry ended
        self.lines = Lines()
        self.entry_triggers = 0  # how many triggers of this entry have been given a position
        # The log index of the newest grant that was made under a concurrency limit of one, in any
        # scope. resources/limits.py uses it to refuse a second grant in the same entry and scope.
        self.alone_index = 0
        # By run, the concurrency key and limit of each leased run whose job was deleted or has
        # changed its key.
        self.strays: dict[str, tuple[Scope, int]] = {}

        # -- finished runs
        self.extras = Extras(self.usage, versions)
        self.run_drops_left = 0  # how many more finished runs the current log entry may evict
        self.last_runs: dict[str, tuple[LastRun, ...]] = keep_hashes({})  # see last_runs.py
        self.dropped_runs = ByNamespace[Dropped]()  # by job, the failed triggered runs that it lost
        # `RunIndex.failed` of each job that has a failed run: there, in `extras` or in `last_runs`.
        self.failed = ByNamespace[Names]()
        self.failed_count = 0
        self.snoozed_count = 0  # the sum of every `RunIndex.snoozed`

        # -- access control, recovery and shards
        self.access = Access()
        self.restored: Restored | None = None  # the latest restore from a backup
        self.outages: tuple[tuple[int, int], ...] = ()  # oldest first; see recovery/outages.py
        self.removed = RemovedJobs()
        self.deleted_schedules = RemovedJobs()  # each job's latest deletion; see planning/gaps.py
        # When an upgrade turned the clocks on for jobs that already had a history; otherwise 0.
        self.clocks_start_time_ms = 0
        self.backup_time_ms = 0  # of the newest recorded backup; only the home shard has it
        self.sharding = Sharding()
        self.transfers = Transfers()
        self.moves = Moves()
        self.relay = Relay()

    def calendars_of(self, spec: JobSpec) -> tuple[CalendarSpec, ...]:
        """The calendars that a stored definition was planned under, as they were then."""
        return tuple(
            self.calendar_versions[named]
            for named in zip(spec.exclusions, spec.calendars, strict=True)
        )

    def current_calendars(self, spec: JobSpec) -> tuple[int, ...] | None:
        """The current versions of a definition's calendars; None if one is missing."""
        found = [self.calendars.get(name) for name in spec.exclusions]
        versions = tuple(each.version for each in found if each is not None)
        return versions if len(versions) == len(found) else None

    def put_pause(self, pause: Pause) -> None:
        self.pauses[pause.job] = pause
        self.end_times.add(pause)

    def put_deadline(self, deadline: FinishDeadline) -> None:
        self.deadlines[deadline.name] = deadline
        self.end_times.add(deadline)

    def put_gate(self, gate: ScopeLimits) -> None:
        self.gates[gate.kind, gate.name] = gate
        self.counters[gate.kind][gate.name].gate = gate
        self.changed_gates[gate.kind, gate.name] = None
        self.end_times.add(gate)

    def drop_gate(self, scope: Scope) -> None:
        del self.gates[scope]
        kind, name = scope
        self.counters[kind][name].gate = None
        self.changed_gates[scope] = None

    def spend(self, scope: Scope, gate: ScopeLimits) -> None:
        """Stores a queue's or namespace's limits with a new level of their rate limit's bucket.

        The settings are unchanged, so the scope is not added to `changed_gates`.
        """
        self.gates[scope] = self.counters[gate.kind][gate.name].gate = gate

    def put_wide(self, change: BulkOperation) -> None:
        self.wide[change.id] = change
        if change.end_time_ms is None:
            self.wide_active[change.id] = change
        else:
            self.wide_active.pop(change.id, None)
        self.changed_wide[change.id] = None

    def drop_wide(self, id_: int) -> None:
        del self.wide[id_]

    def runs_dismissed_until_ms(self, job: str) -> int:
        """Triggered runs that ended earlier are dismissed. Schema 12 did not store this time."""
        until_ms = self.runs_dismissed_until.get(job)
        return first_period_end_ms(self.dismissed.get(job, ())) if until_ms is None else until_ms

    def put_zone_rules(self, rules: ZoneRules) -> None:
        named = rules.key, rules.release
        self.zone_rules[named] = rules.data
        self.changed_zones[named] = None

    def drop_zone_rules(self, named: tuple[str, str]) -> None:
        del self.zone_rules[named]
