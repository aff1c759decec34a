"""What the actions of the fuzzer work with: a shard's state, random choices and job definitions."""

from msgspec.structs import replace

from tests.fuzz.log import Log, proposable
from tests.properties.tzif import OneChange
from tests.properties.world import World
from tests.release import mixed_history
from tests.release.mixed_history import JOBS, MINUTE_MS, START_MS, seen
from tests.support.old_schemas import downgraded
from tests.support.subscriptions import FIRST_EVENTS
from tests.support.successes import result_of
from tocsin_node.core import command as c
from tocsin_node.core import model as m
from tocsin_node.core import schemas
from tocsin_node.core.access import ADMIN_NAMESPACE, ROOT, Actor
from tocsin_node.core.model import PauseCause
from tocsin_node.core.result import Applied
from tocsin_node.core.rules.definitions import zones
from tocsin_node.core.rules.resources import splitting
from tocsin_node.planning import planner
from tocsin_node.planning.returning import Returns
from tocsin_node.service.jobs._restored import continued

NAMESPACES = ("default", "other", "third")
JOB_NAMES = (*(f"j{number}" for number in range(JOBS)), "notify", "digest")
FIRST_TZDATA = "2100a"
OWNER = (("owner", "a"),)
_UNNAMED = {m.EventKind.SUMMARY, m.EventKind.SUCCEEDED, m.EventKind.REMINDER}
EVENTS = tuple(sorted(set(m.EventKind) - _UNNAMED))
PAYLOADS = (b"", b'{"a":1}', b'{"a":2,"b":3}', b'{"a":[[[[[]]]]]}')
PARAMS = m.Param("p", default="1"), m.Param("p", "INTEGER", "2"), m.Param("a", "NUMBER", "1.25")


