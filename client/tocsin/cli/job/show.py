"""`tocsin job get` and `occurrences`."""

from collections.abc import Sequence
from datetime import datetime

import click

from tocsin._display import escape, with_later
from tocsin._specs.job_params import describe
from tocsin._specs.job_words import words_of, written_schedule
from tocsin._specs.subscription_words import content_words, event_names, label_words
from tocsin._specs.times import shown_duration, shown_instant
from tocsin._specs.values import NEED
from tocsin.calendar import OnExcluded
from tocsin.cli import _complete, _output, _problems
from tocsin.cli._attempts import error_fields
from tocsin.cli._json import as_json
from tocsin.cli._options import (
    Settings,
    global_options,
    pass_settings,
    stale_option,
)
from tocsin.cli._output import Column
from tocsin.cli._periods import range_options
from tocsin.cli.job import undone
from tocsin.cli.job._missed_deadlines import missed_deadline_fields
from tocsin.cli.job._summary import (
    shown_after,
    shown_labels,
    shown_next,
    shown_schedule,
)
from tocsin.errors import ApiError
from tocsin.types import (
    Job,
    MisfirePolicy,
    RetryPolicy,
)
from tocsin.workers.shell_payload import HANDLER as SHELL_HANDLER
from tocsin.workers.shell_payload import SNOOZE_EXIT_CODE, ShellPayload, ShellPayloadError
lazy from tocsin.client import Client
lazy from tocsin.schedule import Schedule


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@stale_option
@global_options
@pass_settings
def get(settings: Settings, /, *, name: str, stale: bool) -> None:
    """Show a job's definition and current state.

    With -o json or yaml, a text payload is printed unchanged and a binary one as payloadBase64. To
    get a file for `tocsin job apply`, use `tocsin job export`.

    \b
    Examples:
      tocsin job get hello
      tocsin job get billing/report -o yaml
    """
    with settings.client() as client:
        found = client.get_job(name, stale_ok=stale)
        _output.show_object(
            settings,
            lambda: as_json(found),
            name=found.name,
            text=lambda: _print_job(
                found,
                None if stale else _priority_cap(client, found),
                [
                    *error_fields(client, found, stale=stale),
                    *missed_deadline_fields(client, found, stale=stale),
                ],
                list(undone.fields(client, found, stale=stale)),
            ),
        )


def _priority_cap(client: Client, job: Job) -> int | None:
    """The priority cap of the job's namespace, if one of the caller's roles names the namespace."""
    try:
        with client._optional():
            caps = {each.name: each.max_priority for each in client.whoami().namespaces}
    except ApiError:  # The job is still worth showing.
        return None
    return caps.get(job.name.partition("/")[0])


def _shown_priority(priority: int | None, cap: int | None) -> str:
    if priority is None:
        return "-"
    is_capped = cap is not None and cap < priority
    return f"{priority} (capped at {cap} in this namespace)" if is_capped else str(priority)


def _print_job(
    job: Job,
    priority_cap: int | None,
    errors: Sequence[tuple[str, str]],
    undone_fields: Sequence[tuple[str, str]] = (),
) -> None:
    misfire = f"{job.misfire_policy.lower()}, grace {shown_duration(job.misfire_grace)}"
    _output.fields(
        [
            ("job", job.name),
            ("description", job.description.splitlines()),
            *[("schedule", _schedule_with_options(schedule)) for schedule in job.schedules],
            *([("fixed delay", shown_duration(job.fixed_delay))] if job.fixed_delay else []),
            *([("day zone", job.day_zone)] if job.day_zone else []),
            *[("needs", NEED.write(need)) for need in job.needs],
            *([("needs timeout", shown_duration(job.needs_timeout))] if job.needs else []),
            *[("after", shown_after(after)) for after in job.after],
            *[("param", escape(describe(param))) for param in job.params],
            *_notify_fields(job),
            ("last run", f"{job.last_run} {job.last_run_state}" if job.last_run else "-"),
            *errors,
            *_late_error_fields(job),
            ("next", shown_next(job)),
            ("processed to", shown_instant(job.mark_time)),
            *_exclusion_fields(job),
            ("active runs", with_later(job.active_run_count, job.deferred_run_count)),
            *([("next timer", shown_instant(due))] if (due := job.next_deferred_time) else []),
            *_problems.fields(job),
            *([("wait reason", job.waits_for)] if job.waits_for and not job.only_deferred else []),
            *(
                [("dead letters", f"{job.dead_letter_count} failed permanently")]
                if job.dead_letter_count
                else []
            ),
            *undone_fields,
            ("handler", job.handler),
            ("payload", _shown_payload(job)),
            *_content_type_fields(job),
            *_snooze_fields(job),
            ("queue", job.queue),
            ("priority", _shown_priority(job.priority, priority_cap)),
            ("overlap", job.overlap_policy.lower() + _origin(job, "overlap")),
            ("misfire", misfire + _origin(job, "misfire")),
            *_catchup_fields(job),
            *_retry_fields(job),
            *([("uncounted drains", str(job.uncounted_drains))] if job.uncounted_drains else []),
            *_fan_out_fields(job),
            ("lease", shown_duration(job.lease_duration)),
            ("attempt timeout", shown_duration(job.attempt_timeout)),
            ("jitter", shown_duration(job.jitter)),
            *_limit_fields(job),
            *_watch_fields(job),
            *_allowance_fields(job),
            *([("finish within", shown_duration(job.finish_within))] if job.finish_within else []),
            *(
                [("pause after", f"{count} failed in a row")]
                if (count := job.pause_after_failures)
                else []
            ),
            *([("start paused", "yes")] if job.start_paused else []),
            *_hold_key_field(job),
            *_latest_only_field(job),
            ("keep runs", str(job.keep_runs or "-")),
            ("max runs", f"{job.occurrence_run_count} of {job.max_runs}" if job.max_runs else "-"),
            ("labels", shown_labels(job)),
            ("uid, etag", f"{job.uid}, {job.etag}"),
            ("created", shown_instant(job.create_time)),
            ("updated", shown_instant(job.update_time)),
        ]
    )


