"""The text of a chat or e-mail message about an event."""

import re
from collections import Counter
from dataclasses import dataclass
from datetime import UTC, datetime

from tocsin import _advice, _display
from tocsin._owner_labels import OWNER_LABEL
from tocsin.types import Event, EventKind

OUTPUT_CHARS_MIN = 100  # even where the service's limit leaves less
SUMMARY_LINES_MAX = 30
SUMMARY_ERROR_CHARS = 120

# The end of the title, and Apprise's notification type.
_TITLES = {
    EventKind.ATTEMPT_FAILED: ("failed and will be retried", "warning"),
    EventKind.DEAD_LETTER: ("failed", "failure"),
    EventKind.SUCCEEDED: ("succeeded", "success"),
    EventKind.RECOVERED: ("recovered", "success"),
    EventKind.ALERT_RAISED: ("has not succeeded in time", "failure"),
    EventKind.ALERT_CLEARED: ("succeeded, and its alert is cleared", "success"),
    EventKind.OVERDUE: ("is overdue", "failure"),
    EventKind.AUTO_PAUSED: ("was paused after repeated failures", "failure"),
    EventKind.BLOCKED: ("blocked", "failure"),
    EventKind.UNBLOCKED: ("no longer blocked", "success"),
    EventKind.REMINDER: ("still has problems", "failure"),
    EventKind.ALARM_RAISED: ("raised", "failure"),
    EventKind.ALARM_CLEARED: ("cleared", "success"),
}
_OTHER = ("reported an event", "info")
_SEVERITIES = ("failure", "warning", "info", "success")
# The starts of mentions, links, images and code blocks, in the dialects of common services.
_MARKUP = re.compile(
    r"(?<![a-z0-9])@(?=\S)|@(?=everyone|here|channel)|<(?=[@!#]|users/|at\b|a\s|img\s|\w+:)"
    r"|\](?=[(:\[])|`(?=`)",
    re.IGNORECASE,
)
# Output also loses its bare URLs. A description keeps them, because it may link to a runbook.
_ACTIVE = re.compile(rf"{_MARKUP.pattern}|:(?=//)|\bwww(?=\.)", re.IGNORECASE)


@dataclass(frozen=True)
class Style:
    """What a service can show.

    Attributes:
        chars_max: of the title and body together.
        fenced: it reads plain text as Markdown, so output needs a code block.
    """

    chars_max: int
    fenced: bool = False


def link_of(event: Event, dashboard_url: str = "") -> str:
    """The dashboard's page for an event, or "" if there is no dashboard."""
    base = (dashboard_url or event.dashboard_url).rstrip("/")
    if not base:
        return ""
    if event.kind in (EventKind.SUMMARY, EventKind.REMINDER):
        return f"{base}/"
    if run := _run_of(event):
        return f"{base}/runs/{run}"
    return f"{base}/jobs/{event.job}" if event.job else f"{base}/cluster"


