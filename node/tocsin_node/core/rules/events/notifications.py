"""Turns events of jobs into runs of the subscriptions that watch them.

A subscription is a job, and its runs are leased and retried like any others. Each such run is
created in the log entry that causes its event, so a leader change can neither lose nor repeat it.
Subscriptions raise no events themselves, so a failed notification cannot cause another. Events are
held back (withheld.py) while their subscription is paused, or their job was paused with `--silent`.

A subscription has a limit of waiting runs, beyond which events are dropped and counted. So that no
flood hides a job's problem, a "first" event has room beyond that limit. That is an event about a
problem, if the subscription has no undelivered event of that kind about that job. Once that room is
used too, the job's newest event is held back.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from tocsin_node.core import endings, schemas
from tocsin_node.core.cluster_records import Alarm
from tocsin_node.core.command import ReportAlarms
from tocsin_node.core.model import (
    ALARM_WATCHERS,
    DEFAULT_EVENTS,
    OPT_IN_EVENTS,
    PROBLEM_EVENTS,
    AttemptOutcome,
    Cause,
    Dropped,
    Event,
    EventKind,
    Job,
    JobSpec,
    Notify,
    Origin,
    Run,
    RunState,
    namespace_of,
    new_run,
)
from tocsin_node.core.relay import Relayed
from tocsin_node.core.result import Applied, Reason, Rejected, Result
from tocsin_node.core.rules.auth import all_namespaces
from tocsin_node.core.rules.events import (
    audience,
    failed_times,
    job_details,
    selection,
    summaries,
    withheld,
)
from tocsin_node.core.rules.events.selection import identity
from tocsin_node.core.rules.fan_out import children
from tocsin_node.core.rules.pauses import silence
from tocsin_node.core.rules.pipelines import needs
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.jobs import watched_by
from tocsin_node.core.store.runs import put_run
from tocsin_node.core.store.state import State
from tocsin_node.core.store.undelivered import Subjects

# The most subscriptions that may watch one job or namespace. This bounds the runs that one event
# creates.
SUBSCRIPTIONS_MAX = 100
WAITING_MAX = 1_000  # a subscription with this many unfinished runs gets no further runs
OUTBOX_MAX = 10_000  # the most events that a shard queues for sending to the home shard
# Successes count toward neither of those. Each subscription, and the outbox, holds this many more.
SUCCESSES_MAX = 1_000
# A first event has room until a subscription has undelivered events of its kind about this many
# jobs. New events get only half of that room, so that they cannot starve those that are held back.
FIRSTS_MAX = 2_000
RESERVED = 100  # this many runs per subscription are exempt from the limit on pending runs
ERROR_CHARS_MAX = 1_024  # the longest error message that an event stores
_FIRST_LINE_CHARS_MAX = 128  # how much of its first line a shortened message keeps

_CUT = "[...] "
_URGENT = frozenset({EventKind.ALERT_RAISED, EventKind.ALARM_RAISED})
_ROUTINE = frozenset({EventKind.ATTEMPT_FAILED, EventKind.SUCCEEDED})
_OF_STREAKS = frozenset({EventKind.DEAD_LETTER, EventKind.RECOVERED})
_OF_DELAYS = frozenset({EventKind.ALERT_RAISED, EventKind.OVERDUE})
_LOST = frozenset({AttemptOutcome.FAILED, AttemptOutcome.LEASE_EXPIRED, AttemptOutcome.RELEASED})


def refusal(state: State, name: str, spec: JobSpec) -> Rejected | None:
    """Rejects a subscription beyond `SUBSCRIPTIONS_MAX`, or any `after` on a subscription."""
    for after in spec.after:
        upstream = state.job(after.job)
        if upstream is not None and upstream.template.notify is not None:
            return _chained(after.job)
    if (refused := all_namespaces.job_refusal(state, name, spec)) is not None:
        return refused
    if spec.notify is None:
        return None
    if state.dependants.get(name):
        return _chained(name)
    for watched in watched_by(name, spec.notify):
        others = state.subscriptions.get(watched, {})
        if name not in others and not capacity.admits(state, SUBSCRIPTIONS_MAX, others, name):
            return Rejected(
                Reason.QUOTA_EXCEEDED,
                f"{watched or 'the cluster'} has reached its limit of {SUBSCRIPTIONS_MAX} "
                "subscriptions",
            )
    return None


def _chained(name: str) -> Rejected:
    message = f"{name} is a subscription, and no job may run after one"
    return Rejected(Reason.DEPENDENCY_CYCLE, message, {"job": name, "through": name})


def attempt_ended(state: State, run: Run) -> None:
    """Raises `attempt_failed` if the run's attempt failed in this log entry and will be retried."""
    if run.state is not RunState.RETRY_WAIT or not run.attempts or run.origin.child is not None:
        return
    last = run.attempts[-1]
    if last.end_index == state.index and last.outcome in _LOST and last.number == run.attempt_count:
        _tell(state, EventKind.ATTEMPT_FAILED, run)


