"""The requests of users. Each action takes a `Shard`."""

from msgspec.structs import replace

from tests.fuzz import options
from tests.fuzz.shard import JOB_NAMES, PAYLOADS, Shard, zone_rules
from tests.release.mixed_history import JOBS, MINUTE_MS, NO_REQUEST, QUEUES, seen
from tocsin_node.core import command as c
from tocsin_node.core import model as m
from tocsin_node.core import schemas
from tocsin_node.core.access import ADMIN_NAMESPACE
from tocsin_node.core.rerun import RerunJob, RestOfRepair
from tocsin_node.core.rules.definitions import zones
from tocsin_node.core.rules.pipelines import backfill as backfills
from tocsin_node.core.rules.undone_work import undone
from tocsin_node.planning import downstream, planner
from tocsin_node.planning.backfill import candidates
from tocsin_node.planning.graph import Span
from tocsin_node.planning.states import JobStates


def focus(s):
    s.cluster.focus = s.pick(*s.cluster.jobs[: s.pick(JOBS, None)])


def apply_file(s):
    items = (
        s.definition(NO_REQUEST, f"{s.namespace}/{name}", s.spec(s.namespace, number))
        for number, name in enumerate(JOB_NAMES[: s.pick(2, JOBS, JOBS + 1, None)])
    )
    s.apply(c.ApplyJobs(s.key(), tuple(item or "=" for item in items)))


def create_many(s):
    names = [f"{s.namespace}/{name}" for name in s.some((*JOB_NAMES, "x", "y", "z"), 2)]
    spec = m.JobSpec("h", schedules=(m.Schedule(m.ScheduleKind.CRON, "* * * * *"),))
    times = [planner.first(names[0], spec, s.now_ms)[1].next_time_ms]
    columns = [c.encode_definition(spec)], times, names, [0], [0], [b"1"]
    key = s.key()
    batches = s.maybe(0.3, ((key, 1), (replace(key, id=f"{key.id}b"), 1)), ())
    s.apply(c.CreateJobs(key, s.now_ms, *columns, batches))


def define(s):
    """Replaces a job, now and then with one of another kind."""
    number = JOB_NAMES.index(s.pick(s.cluster.focus, s.pick(*JOB_NAMES)))
    spec = s.spec(s.namespace, s.maybe(0.2, s.rng.randrange(len(JOB_NAMES)), number))
    s.apply(s.definition(s.key(), f"{s.namespace}/{JOB_NAMES[number]}", spec))


def edit(s):
    if job := s.some_job():
        values = {
            "queue": QUEUES,
            "payload": PAYLOADS,
            "overlap": list(m.Overlap)[: 5 if job.template.fan_out or job.template.needs else 6],
            "keep_runs": (0, 1, 3),
        }
        changes = {name: s.pick(*values[name]) for name in s.some(values, 2)}
        changes["rate"] = "5/1s" if s.state.index % 4 == 0 else ""
        s.apply(s.definition(s.key(), job.name, replace(job.spec, **changes)))


def edit_options(s):
    """Sets or clears one of the history's options, or chooses them all again."""
    cluster = s.cluster
    name = f"{s.namespace}/{s.maybe(0.75, cluster.focus, s.pick(*cluster.jobs))}"
    chosen = s.some(cluster.options, s.rng.randint(1, len(cluster.options)))
    if (job := s.state.job(name)) and s.chance(0.6):
        old, one = options.of(job.spec), chosen[0]
        chosen = [each for each in old if each != one] if one in old else [one, *old]
    spec, upstream = options.spec(s.rng, chosen, s.namespace), f"{s.namespace}/j0"
    if (spec.after or spec.needs or spec.notify) and not s.state.job(upstream):
        s.apply(s.definition(s.key(), upstream, options.spec(s.rng, ["schedules.cron"], "")))
    for calendar in spec.exclusions:
        if calendar not in s.state.calendars:
            set_calendar(s, calendar)
    if spec.is_each_host and s.chance(0.5):
        s.apply(c.JoinHost("h1", (spec.queue,), "", options.LABELS))
    s.apply(s.definition(s.key(), name, spec))


def line_up(s):
    """Gives a job an order for each key, and some runs. Few histories draw that option."""
    name = f"{s.namespace}/{s.cluster.focus}"
    spec = options.spec(s.rng, [s.pick("overlap=in_order", "hold_key")], s.namespace)
    s.apply(s.definition(s.key(), name, spec))
    if job := s.state.job(name):
        s.apply(*(_trigger(s, job) for _ in range(4)))