def message_of(event: Event, link: str, style: Style) -> tuple[str, str, str]:
    """The title, plain text and severity of a message."""
    events = event.events or [event]
    severity = min((_wording(each)[1] for each in events), key=_SEVERITIES.index)
    title = _summary_title(event) if event.events else _title(event) + _cause(event)
    lines = [f"Time: {_time(events[0].time)}"]
    if event.events:
        lines[0] += f" to {_time(events[-1].time)}"
    if event.incident:
        lines.append(f"Blocked since: {_time(event.incident.since_time)}")
    if event.nominal_time:
        lines.append(f"Scheduled for: {_time(event.nominal_time)}")
    if event.attempt:
        lines.append(f"Attempt: {event.attempt} of {event.max_attempts}")
    if event.worker_id:
        lines.append(f"Worker: {_inert(_display.escape(event.worker_id))}")
    if times := event.failed_time:
        more = event.failed_time_count - len(times[-3:])
        listed = ", ".join(map(_time, times[-3:])) + (f" and {more} earlier" if more else "")
        lines.append(f"Still failed: {listed}")
    if event.failed_run_count:
        lines.append(f"Still failed: {_advice.counted(event.failed_run_count, 'triggered run')}")
    if event.undone_count:
        listing = _advice.listing(f"{event.job.partition('/')[0]}/")
        lines.append(f"Undone work: {event.undone_count:,} ({listing})")
    if event.needed_by:
        lines.append(f"Blocks: {', '.join(event.needed_by)}")
    if event.job_change_time:
        changed = _time(event.job_change_time)
        lines.append(f"Changed since its last success: {changed} (tocsin job history {event.job})")
    if link:
        lines.append(f"Dashboard: {link}")
    lines.append(f"Details: {_details_command(event)}")
    if about := _about_job(event, style.chars_max // 5):
        lines.append(_quoted(about, style))
    if event.error_kind and event.job and not (event.incident or event.problem_jobs):
        lines.append(f"Error: {_inert(_display.escape(event.error_kind))}")
    used = len(title) + sum(len(line) + 1 for line in lines) + 20  # for fences and separators
    room = max(style.chars_max - used, OUTPUT_CHARS_MIN)
    if event.events:
        text = _summary(event, room)
    else:
        text = _display.render(event.error_message or event.output).rstrip()
        text = _display.shorten(_inert(text), room)
    if text:
        lines.append(_quoted(text, style))
    return title, "\n".join(lines), severity


def _details_command(event: Event) -> str:
    if event.kind is EventKind.REMINDER:
        first, *others = event.problem_jobs
        return "tocsin doctor" if others else f"tocsin job get {first}"
    if run := _run_of(event):
        return f"tocsin run get {run}"
    return f"tocsin job get {event.job}" if event.job else "tocsin cluster status"


def _about_job(event: Event, line_chars: int) -> str:
    """The job's labels and description, each on one line."""
    texts = {"Labels": _labels(event), "Description": " ".join(event.description.split())}
    lines = (f"{name}: {_display.escape(text)}" for name, text in texts.items() if text)
    return "\n".join(_display.shorten(_inert(line, _MARKUP), line_chars) for line in lines)


def _labels(event: Event) -> str:
    return _display.params_text({k: v for k, v in event.labels.items() if k != OWNER_LABEL})


def _quoted(text: str, style: Style) -> str:
    return f"```\n{text}\n```" if style.fenced else text


def _run_of(event: Event) -> str:
    return event.run or (event.incident.blocked_by if event.incident else "")


def _wording(event: Event) -> tuple[str, str]:
    if event.kind is EventKind.RECOVERED and event.needed_by:
        return "recovered, but still blocks other jobs", "warning"
    return _TITLES.get(event.kind, _OTHER)


def _cause(event: Event) -> str:
    """What follows the title of an incident's event, or "" for other events."""
    if event.incident is None:
        return ""
    text = _inert(_display.last_line(event.incident.message, SUMMARY_ERROR_CHARS))
    return f" (was: {text})" if event.kind is EventKind.UNBLOCKED else f": {text}"


def _title(event: Event) -> str:
    if event.kind is EventKind.REMINDER:
        if event.problem_job_count == 1:
            return f"Reminder: job {event.problem_jobs[0]} still has a problem"
        return f"Reminder: {event.problem_job_count:,} jobs still have problems"
    subject = f"Job {event.job}" if event.job else f"Cluster alarm ({event.error_kind})"
    if event.incident:
        count = event.incident.job_count
        subject = f"{subject} is" if count == 1 else f"{count:,} jobs are"
    title = f"{subject} {_wording(event)[0]}"
    if event.failure_streak > 1 and event.kind is EventKind.DEAD_LETTER:
        return f"{title} ({event.failure_streak} runs in a row)"
    if event.failure_streak > 1 and event.kind is EventKind.RECOVERED and not event.needed_by:
        return f"{title} after {event.failure_streak} failed runs"
    return title


def _summary_title(summary: Event) -> str:
    counts = Counter(each.kind.lower().replace("_", " ") for each in summary.events)
    parts = ", ".join(f"{kind}: {count}" for kind, count in counts.most_common())
    return f"{len(summary.events)} events ({parts})"


def _summary(summary: Event, room: int) -> str:
    """One line for each job, incident or alarm, with its newest event. Problems come first."""
    groups: dict[str, list[Event]] = {}
    for event in summary.events:
        key = event.incident.id if event.incident else event.job or event.error_kind
        groups.setdefault(key, []).append(event)

    def rank(group: list[Event]) -> tuple[int, bool]:
        return _SEVERITIES.index(_wording(group[-1])[1]), bool(group[-1].job)

    lines: list[str] = []
    room -= len(f"and {len(groups)} more")
    for group in sorted(groups.values(), key=rank)[:SUMMARY_LINES_MAX]:
        newest = group[-1]
        line = _title(newest) + (f" [{len(group)} events]" if len(group) > 1 else "")
        if labels := _labels(newest):
            line += f" [{_display.shorten(_inert(labels), SUMMARY_ERROR_CHARS)}]"
        if newest.job_change_time:
            line += " [changed since its last success]"
        cause = newest
        if newest.kind is EventKind.AUTO_PAUSED:  # its own message only repeats the title
            failures = (each for each in reversed(group) if each.kind is EventKind.DEAD_LETTER)
            cause = next(failures, newest)
        text = cause.error_message or cause.error_kind or cause.output
        if newest.incident:
            line += _cause(newest)
        elif newest.kind is EventKind.REMINDER:
            if newest.problem_job_count > 1:
                line += f": {_display.shorten(', '.join(newest.problem_jobs), SUMMARY_ERROR_CHARS)}"
        elif error := _display.last_line(text, SUMMARY_ERROR_CHARS):
            line += f": {_inert(error)}"
        room -= len(line) + 1
        if room < 0:
            break
        lines.append(line)
    if len(lines) < len(groups):
        lines.append(f"and {len(groups) - len(lines)} more")
    return "\n".join(lines)


def _inert(text: str, active: re.Pattern[str] = _ACTIVE) -> str:
    """Breaks up markup with a zero-width space, so that output cannot mention people or link."""
    return active.sub("\\g<0>\u200b", text)


def _time(time: datetime) -> str:
    return f"{time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"