def _late_error_fields(job: Job) -> list[tuple[str, str]]:
    if not (run := job.late_error_run):
        return []
    return [("warning", f"an uncaught error followed a success; see tocsin run get {run}")]


def _hold_key_field(job: Job) -> list[tuple[str, str]]:
    if job.hold_key is None:
        unset = "no (from an earlier release; the next deploy changes it)"
        return [("hold key", unset)] if job.overlap_policy.lower() == "in_order" else []
    return [("hold key", ("yes" if job.hold_key else "no") + _origin(job, "hold_key"))]


def _latest_only_field(job: Job) -> list[tuple[str, str]]:
    if job.latest_only is not None:
        return [("latest only", "yes" if job.latest_only else "no")]
    # The setting concerns scheduled times, so it has no effect on a job that is only triggered.
    has_times = job.schedules or job.fixed_delay or job.after
    if job.effective_latest_only is None or not has_times:
        return []
    origin = _origin(job, "latest_only") or " (default)"
    return [("latest only", ("yes" if job.effective_latest_only else "no") + origin)]


def _origin(job: Job, key: str) -> str:
    """What follows a value that the job's author did not choose, unless it is a plain default."""
    if key in job.outdated_defaults:
        return " (from before 0.10.0; the next deploy may change it)"
    reasons = (each.reason for each in job.inferred if each.setting == key and each.reason)
    return next((f" (because {reason})" for reason in reasons), "")


def _schedule_with_options(schedule: Schedule) -> str:
    written = written_schedule(schedule)
    keys = ("start", "end", "dst_gap", "dst_fold")
    options = [f"{key} {written[key]}" for key in keys if key in written]
    return ", ".join([shown_schedule(schedule), *options])


def _content_type_fields(job: Job) -> list[tuple[str, str]]:
    is_default = job.content_type in ("", "application/json")
    return [] if is_default else [("content type", job.content_type)]


def _catchup_fields(job: Job) -> list[tuple[str, str]]:
    """The catch-up limit, if the job has one of the two policies that use it."""
    if job.misfire_policy == MisfirePolicy.ALL or job.on_excluded == OnExcluded.NEXT:
        return [("catchup limit", str(job.catchup_limit))]
    return []


def _notify_fields(job: Job) -> list[tuple[str, str]]:
    """The display fields of a subscription."""
    if job.notify is None:
        return []
    events = ", ".join(event_names(job.notify))
    scope = "all namespaces" if job.notify.all_namespaces else "its namespace"
    watched = (", ".join(job.notify.jobs) or scope) + label_words(job.notify)
    fields = [("events", events), ("watches", watched)]
    if job.notify.after_failures:
        fields.append(("after failures", f"{job.notify.after_failures} in a row, once per streak"))
    if job.notify.summary:
        fields.append(("summary", f"every {shown_duration(job.notify.summary)}"))
    if words := content_words(job.notify):
        fields.append(("options", ", ".join(words)))
    if job.dropped_event_count:
        last = shown_instant(job.last_dropped_event_time)
        fields.append(("dropped", f"{job.dropped_event_count} events, the last {last}"))
    return fields


def _exclusion_fields(job: Job) -> list[tuple[str, str]]:
    """The display fields for a job's exclusion calendars."""
    if not job.exclusions:
        return []
    fields = [("excluded by", f"{', '.join(job.exclusions)}: {job.on_excluded.lower()}")]
    if job.exclusion_note:
        fields.append(("note", job.exclusion_note))
    return fields