def run_failed(state: State, run: Run, streak: int) -> None:
    """Raises `dead_letter` for the last of a job's `streak` failed runs in a row."""
    if watched_job(state, run.job) is not None:
        state.failing.setdefault(run.job, state.index)
        _tell(state, EventKind.DEAD_LETTER, run, streak)


def alert_raised(state: State, job: Job) -> None:
    event = Event(EventKind.ALERT_RAISED, job.name, job.uid, "", state.index, state.time_ms)
    tell(state, event)


def alert_cleared(state: State, run: Run) -> None:
    """Raises `alert_cleared` for the successful run that ended an alert."""
    _tell(state, EventKind.ALERT_CLEARED, run)


def job_event(state: State, kind: EventKind, job: Job, run: str, message: str) -> Event:
    """An event about a job, with `message` in place of the error of an attempt."""
    event = Event(kind, job.name, job.uid, run, state.index, state.time_ms, error_message=message)
    return _about(state, event, state.runs.get(run))


def receives(notify: Notify, kind: EventKind) -> bool:
    if kind is EventKind.REMINDER:
        return PROBLEM_EVENTS.issubset(notify.events)
    return kind in notify.events or (kind in OPT_IN_EVENTS and notify.events == DEFAULT_EVENTS)


def report_alarms(state: State, command: ReportAlarms) -> Result:
    """Raises an event when the number of alarms of one kind grows, or drops to zero."""
    watchers = state.subscriptions.get(ALARM_WATCHERS)
    before = state.alarms.get(command.kind, Alarm(command.kind, 0, ""))
    if not watchers or command.count == before.count:
        return Applied(repeated=True)
    if command.count:
        state.alarms[command.kind] = Alarm(command.kind, command.count, command.text)
        kind, text = EventKind.ALARM_RAISED, command.text
    else:
        del state.alarms[command.kind]
        kind, text = EventKind.ALARM_CLEARED, before.text
    if not 0 < command.count < before.count:
        at = state.index, state.time_ms
        event = Event(kind, "", 0, "", *at, error_kind=command.kind, error_message=text)
        _tell_each(state, watchers, event, is_silent=False, is_repeat=before.count > 0)
    return Applied()


def offer(state: State, subscription: Job, event: Event) -> bool:
    """Delivers an event if the subscription can take it now, and returns whether it did.

    An undelivered event is not counted as dropped, because the leader will report it again.
    """
    event = job_details.added_to(state, _notify(subscription), event)
    return can_take(state, subscription, event) and _deliver(state, subscription, event, FIRSTS_MAX)


def can_take(state: State, subscription: Job, event: Event) -> bool:
    name = subscription.name
    is_active = not subscription.paused and is_here(state, name)
    return is_active and _fits(state, name, event, FIRSTS_MAX)


def _fits(state: State, name: str, event: Event, firsts_max: int) -> bool:
    """Whether an event fits within a subscription's limits, or into its room for first events."""
    if _has_room(state, name, event):
        return True
    if state.schema < schemas.ROOM_FOR_FIRST_EVENTS or event.kind in _ROUTINE:
        return False
    undelivered = _undelivered(state, name)
    return not undelivered.has(name, event) and undelivered.count(name, event.kind) < firsts_max


def is_undelivered(state: State, name: str, event: Event) -> bool:
    """Whether a subscription has yet to deliver an event of the same kind and subject."""
    return _undelivered(state, name).has(name, event)


def _undelivered(state: State, name: str) -> Subjects:
    return state.relay.subjects if name in state.relay.copies else state.undelivered.subjects