def zone_rules(key, release):
    """Invented rules. Each release has other offsets."""
    offset_s = int(release[:4]) % 5 * 60
    data = OneChange(offset_s, offset_s + 3_600, START_MS // 1_000 + 1_200).file()
    return m.ZoneRules(key, release, data)


def _with_output(command):
    """Gives some successes the result of a shell command."""
    if isinstance(command, c.Complete) and command.result and command.token % 2:
        return replace(command, result=result_of("printed\n" * (command.token % 5)))
    return command


class Shard(mixed_history.Shard):
    """Adds later features, and requests in flight, to the generator of released histories."""

    # The generators of the property tests, and the names that they use.
    schedule, after, gate, use_lease = World.schedule, World.after, World.gate, World.use_lease
    random = property(lambda self: self.rng)

    def __init__(self, cluster, schema):
        self.cluster, self.rng, self.theme = cluster, cluster.rng, cluster.theme
        self.log = Log(cluster.observer, cluster.restart_every, cluster.checks)
        self.state, self.namespaces = self.log.state, NAMESPACES[:1]
        self.is_slow = False  # whether new commands stay in flight
        self.in_flight, self.recent, self.grants, self.sweep = [], [], [], None
        self.apply(c.BeginTerm(1, "n1", cluster.limits, "wall", FIRST_TZDATA), c.UseSchema(schema))
        self.apply(c.SetByteLimits(cluster.byte_limits))

    @property
    def now_ms(self):
        return self.cluster.now_ms

    @property
    def namespace(self):
        return self.namespaces[0]

    def apply(self, *commands):
        """Proposes commands. Returns the last one's value or True, if it was applied at once."""
        commands = proposable(commands, self.state.schema)
        if self.state.successes.subscriptions:
            commands = list(map(_with_output, commands))
        if self.is_slow or not commands:
            self.in_flight += commands
            return None
        self.recent = [*self.recent, *(each for each in commands if hasattr(each, "request"))][-4:]
        parts = [commands]
        if splitting.is_heavy(self.state, commands):
            for command in splitting.cancellations(self.state, commands, self.now_ms):
                self._append([command])
            parts = list(splitting.split(self.state, commands))
        *_, result = [self._append(part) for part in parts]
        if not isinstance(result, Applied):
            return None
        return True if result.value is None else result.value

    def _append(self, commands):
        """Commands in flight, which were planned on an earlier state, may share the entry."""
        before, after = [], []
        if self.in_flight and self.rng.random() < 0.7:
            self.rng.choice((before, after)).extend(self.in_flight)
            self.in_flight = []
        return self.log.append(self.now_ms, before + commands + after)[-1 - len(after)]

    def key(self):
        """A new request. Some reuse an id, which is accepted once the cluster has forgotten it."""
        id_ = f"r{self.rng.getrandbits(24):x}"
        # Two steps can draw the same id, but the service never gives two requests the same digest.
        key = c.RequestKey(id_, b"%d" % next(self.cluster.digests), self.maybe(0.2, self.now_ms, 0))
        if self.chance(self.cluster.id_reuse):
            key = replace(key, id="reused")
        if not self.state.access.enabled:
            return key
        return replace(key, scope=self.namespace, actor=Actor(ROOT, "0" * 16, "Call", True))

    user, request = apply, key

    def pick(self, *values):
        return self.rng.choice(values)

    def chance(self, probability):
        return self.rng.random() < probability

    def some_job(self):
        """Mostly the job that `users.focus` chose, so that requests meet."""
        own = self.maybe(0.75, self.cluster.focus, self.pick(*self.cluster.jobs))
        name = f"{self.namespace}/{own}"
        return self.state.job(self.maybe(0.03, f"{ADMIN_NAMESPACE}/notify", name))

    def calendars(self, job):
        return self.state.calendars_of(job.template)

    def spec(self, namespace, number):
        if number >= JOBS:
            return self.subscription(namespace)
        maybe = self.maybe
        upstream = maybe(0.1, NAMESPACES[0], namespace)
        spec = World.spec(self) if self.chance(0.2) else super().spec(upstream, number)
        own = (name for name in self.state.calendars if m.namespace_of(name) == namespace)
        spec = replace(
            spec,
            payload=self.pick(*PAYLOADS),
            catchup_limit=min(spec.catchup_limit, 8),
            keep_runs=maybe(0.2, 1, spec.keep_runs),
            exclusions=tuple(sorted(self.some(own, self.pick(0, 1, 2)))) if spec.schedules else (),
            on_excluded=self.pick(*m.OnExcluded),
            must_succeed_within_ms=maybe(0.2, 2 * MINUTE_MS, 0),
            pause_after_failures=maybe(0.1, 1, spec.pause_after_failures),
            start_paused=self.chance(0.03),
            needs=tuple(replace(each, same_day=self.chance(0.05)) for each in spec.needs),
            params=maybe(0.2, (self.pick(*PARAMS),), ()),
        )
        if not (spec.schedules or spec.after) and self.chance(0.3):
            spec = replace(spec, params=(m.Param("p"),))
        if self.chance(0.2):
            spec = replace(spec, concurrency_key="k", max_concurrent_per_key=self.pick(1, 2))
        if self.state.schema >= schemas.ROUTED_EVENTS and self.state.index % 2:
            spec = replace(spec, labels=OWNER)
        if self.state.schema >= schemas.UNDONE_WORK:
            spec = replace(spec, latest_only=(None, False, True)[self.state.index % 3])
        if (fan_out := spec.fan_out) is None:
            return spec
        count = min(fan_out.count, m.CHILDREN_MAX)
        names = maybe(0.3, tuple(f"p{index}" for index in range(count)), ())
        fan_out = replace(fan_out, count=count, names=names, stop_on_failure=self.chance(0.3))
        if not count:
            fan_out = replace(fan_out, jitter_ms=maybe(0.2, MINUTE_MS, 0))
        return replace(spec, fan_out=fan_out, start_deadline_ms=None)

    def subscription(self, namespace):
        is_for_all = namespace == ADMIN_NAMESPACE
        notify = m.Notify(
            self.maybe(0.8 * (self.state.schema >= 7), EVENTS, tuple(sorted(FIRST_EVENTS))),
            jobs=() if is_for_all else self.maybe(0.2, (f"{namespace}/j0",), ()),
            after_failures=self.pick(0, 0, 2),
            summary_ms=self.pick(0, 5 * MINUTE_MS),
            all_namespaces=is_for_all,
        )
        if self.state.schema >= schemas.SUCCESS_EVENTS and (index := self.state.index) % 2:
            notify = replace(
                notify,
                events=tuple(sorted((*notify.events, m.EventKind.SUCCEEDED))),
                only_with_output=index % 3 == 0,
                include_output=bool(notify.jobs),
            )
        if self.state.schema >= schemas.ROUTED_EVENTS:
            labels = OWNER if self.state.index % 5 < 2 else ()
            notify = replace(notify, labels=labels, include_labels=self.state.index % 7 < 3)
        queue = self.maybe(0.8 * is_for_all, "admin", "default")
        return m.JobSpec("h", queue=queue, overlap=m.Overlap.ALLOW, notify=notify)

    def store_zone(self, key):
        if key not in (None, *zones.FIXED, *self.state.zones):
            self._append([c.SetZones((zone_rules(key, self.state.tzdata),))])

    def definition(self, key, name, spec):
        """The command that creates or edits a job; None if a leader would not propose one yet."""
        state, spec = self.state, downgraded(spec, self.state.schema)
        for schedule in spec.schedules:
            self.store_zone(zones.zone_of(schedule))
        if (versions := state.current_calendars(spec)) is None:
            return None
        is_whole = all(
            key in state.calendar_versions for key in zip(spec.exclusions, versions, strict=True)
        )
        if state.transfers.is_installing and not is_whole:
            return None  # Its calendar is still arriving, so this shard does not serve it yet.
        schedules = tuple(zones.with_rules(state, each.as_written()) for each in spec.schedules)
        spec = replace(spec, schedules=schedules, calendars=versions)
        calendars = state.calendars_of(spec)
        if (job := state.job(name)) is None:
            new = c.CreateJob(key, name, spec, *planner.first(name, spec, self.now_ms, calendars))
            gap = Returns(lambda _: ()).gap(state, name, spec, self.now_ms, self.now_ms)
            new = replace(new, gap=gap)
            if spec.start_paused and state.schema >= c.SkipHandled.schema and state.index % 2:
                old = c.RestoredJob(self.now_ms - 1_234_567, 2, PauseCause.RESTORE, "restored")
                if state.schema >= 9 and state.index % 4 == 1:
                    old = replace(old, own_pause=(False, self.now_ms + 120_000))
                if spec.fixed_delay_ms and state.schema >= schemas.RECOVERS_FIXED_DELAYS:
                    old = replace(old, delay_start_ms=self.now_ms - 10_000)
                return continued(state, new, old)
            return new
        times = {"anchor_time_ms": job.anchor_time_ms, "mark_time_ms": self.now_ms}
        plan = planner.plan_after(name, spec, calendars=calendars, **times)
        settled = self.settled(job)
        return settled and c.UpdateJob(key, *seen(job), spec, settled[0], plan)

    def settled(self, job):
        """The decisions and plan for an edit of a job; None if it needed another step first."""
        try:
            return planner.settle(job, self.now_ms, self.calendars(job))
        except planner.Backlog as backlog:
            self.apply(backlog.step)
            return None