def miss_deadlines(s):
    """Lets several triggered runs of one job miss their start deadline."""
    name = f"{s.namespace}/{s.cluster.focus}"
    s.apply(s.definition(s.key(), name, m.JobSpec("h", start_deadline_ms=MINUTE_MS)))
    s.apply(*(c.TriggerJob(s.key(), name, b"%d" % number) for number in range(3)))
    s.cluster.now_ms += 2 * MINUTE_MS
    s.apply(*s.timeouts())


def subscribe(s):
    s.apply(s.definition(s.key(), f"{s.namespace}/notify", s.subscription(s.namespace)))


def subscribe_to_all(s):
    home = s.cluster.home
    home.apply(home.definition(s.key(), "admin/notify", home.subscription(ADMIN_NAMESPACE)))


def delete(s):
    busy = [each.subject.partition(" ")[0] for each in s.state.wide_active.values()]
    if job := s.state.job(s.pick("", *busy)) or s.some_job():
        is_new = s.state.schema >= c.EraseHistory.schema
        version, cancels = s.pick(0, job.version), s.chance(0.9)
        s.apply(c.DeleteJob(s.key(), job.name, version, cancels, is_new and s.chance(0.6)))
        if s.state.schema >= c.KeepLostJob.schema and s.state.index % 2:
            s.apply(c.KeepLostJob(job.name, job.uid - 1))
        if is_new and s.chance(0.4):
            name = s.pick(job.name, job.name.partition("/")[0] + "/")
            s.apply(c.EraseHistory(s.key(), name))


def remove(s):
    """Removes a job as a deploy does. The deletion is refused if the job owes work."""
    if s.state.schema < schemas.RETIRES_JOBS or not (job := s.some_job()):
        return
    if job.paused or s.chance(0.3):
        s.apply(c.DeleteJob(s.key(), job.name, job.version, False, True, is_removal=True))
    elif settled := s.settled(job):
        s.apply(
            c.PauseJob(s.key(), *seen(job), "", *settled, cause=m.PauseCause.SYNC, retires=True)
        )


def pause(s, job=None):
    if (job := job or s.some_job()) and (settled := s.settled(job)):
        how = s.chance(0.7), *_pause_end(s), s.pick(*m.PauseCause)
        command = c.PauseJob(s.key(), *seen(job), "why", *settled, *how, s.state.index % 5 == 0)
        holds_triggers = s.state.schema >= schemas.HOLDS_TRIGGERS and s.state.index % 3 == 0
        s.apply(replace(command, holds_triggers=holds_triggers))


def _pause_end(s):
    until_ms = s.now_ms + 2 * MINUTE_MS
    return s.pick((0, False), (until_ms, False), (until_ms, True))


def resume(s):
    for name in s.some((name for name, job in s.state.jobs.items() if job.paused), 1):
        if job := s.state.job(name):
            plan = s.pick(planner.resume, planner.settle)  # the second skips
            s.apply(c.ResumeJob(s.key(), *seen(job), *plan(job, s.now_ms, s.calendars(job))))


def skip_times(s):
    """Leaves the namespace with nothing to run and much to repair."""
    names = [f"{s.namespace}/{name}" for name in JOB_NAMES[:JOBS]]
    for job in filter(None, map(s.state.job, names)):
        pause(s, job)
    s.apply(c.CancelRuns(s.key(), tuple(s.state.unfinished()), ""))
    s.cluster.now_ms += 7 * MINUTE_MS
    for job in filter(None, map(s.state.job, names)):
        if job.paused:
            s.apply(c.ResumeJob(s.key(), *seen(job), *s.settled(job)))


def pause_scope(s):
    scope = s.pick((m.ScopeKind.NAMESPACE, s.namespace), (m.ScopeKind.QUEUE, s.pick(*QUEUES)))
    how = s.now_ms + MINUTE_MS, s.chance(0.7), s.pick(m.PauseCause.PERSON, m.PauseCause.RESTORE)
    s.apply(c.PauseGate(s.key(), *scope, True, "why", *how))


def pause_namespace(s):
    """The admin and the team pause and resume it, in any order."""
    for _ in range(s.pick(1, 2, 3)):
        pause = True, "why", s.now_ms + s.pick(1, 2) * MINUTE_MS, s.chance(0.5)
        how, scope = s.pick(pause, pause, (True, ""), (False, "")), m.ScopeKind.NAMESPACE
        s.apply(c.PauseGate(s.key(), scope, s.namespace, *how, by_team=s.chance(0.6)))