def _waits_for_room(state: State, subscription: Job, event: Event) -> bool:
    """Whether to hold back an event, because it does not fit and no waiting event replaces it."""
    name = subscription.name
    if state.schema < schemas.ROOM_FOR_FIRST_EVENTS or event.kind in _ROUTINE:
        return False
    if not receives(_notify(subscription), event.kind):
        return False
    is_repeat = event.kind is EventKind.DEAD_LETTER and event.streak > 1
    if state.schema >= schemas.RECOVERS_WHEN_DONE:  # A dismissal sends `recovered` within a streak.
        is_repeat &= state.failing.get(event.job, 0) < state.index
    if is_repeat and is_undelivered(state, name, event):
        return False
    return not _fits(state, name, event, FIRSTS_MAX // 2)


def _has_room(state: State, name: str, event: Event) -> bool:
    """Whether a subscription may get one more run.

    From schema 6, the limit on pending runs does not apply to its first `RESERVED` unfinished runs,
    nor to `alert_raised` and `alarm_raised` events. `WAITING_MAX` applies to all.
    Successes have their own limit and no reserve, and other events are judged without them.
    """
    if name in state.relay.copies:
        if event.is_success:
            return state.relay.success_count < SUCCESSES_MAX
        return len(state.relay.outbox) - state.relay.success_count < OUTBOX_MAX
    namespace, successes = namespace_of(name), state.successes.counts
    if event.is_success:
        room = capacity.room_for_deliveries(state, namespace)
        return successes[name] < SUCCESSES_MAX and room > 0
    own = state.run_indexes.get(name)
    unfinished = 0 if own is None else own.queued(state.time_ms) + len(own.active) - successes[name]
    if unfinished >= WAITING_MAX:
        return False
    if state.schema >= schemas.RESERVED_NOTIFICATIONS and (
        unfinished < RESERVED or event.kind in _URGENT
    ):
        return True
    ignored = len(state.successes.unsent), successes[namespace]
    return capacity.room_for_deliveries(state, namespace, ignored) > 0


def watched_job(state: State, name: str) -> Job | None:
    """The named job; None if it raises no events because it is deleted or is a subscription."""
    job = state.job(name)
    return None if job is None or job.template.notify is not None else job


def _tell(state: State, kind: EventKind, run: Run, streak: int = 0) -> None:
    tell(state, run_event(state, kind, run, streak))


def run_event(state: State, kind: EventKind, run: Run, streak: int = 0) -> Event:
    last = run.attempts[-1] if run.attempts else None
    failed = last is not None and last.outcome is not AttemptOutcome.SUCCEEDED
    event = Event(
        kind,
        run.job,
        run.uid,
        run.name,
        state.index,
        state.time_ms,
        run.attempt_count,
        run.max_attempts,
        last.token if last is not None else 0,
        (last.error_kind or str(last.outcome)) if last is not None and failed else "",
        _event_error(state, last.error_message) if last is not None and failed else "",
        streak,
        worker_id=_failed_worker(state, run),
    )
    if (
        run.stage.family
        and state.schema >= schemas.PARENT_DETAILS
        and (child := children.last_attempted(state, run))
    ):
        event = _with_attempt_of(state, event, child)
    if run.stage.family is not None and (error := children.error_of(run))[0]:
        event = _with_child_error(state, replace(event, error_kind=error[0]), run, error[1])
    if run.template.needs and (cause := needs.unmet_cause(run)):
        event = replace(event, token=0, error_kind=endings.UNMET, error_message=cause)
    if kind is EventKind.RECOVERED:
        event = failed_times.added_to(state, event)
    elif (
        kind is EventKind.DEAD_LETTER
        and (family := run.stage.family)
        and state.schema >= schemas.PARENT_DETAILS
    ):
        event = replace(event, failed_parts=family.failed_names, failed_part_count=family.failed)
    return _about(state, event, run)


def _with_child_error(state: State, event: Event, parent: Run, summary: str) -> Event:
    """Returns a failed parent's event with the error and attempt of its first failed child.

    The error message is `summary`, followed by as much of the end of the child's error as fits. If
    no such child is stored, the message is `summary` alone.
    """
    if (failure := children.first_failure(state, parent)) is None:
        return replace(event, error_message=summary)
    child, last = failure
    head = f"{summary}\n{child.part_name}: "
    room, text = ERROR_CHARS_MAX - len(head), last.error_message
    if len(text) > room:
        text = _CUT + text[len(text) - room + len(_CUT) :]
    return replace(
        _with_attempt_of(state, event, child), error_message=head + text if text else summary
    )


def _with_attempt_of(state: State, event: Event, child: Run) -> Event:
    """Returns a parent run's event with the attempt number, token and worker of `child`.

    A parent has no attempts of its own, so its events describe a child's last attempt.
    """
    return replace(
        event,
        attempt=child.attempt_count,
        max_attempts=child.max_attempts,
        token=child.attempts[-1].token,
        worker_id=_failed_worker(state, child),
    )


def _failed_worker(state: State, run: Run) -> str:
    """The worker of a run's last attempt, unless that succeeded."""
    if state.schema < schemas.NAMES_FAILED_WORKER or not run.attempts:
        return ""
    last = run.attempts[-1]
    return "" if last.outcome is AttemptOutcome.SUCCEEDED else last.worker_id


def _about(state: State, event: Event, run: Run | None) -> Event:
    """Adds to an event the nominal times that its run covers, and the run that it ran after."""
    if run is None or state.schema < schemas.EVENT_DETAILS:
        return event
    event = audience.dated(state, event, run)
    return replace(event, period=run.origin.period, upstream=run.upstream)


def _event_error(state: State, message: str) -> str:
    """Shortens a long error message to its first line and last lines, for storing in an event.

    The API formats the message for display later. The state machine must not format it, because
    formatting depends on Python's Unicode tables, which can differ between replicas.
    """
    if state.schema < schemas.EVENT_DETAILS or len(message) <= ERROR_CHARS_MAX:
        return message[:ERROR_CHARS_MAX]
    head = message[:_FIRST_LINE_CHARS_MAX].partition("\n")[0] + "\n[...]\n"
    tail = message[len(head) - ERROR_CHARS_MAX :]
    whole_lines = tail.partition("\n")[2]
    return head + (whole_lines if 2 * len(whole_lines) >= len(tail) else tail)


def tell(state: State, event: Event) -> None:
    """Sends an event about a job to each subscription that wants it, now or after a pause."""
    if (job := watched_job(state, event.job)) is None:
        return
    names = selection.recipients(state, job.name, event.kind)
    selection.record(state, event)
    if not names:
        return
    silences = silence.excuses_delay if event.kind in _OF_DELAYS else silence.covers
    is_repeat = event.kind is EventKind.DEAD_LETTER and state.failing.get(job.name, 0) < state.index
    _tell_each(
        state, names, event, is_silent=silences(state, job, state.time_ms), is_repeat=is_repeat
    )


def _tell_each(
    state: State, names: Iterable[str], event: Event, *, is_silent: bool, is_repeat: bool
) -> None:
    """Sends an event to each named subscription that wants it, or holds it back for later.

    Args:
        is_silent: whether a silent pause applies to the event.
        is_repeat: whether an earlier event reported the same problem.
    """
    backlog, kinds = withheld.Backlog(state, event.job), withheld.related(event.kind)
    for name in sorted(names):
        job = state.subscription(name)
        notify = _notify(job)
        if not (any(receives(notify, kind) for kind in kinds) and is_here(state, name)):
            continue
        is_news, has_heard = True, is_repeat
        if notify.after_failures and event.kind in _OF_STREAKS:
            is_news = _streak_is_news(state, job, notify, event)
            # With `after_failures: N`, a subscription gets one `dead_letter` per series of
            # failures, so only that of a further series is a repeat. A subscription that did not
            # ask for `dead_letter` counts as already notified once there are more than N failures.
            has_heard = event.kind not in notify.events and event.streak > notify.after_failures
            has_heard |= identity(job) in state.reported.get(event.job, ())
        is_full = _waits_for_room(state, job, event)
        if is_full and is_news and not (is_silent or job.paused) and backlog.has_same(job, event):
            _drop(state, name)  # This event replaces the one that is held back.
        if backlog.passes(
            job, event, is_silent=is_silent, is_full=is_full, is_news=is_news, has_heard=has_heard
        ):
            send(state, job, event)
    backlog.store()


def send(state: State, subscription: Job, event: Event) -> None:
    """Delivers an event now, without checking for pauses, if the subscription wants its kind."""
    notify = _notify(subscription)
    shown = audience.shown_to(state, notify, event)
    if shown is None:
        return
    shown = job_details.added_to(state, notify, shown)
    if not (receives(notify, event.kind) and _deliver(state, subscription, shown, FIRSTS_MAX)):
        return
    # A `dead_letter` lists failed work only if its series of failures has already ended.
    has_ended = event.failed_times_ms or event.failed_run_count
    if notify.after_failures and event.kind is EventKind.DEAD_LETTER and not has_ended:
        mark_reported(state, event.job, subscription)


def mark_reported(state: State, job: str, subscription: Job) -> None:
    """Records that a subscription with `after_failures` must get the job's `recovered`."""
    others = {identity(state.subscription(name)) for name in selection.in_scope(state, job)}
    if state.schema >= schemas.RECOVERS_WHEN_DONE:
        others.discard(identity(subscription))
    reported = filter(others.__contains__, state.reported.get(job, ()))
    state.reported[job] = (*reported, identity(subscription))


def _notify(subscription: Job) -> Notify:
    assert subscription.template.notify is not None, f"{subscription.name} is no subscription"
    return subscription.template.notify


def is_here(state: State, name: str) -> bool:
    """Whether this shard may deliver events to a subscription.

    It may if it owns the subscription's namespace, or forwards the subscription's events to the
    home shard. During a move, a shard can store a subscription whose namespace it does not own.
    """
    if name in state.relay.copies:
        return True
    return not state.sharding.ownership or state.sharding.owns(namespace_of(name))


def _streak_is_news(state: State, job: Job, notify: Notify, event: Event) -> bool:
    """Whether a subscription with `after_failures: N` gets this `dead_letter` or `recovered` event.

    It gets one `dead_letter` per series of failures, normally for the Nth. If it missed that one,
    for example while paused, it gets the next. It gets `recovered` if it got the `dead_letter`, or
    if it does not subscribe to `dead_letter` and there were at least N failures.
    """
    reported = identity(job) in state.reported.get(event.job, ())
    long_enough = event.streak >= notify.after_failures
    if event.kind is EventKind.DEAD_LETTER:
        # A success ends a series, but `reported` lasts until the job's undone work is settled.
        is_new_series = event.streak == notify.after_failures
        is_new_series &= state.schema >= schemas.RECOVERS_WHEN_DONE
        return long_enough and (is_new_series or not reported)
    return reported or (long_enough and EventKind.DEAD_LETTER not in notify.events)


def _deliver(state: State, job: Job, event: Event, firsts_max: int) -> bool:
    """Puts an event into a run of a subscription. False if it was dropped."""
    name, interval_ms = job.name, _notify(job).summary_ms
    is_copy = name in state.relay.copies
    if interval_ms and not is_copy and summaries.join(state, job, event):
        return True
    if not _fits(state, name, event, firsts_max):
        _drop(state, name)
        return False
    state.entry_events += 1
    if is_copy:
        state.relay.append(Relayed((state.index, state.entry_events), name, job.uid, event))
        return True
    due_ms = summaries.due_ms(state, job, event, interval_ms) if interval_ms else state.time_ms
    origin = Origin(
        Cause.EVENT,
        nominal_time_ms=None,
        due_time_ms=due_ms,
        create_time_ms=state.time_ms,
        create_index=state.index,
        event=event,
    )
    run_name = f"{name}/event-{state.index}-{state.entry_events}"
    put_run(state, new_run(job, run_name, origin))
    return True


def deliver_relayed(state: State, job: Job, event: Event) -> None:
    """Delivers an event that another shard forwarded for a subscription to all namespaces.

    This shard cannot hold it back, so first events have room for as many jobs as a shard may have.
    """
    _deliver(state, job, event, state.limits.jobs)


def _drop(state: State, name: str) -> None:
    if name in state.relay.copies:
        state.relay.dropped[name] = state.relay.dropped.get(name, 0) + 1
    else:
        count_dropped(state, name, 1)


def count_dropped(state: State, name: str, count: int) -> None:
    before = state.dropped_events.get(name)
    total = count if before is None else before.count + count
    state.put_dropped(Dropped(name, total, state.time_ms, state.index))