def _fan_out_fields(job: Job) -> list[tuple[str, str]]:
    parts = str(job.parts or "") if isinstance(job.parts, int) else ", ".join(job.parts)
    if job.is_listed:
        command = words_of(job).get("parts_command")
        parts = f"listed by: {command}" if command else "listed by each run"
    hosts = "all hosts of the queue" if job.each_host else ""
    if not isinstance(job.each_host, bool):
        hosts = ", ".join(map("=".join, sorted(job.each_host.items())))
    fields = {
        "parts": parts,
        "min parts": f"{job.min_parts or 0}{_origin(job, 'min_parts')}" if job.is_listed else "",
        "each host": hosts and f"{hosts}; waits {shown_duration(job.host_wait)} for an absent one",
        "max parallel": str(job.max_parallel or ""),
        "tolerate": str(job.tolerate or ""),
        "stop on failure": "yes" if job.stop_on_failure else "",
    }
    return [(name, value) for name, value in fields.items() if value]


def _limit_fields(job: Job) -> list[tuple[str, str]]:
    """The display fields for a job's start deadline and concurrency limits."""
    fields = []
    if job.start_deadline is not None:
        fields.append(("start deadline", f"{shown_duration(job.start_deadline)} after it is due"))
    if job.max_concurrent_runs:
        fields.append(("concurrent", f"at most {job.max_concurrent_runs}"))
    if job.concurrency_key:
        fields.append(
            ("concurrency key", f"{job.concurrency_key}, at most {job.max_concurrent_per_key}")
        )
    if job.rate:
        fields.append(("rate", job.rate + " for each key" * ("{{" in job.concurrency_key)))
    return fields


def _allowance_fields(job: Job) -> list[tuple[str, str]]:
    if job.due_allowance is None:
        return []
    due, run = shown_duration(job.due_allowance), shown_duration(job.run_allowance)
    text = f"{due} for due work, {run} for one run"
    if job.idle_allowance != job.due_allowance:
        text += f", {shown_duration(job.idle_allowance)} while no attempt runs (no success yet)"
    return [("allowance", text)]


def _watch_fields(job: Job) -> list[tuple[str, str]]:
    """The display fields for `must_succeed_within`."""
    if job.must_succeed_within is None:
        return []
    last = shown_instant(job.last_success_time) if job.last_success_time else "never"
    return [("must succeed", f"within {shown_duration(job.must_succeed_within)}, last {last}")]


def _retry_fields(job: Job) -> list[tuple[str, str]]:
    retry = job.retry_policy or RetryPolicy()
    fields = [("retry", _shown_retry(retry) + _origin(job, "max_attempts"))]
    if retry.non_retryable_errors:
        fields.append(("non-retryable", ", ".join(retry.non_retryable_errors)))
    return fields


def _shown_retry(retry: RetryPolicy) -> str:
    wait, longest = shown_duration(retry.initial_backoff), shown_duration(retry.max_backoff)
    return (
        f"{retry.max_attempts} attempts, wait {wait} x{retry.backoff_multiplier:g} up to {longest}"
    )


def _snooze_fields(job: Job) -> list[tuple[str, str]]:
    words = words_of(job)
    code = words.get("snooze_exit_code", SNOOZE_EXIT_CODE)
    return [("snooze", f"{words['snooze']} after exit code {code}")] if "snooze" in words else []


def _shown_payload(job: Job) -> str:
    if not job.payload:
        return "hidden from viewers" if job.payload_hidden else "-"
    if job.handler == SHELL_HANDLER:
        try:
            return f"command: {ShellPayload.from_json_bytes(job.payload).command}"
        except ShellPayloadError:
            pass  # not a valid shell payload, so show it unparsed
    try:
        return job.payload.decode()
    except UnicodeDecodeError:
        return f"{len(job.payload)} bytes of {job.content_type}"


@click.command()
@click.argument("name", shell_complete=_complete.jobs)
@range_options("Start of the range; a date means the job's day.  [default: the oldest record]")
@stale_option
@global_options
@pass_settings
def occurrences(
    settings: Settings,
    /,
    *,
    name: str,
    from_time: datetime | None,
    to_time: datetime | None,
    stale: bool,
) -> None:
    """Show a job's ledger: whether each occurrence ran or was covered, skipped or missed.

    Consecutive occurrences with the same outcome share a line. The ledger is kept longer than runs.

    \b
    Examples:
      tocsin job occurrences hello
      tocsin job occurrences billing/report --from 2026-11-01 -o json
    """
    with settings.client() as client:
        ranges = list(
            client.list_occurrences(
                name,
                from_time=from_time,
                to_time=to_time,
                stale_ok=stale,
            )
        )
    _output.show_list(
        settings,
        ranges,
        [
            Column("FROM", lambda item: shown_instant(item.from_time)),
            Column("TO", lambda item: shown_instant(item.to_time)),
            Column("COUNT", lambda item: _output.lower_bound(item.count), right=True),
            Column("OUTCOME", lambda item: item.outcome),
            Column("RUN OR REASON", lambda item: item.run or item.reason or "-"),
            Column("LOG INDEX", lambda item: str(item.log_index), right=True),
        ],
        to_json=as_json,
        name=lambda item: shown_instant(item.from_time),
        empty=f"no occurrences recorded yet for {name}",
        spare=("LOG INDEX", "TO"),
    )