def delete_limits(s):
    s.apply(*(c.DeleteGate(s.key(), *scope, 0) for scope in s.some(s.state.gates, 1)))


def trigger(s):
    if job := s.some_job():
        s.apply(*(_trigger(s, job) for _ in range(s.pick(*s.cluster.bursts))))


def _followed(s):
    if s.state.schema < schemas.KEEPS_PLACES or not s.chance(0.1) or not (other := s.some_job()):
        return ()
    return ((other.name, other.version - s.pick(0, 1)),)


def _calling_run(s, job, key):
    """One of the key's runs, or none."""
    if s.state.schema < schemas.KEEPS_TIMELY_RUNS:
        return ""
    names = ["", *sorted(s.state.keyed.names(job.name, key))]
    return names[s.state.index % len(names)]


def _trigger(s, job):
    spec, only = job.template, ()
    if spec.fan_out and s.chance(0.3):
        parts = spec.fan_out.names or [str(index) for index in range(spec.fan_out.count)]
        only = tuple(sorted(s.some(parts or s.state.roster.by_queue.get(spec.queue, ()), 2)))
    payload = s.maybe(0.4, s.pick(*PAYLOADS), None)
    key = s.pick(*s.cluster.keys) if s.state.schema >= c.CancelKey.schema else ""
    can_keep_unfinished = bool(key) and s.state.schema >= 12
    keep_unfinished = can_keep_unfinished and s.chance(0.2)
    return c.TriggerJob(
        s.key(),
        job.name,
        payload,
        delay_ms=s.maybe(0.3, s.pick(1, 2, 3) * MINUTE_MS, 0),
        params=_params(s, spec),
        version=job.version if spec.params or only else 0,
        follows=_followed(s),
        default_args=s.maybe(0.5 * bool(payload), ("a",), ()),
        only=only,
        key=key,
        keep_existing=bool(key) and not keep_unfinished and s.chance(0.2),
        keep_unfinished=keep_unfinished,
        calling_run=_calling_run(s, job, key) if keep_unfinished else "",
        is_restored=s.state.schema >= schemas.MARKS_KEYS and s.chance(0.15),
        if_unknown=s.state.index % 2 == 0,
        ignores_pause=s.state.schema >= schemas.HOLDS_TRIGGERS and s.state.index % 4 == 0,
        **_from_a_handler(s),
        **_from_an_outbox(s, key),
    )


def _from_an_outbox(s, key):
    """An age, and in some cases a time that has passed since. These take no random numbers."""
    number = s.state.index + len(s.state.waiting)
    if not key or s.state.schema < schemas.KEEPS_LATE_TIMERS or number % 2:
        return {}
    # The time of the call can be ahead of cluster time while that is provisional.
    age_ms = (0, 1, MINUTE_MS, 3 * MINUTE_MS, 10 * MINUTE_MS, -MINUTE_MS, MINUTE_MS)[number % 7]
    asked_ms = s.now_ms - age_ms
    at_time_ms = (0, asked_ms + MINUTE_MS // 2, asked_ms + 5 * MINUTE_MS)[number % 3]
    return {"asked_ms": asked_ms, "at_time_ms": at_time_ms}


def _from_a_handler(s):
    """Few work IDs exist, so runs often share one. These fields take no random numbers."""
    if s.state.schema < schemas.HANDOVERS:
        return {}
    number = s.state.index + len(s.state.runs)
    return {
        "work_id": ("", "a" * 32, "b" * 32)[number % 3],
        "priority": (None, 0, 9, None)[number % 4],
    }


def _params(s, spec):
    if not spec.params:
        return b""
    value = s.pick(2, 3, 3) if "{{" in spec.concurrency_key else 3
    return b'{"%s":%d}' % (spec.params[0].name.encode(), value)


def cancel_key(s):
    """Sometimes first gives the key a second unfinished run, and repeats the command."""
    names = s.some((name for name, run in s.state.runs.items() if run.origin.key), 1)
    for run in [s.state.runs[name] for name in names]:
        if (job := s.state.job(run.job)) and s.chance(0.5):
            s.apply(c.CancelRuns(s.key(), (run.name,), ""), c.RetryRuns(s.key(), (run.name,)))
            s.apply(replace(_trigger(s, job), key=run.origin.key))
        command = c.CancelKey(s.key(), run.job, run.origin.key, "")
        if s.state.schema >= schemas.EARLIER_RUNS and s.state.access.offboarded:
            command = replace(command, keeps_earlier=s.chance(0.5))
        for _ in range(s.pick(1, 2)):
            s.apply(command)
    if s.state.schema >= schemas.MARKS_KEYS and (job := s.some_job()):
        for key in s.some(("k", "l", "never set"), 3):
            s.apply(c.CancelKey(s.key(), job.name, key, ""))


def reschedule(s):
    for name in s.some((name for name in s.state.runs if "/manual-" in name), 2):
        s.apply(c.RescheduleRun(s.key(), name, s.pick(0, MINUTE_MS), 0))
    for name in s.some((name for name in s.state.waiting if s.state.runs[name].attempts), 2):
        s.apply(c.RescheduleRun(s.key(), name, 0, 0))


def reconcile_runs(s):
    """Two batches of one request, with runs in any state."""
    jobs = (run.job for run in s.state.runs.values() if not run.end_index)
    for job in s.some(jobs, 2) if s.state.schema >= c.ReconcileRuns.schema else ():
        key = s.key()
        for _ in range(2):
            names = s.some((name for name, run in s.state.runs.items() if run.job == job), 12)
            command = c.ReconcileRuns(key, job, tuple(names), s.chance(0.3), hold=s.chance(0.1))
            s.apply(_with_unwanted(s, command))


def update_runs(s):
    """Two batches of one request, with runs in any state. Arguments may become parameters."""
    if s.chance(0.3) and (edited := s.some_job()):
        s.apply(*(replace(_trigger(s, edited), payload=each) for each in PAYLOADS[1:]))
        params = tuple(m.Param(name, default="1") for name in s.some("ab", 2))
        # Admission refuses an edit that removes the parameter of a concurrency key.
        key, names = edited.spec.concurrency_key, {param.name for param in params}
        params += tuple(
            param
            for param in edited.spec.params
            if key.endswith(f"param.{param.name}}}}}") and param.name not in names
        )
        s.apply(s.definition(s.key(), edited.name, replace(edited.spec, params=params)))
    old = (run.job for run in s.state.runs.values() if run.version != s.state.jobs[run.job].version)
    for job in s.some(old, 1) if s.state.schema >= c.UpdateRuns.schema else ():
        key = s.key()
        for _ in range(2):
            names = s.some((name for name, run in s.state.runs.items() if run.job == job), 12)
            s.apply(_with_unwanted(s, c.UpdateRuns(key, job, tuple(names), last=s.chance(0.3))))


def _with_unwanted(s, command):
    job = s.state.job(command.name)
    if job is None or s.state.schema < schemas.DECIDES_AGAIN:
        return command
    return replace(command, unwanted=command.names[1::4], version=job.version)


def change_runs(s):
    """Cancels, retries or moves many runs of one job, in any state and order."""
    if job := s.some_job():
        names = s.some((name for name, run in s.state.runs.items() if run.job == job.name), 12)
        is_forced = s.state.schema >= schemas.FINAL_DISMISSALS and s.state.index % 2 == 0
        retry = c.RetryRuns(s.key(), names, s.chance(0.5), s.chance(0.3), (), is_forced)
        stuck = names[::2] if s.state.schema >= schemas.UNDONE_WORK else ()
        s.apply(
            s.pick(
                c.CancelRuns(s.key(), names, "", s.state.index % 3 == 0, stuck),
                c.MoveRuns(s.key(), names),
                retry,
            )
        )


def sweep(s):
    if s.sweep is None or s.sweep.last:
        s.sweep = c.SweepRuns(s.key(), s.chance(0.5), (), "", False, s.chance(0.5), s.chance(0.3))
        s.sweep = replace(s.sweep, include_cancelled_keys=s.state.index % 3 == 0)
    s.sweep = replace(s.sweep, names=s.some(s.state.runs, 8), last=s.chance(0.3))
    s.apply(s.sweep)


def repeat(s):
    s.apply(s.pick(None, *s.recent))


def backfill(s):
    if job := s.some_job():
        begin_backfill(s, job, s.pick(2, 6), again=s.chance(0.6), with_downstream=s.chance(0.6))


def begin_backfill(s, job, minutes, *, again, with_downstream):
    key, plan, to_ms = s.key(), downstream.Plan(), job.mark_time_ms
    from_ms = max(
        to_ms - minutes * MINUTE_MS, 0 if again else s.state.ledger[job.name].floor_ms + 1
    )
    order = backfills.Order(job.name, from_ms, to_ms, s.pick(1, 3, 6), key.id if again else "")
    times = [ms for ms, _, is_allowed in candidates(s.state, order, from_ms - 1) if is_allowed]
    if times and with_downstream:
        list(downstream.plan_rerun(s.state, job, times, lambda _: True, plan))
    rerun = tuple(plan.jobs) if len(plan.jobs) > 1 else ()
    total = len(times) + sum(each.count for each in rerun[1:])
    what = from_ms, to_ms, order.at_once, total, order.again, rerun
    s.apply(c.BeginBackfill(key, job.name, job.uid, *what))


def repair(s, job=None):
    """Repairs a job's namespace with one command, as release 0.10.0 could. Logs still have it."""
    job = job or s.some_job()
    if not job or s.state.schema < c.BeginRepair.schema:
        return
    period = Span(s.now_ms - 8 * MINUTE_MS, s.now_ms)
    parts, runs, after_times = {job.name: RerunJob.of(job.name, job.uid, [])}, [], []
    names = (name for name in s.state.jobs if m.namespace_of(name) == m.namespace_of(job.name))
    for each in filter(None, map(s.state.job, names)):
        times = _times_to_repair(s.state, each, period)
        if each.template.schedules and times:
            own = [time.time_ms for time in times]
            is_stale = any(need.job in parts for need in each.template.needs)
            parts[each.name] = RerunJob.of(each.name, each.uid, own, own if is_stale else ())
        for time in (time for time in times if time.upstream):
            if time.run is not None:
                runs.append(time.run.name)
            else:
                after_times.append((each.name, time.upstream, (time.time_ms,)))
    if runs or after_times or any(part.count for part in parts.values()):
        first, rest = parts[job.name], None
        if first.count and s.state.schema >= schemas.LONG_REPAIRS and s.chance(0.5):
            rest = RestOfRepair(first.time_at(first.count - 1), s.now_ms, with_gaps=True)
        plan = tuple(parts.values()), tuple(runs), tuple(after_times)
        s.apply(c.BeginRepair(s.key(), *period, s.state.index, *plan, rest=rest))


def _times_to_repair(state, job, period):
    """A job with needs also runs its other times again, because their input may be repaired."""
    wanted = ["failed", "cancelled", "skipped", "missed"]
    if job.template.needs:
        wanted += "succeeded", "waiting", "pending", "leased", "retry_wait"
    states = JobStates(state, job)
    list(states.load(*period))
    return [time for time in states.times(*period) if time.state in wanted]


def dismiss(s):
    if job := s.some_job():
        for minutes in s.some(range(8), 2):
            from_ms = s.now_ms - minutes * MINUTE_MS
            period = s.maybe(0.2, (None, None), (from_ms, from_ms + MINUTE_MS))
            keeps = s.state.schema >= 13 and s.state.index % 4 == 0
            s.apply(c.DismissFailures(s.key(), job.name, *period, keeps_earlier=keeps))


def _listed_runs(s, job):
    """Some runs on a job's list of undone work, some of its others, and some unfinished ones."""
    own = [run for run in s.state.runs.values() if run.job == job.name]
    listed = (entry.run for entry in undone.entries(s.state, job.name) if entry.run)
    names = (*s.some(listed, 4), *s.some((run.name for run in own if not run.origin.child), 2))
    return tuple(dict.fromkeys(names)), s.some((run.name for run in own if not run.end_index), 2)


def repair_undone(s):
    if (job := s.some_job()) and s.state.schema >= c.RepairRuns.schema:
        names, unfinished = _listed_runs(s, job)
        parts = s.state.run_indexes[job.name].children if job.name in s.state.run_indexes else None
        restarted = *unfinished, *(s.some(parts.failed, 2) if parts else ())
        stuck = tuple((name, s.state.runs[name].hand_retry_count) for name in restarted)
        s.apply(c.RepairRuns(s.key(), job.name, names[::2], stuck, relisted=names))


def dismiss_runs(s):
    if (job := s.some_job()) and s.state.schema >= c.DismissRuns.schema:
        names, unfinished = _listed_runs(s, job)
        wholes = tuple(name.partition(m.CHILD_MARK)[0] for name in unfinished)
        entries = undone.entries(s.state, job.name)
        parts = [part for entry in entries for part in entry.part_names[:3]]
        part = s.pick("", *parts, *(name.partition(m.CHILD_MARK)[2] for name in unfinished))
        s.apply(c.DismissRuns(s.key(), job.name, (*names, *wholes), wholes, part, "note"))


def cancel_backfill(s, job=None):
    if not (job := job or s.some_job()):
        return
    if s.state.schema >= c.CancelBackfills.schema:
        others = tuple(name for name in s.state.jobs if m.namespace_of(name) == s.namespace)
        keeps = s.state.schema >= 9 and s.state.index % 2 == 0
        s.apply(c.CancelBackfills(s.key(), job.name, others, keeps))
    elif change := backfills.of_job(s.state, job.name):
        s.apply(c.EndBackfill(s.key(), change.id, True))


def set_calendar(s, name=""):
    name, zone = (
        name or f"{s.namespace}/c{s.pick(0, 1)}",
        s.pick("UTC", "Europe/Berlin", "Asia/Kolkata"),
    )
    s.store_zone(zone)
    crons = (f"*/{s.pick(3, 5, 7)} * * * *",)
    spec = m.CalendarSpec(zone, crons=crons, rules=s.state.zones.get(zone, ""))
    old = s.state.calendars.get(name)
    s.apply(c.SetCalendar(s.key(), name, old.version if old else 0, spec))


def delete_calendar(s):
    s.apply(*(c.DeleteCalendar(s.key(), name, 0) for name in s.some(s.state.calendars, 1)))


def update_tzdata(s):
    """Updates every shard. The lock in the home shard keeps this apart from a move."""
    if s.cluster.home.state.moves.unfinished():
        return
    release, s.is_slow = f"{int(s.state.tzdata[:4]) + 1}a", False
    too_large = m.ZoneRules("Asia/Tokyo", release, bytes(zones.RULES_BYTES_MAX + 1))
    for shard in s.cluster.shards.values():
        state, keys = shard.state, tuple(sorted(shard.state.zones))
        shard.apply(c.SetZones((too_large, *(zone_rules(key, release) for key in keys))))
        shard.apply(c.BeginTzdata(state.tzdata, release, keys, len(state.jobs)))


def leave_undone(s):
    """Gives two new jobs more undone work than the bounds allow, and then deletes them."""
    if s.state.schema < schemas.UNDONE_WORK:
        return
    names = [f"{s.namespace}/{name}" for name in ("x", "y")]
    past = m.Schedule(m.ScheduleKind.AT, at_time_ms=s.now_ms // 1_000 * 1_000 - 1_000)
    spec = m.JobSpec("h", schedules=(past,), overlap=m.Overlap.ALLOW, keep_runs=10)
    for name in names:
        s.apply(s.definition(s.key(), name, spec))
        for number in range(5):
            s.apply(c.TriggerJob(s.key(), name, None, key=f"a-long-key-{number}"))
    waiting = [run for name in names for run in s.state.pending.get(name, ())]
    stuck = tuple(sorted(waiting, reverse=True)[1:])  # The scheduled runs come last.
    s.apply(c.CancelRuns(s.key(), stuck, "", stuck=stuck))
    for run in set(waiting).difference(stuck):
        s.apply(c.Grant(run, "w1", "w1"))
        token = s.state.runs[run].last_token if run in s.state.runs else 0
        s.apply(c.Complete(run, token, m.AttemptOutcome.FAILED, retryable=False))
        s.apply(c.RetryRuns(s.key(), (run,)))
    for name in names:
        s.apply(c.DeleteJob(s.key(), name, 0, True))


ACTIONS = {
    focus: 4,
    apply_file: 1,
    create_many: 0.3,
    define: 3,
    edit: 3,
    edit_options: 3,
    line_up: 0.5,
    miss_deadlines: 0.3,
    subscribe: 1,
    subscribe_to_all: 0.5,
    delete: 2,
    remove: 1,
    pause: 2,
    resume: 3,
    skip_times: 0.5,
    pause_scope: 0.5,
    pause_namespace: 0.4,
    delete_limits: 0.7,
    trigger: 5,
    reschedule: 0.5,
    cancel_key: 1.5,
    update_runs: 1,
    reconcile_runs: 1,
    change_runs: 3,
    sweep: 1,
    repeat: 1,
    backfill: 3,
    repair: 3,
    dismiss: 0.5,
    leave_undone: 0.3,
    repair_undone: 1,
    dismiss_runs: 1,
    cancel_backfill: 1,
    set_calendar: 1,
    delete_calendar: 0.3,
    update_tzdata: 0.5,
    Shard.cancel: 2,
    Shard.retry: 3,
    Shard.gate: 0.7,
}
