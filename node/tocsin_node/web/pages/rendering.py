"""The template environment. Every value is escaped, and control characters are made visible."""

import json
import math
import re
from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import islice
from typing import Any

import jinja2
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from jinja2.runtime import Context
from markupsafe import Markup

from tocsin._display import ORDINARY, escape, last_line, params_text, render, shorten
from tocsin._input.nesting import is_deeper_than
from tocsin._input.sizes import shown_size
from tocsin._specs.job_words import input_words
from tocsin_node.core.endings import CHILDREN_FAILED
from tocsin_node.web.pages import event_words, links, undone_buttons

_INDENTED_DEPTH_MAX = 32  # Indentation grows with the square of the depth.
_SEARCH_WORDS_MAX = 12
_UNITS_S = {"d": 86_400, "h": 3_600, "min": 60, "s": 1}
# A message may begin with the name of a job, node or host, so only these words are capitalised.
_OPENING = re.compile(
    r"(an?|all|at|attempt|cancelled|due|its?|job|namespace|no|node|queue|run|runs|shard|skipped"
    r"|snoozed|some|stranded|subscription|the|this|triggered|upstream|waits) "
)
_AWAITED = re.compile(r"(?<=[Ww]aits for run )(\w[\w.-]*/\w[\w.-]*/[\w.~@-]*[\w-])")
# A time in a sentence, but not in a command, a filter or a name.
_UTC_TIME = re.compile(r"(?<![\w=<>/@-])\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d{1,6})?Z")
_COMMAND = re.compile(r"\btocsin [a-z]")
_SCHEDULED_RUN = re.compile(r"([^/]+/[^/]+)/(\d{8}T\d{6}Z)(?:@(.+))?")
_WHY_FINAL = re.compile(r": (\d+ of \d+ attempts used|not retryable)")
# The calls whose names are not a team's words.
_ACTION_WORDS = {
    "ApplyAccess": "Change access",
    "CloseSession": "Log out",
    "DismissFailures": "Dismiss",
    "OpenSession": "Log in",
    "RepairUndone": "Repair",
    "TriggerJobLater": "Set timer",
}


def _visible(value: object) -> object:
    is_text = isinstance(value, str) and not isinstance(value, Markup)
    return escape(str(value), keep=ORDINARY + "\r") if is_text else value


def _datetime(value: Timestamp | datetime) -> datetime:
    return value if isinstance(value, datetime) else value.ToDatetime(UTC)


@jinja2.pass_context
def _local(context: Context, value: Timestamp | datetime, form: str = "") -> str:
    view = context["view"]
    local = _datetime(value)
    if 1 < local.year < 9999:  # the conversion could overflow
        local = local.astimezone(view.zone)
    year = "" if local.year == view.now.year else " %Y"
    return local.strftime(form or f"%b {local.day}{year}, %H:%M:%S")


@jinja2.pass_context
def _relative(context: Context, value: Timestamp) -> str:
    seconds = (_datetime(value) - context["view"].now).total_seconds()
    for unit, size in _UNITS_S.items():
        if abs(seconds) >= 2 * size:
            amount = f"{round(abs(seconds) / size)} {unit}"
            return f"in {amount}" if seconds > 0 else f"{amount} ago"
    return "now"


def _excluded_period(period: Any) -> str:
    """A calendar's period, in the calendar's zone. One of whole days ends with its last day."""
    first, _, start = period.local_from.partition(" ")
    first_day = date.fromisoformat(first)
    if not period.local_to:
        return f"From {first_day:%a} {period.local_from}, without end"
    following, _, end = period.local_to.partition(" ")
    end_day = date.fromisoformat(following)
    if not (start.startswith("00:00 ") and end.startswith("00:00 ")):
        until = end if end_day == first_day else f"{end_day:%a} {period.local_to}"
        return f"{first_day:%a} {period.local_from} until {until}"
    last_day = end_day - timedelta(days=1)
    days = dict.fromkeys(f"{day:%a} {day}" for day in (first_day, last_day))
    return " through ".join(days)


def _elapsed(value: Duration | float) -> str:
    seconds = value.ToMilliseconds() / 1000 if isinstance(value, Duration) else value
    # The unit depends on the rounded value, so that 0.9996 is not shown as 1000ms.
    if (milliseconds := max(0, round(seconds * 1000))) < 1000:
        return f"{milliseconds}ms"
    if round(seconds, 1) < 60:
        return f"{seconds:.3g}s"
    minutes, seconds = divmod(round(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    if hours >= 24:
        return f"{hours // 24}d {hours % 24}h"
    return f"{hours}h {minutes}m" if hours else f"{minutes}m {seconds}s"


@jinja2.pass_context
def _attempt_seconds(context: Context, attempt: Any) -> float:
    end = _datetime(attempt.end_time if attempt.HasField("end_time") else context["view"].now)
    return max(0.0, (end - _datetime(attempt.start_time)).total_seconds())


@jinja2.pass_context
def _run_seconds(context: Context, run: Any) -> float | None:
    """How long a run's last attempt, or a parent, has taken; None if that is not known."""
    if run.children.HasField("start_time"):
        end = run.end_time if run.HasField("end_time") else context["view"].now
        return max(0.0, (_datetime(end) - _datetime(run.children.start_time)).total_seconds())
    return _attempt_seconds(context, run.attempts[-1]) if run.attempts else None


def _word(message: Any, field: str) -> str:
    """An enum field as a lower-case word without its prefix."""
    values = message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number
    name: str = values.get(getattr(message, field), values[0]).name
    return name.removeprefix(values[0].name.removesuffix("UNSPECIFIED")).lower()


@jinja2.pass_context
def _local_times(context: Context, message: str) -> str:
    """A message of the cluster with its times in the user's zone. A command keeps its own."""

    def local(found: re.Match[str]) -> str:
        try:
            return _local(context, datetime.fromisoformat(found[0]))
        except ValueError:
            return found[0]

    command = _COMMAND.search(message)
    end = command.start() if command else len(message)
    return _UTC_TIME.sub(local, message[:end]) + message[end:]


@jinja2.pass_context
def _run_label(context: Context, name: str) -> str:
    """A scheduled run by its job and local time. Any other run keeps its name."""
    if (found := _SCHEDULED_RUN.fullmatch(name)) is None:
        return name
    job, scheduled, part = found.groups()
    try:
        label = f"{job} of {_local(context, datetime.fromisoformat(scheduled))}"
    except ValueError:
        return name
    return f"{label}, part {part}" if part else label


@jinja2.pass_context
def _sentence(context: Context, message: str) -> str:
    message = _local_times(context, message)
    return message[0].upper() + message[1:] if _OPENING.match(message) else message


def _action_words(name: str) -> str:
    """The name of a call, such as `PauseJob`, in words."""
    return _ACTION_WORDS.get(name) or re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).capitalize()


def _reason(reason: str) -> str:
    """A run's reason, in a form that cannot be taken for an error's message."""
    reason = _WHY_FINAL.sub(r" (\1)", reason).replace(f"{CHILDREN_FAILED}: ", "", 1)
    return reason.replace("not retryable", "no automatic retry")


def _counted(count: float, noun: str = "") -> str:
    return f"{count:,.0f} {noun}{'' if count == 1 else 's'}" if noun else f"{count:,.0f}"


def _bound(value: float) -> str:
    """A parameter's limit, which the API holds as a float. A browser quotes it in its messages."""
    return format(Decimal(repr(value)).normalize(), "f")


def _pretty(content: bytes) -> str:
    try:
        value = json.loads(content)
        indent = None if is_deeper_than(value, _INDENTED_DEPTH_MAX) else 2
        return json.dumps(value, indent=indent, ensure_ascii=False)
    except ValueError, RecursionError:
        return content.decode(errors="replace")


def _arguments(run: Any) -> str:
    """A handler's arguments. A delivery's payload is its destination, which may hold a secret."""
    return "" if run.HasField("event") else input_words(run.handler, run.payload).get("args", "")


def _search_words(cause: Any) -> str:
    """Words with which a search of runs finds those of a `FailureCause`."""
    words = dict.fromkeys(re.findall(r"\w{2,40}", f"{cause.error_kind} {cause.error}"))
    return " ".join(islice(words, _SEARCH_WORDS_MAX))


def _axis_top(values: Iterable[float], least: float) -> float:
    """A round number for the top of a chart, whose half is round too."""
    highest = max([least, *values])
    unit: float = 10 ** math.floor(math.log10(highest))
    return next(step * unit for step in (1, 2, 4, 6, 8, 10) if step * unit >= highest)


TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader(__package__),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    finalize=_visible,
    extensions=["jinja2.ext.do"],
    trim_blocks=True,
    lstrip_blocks=True,
)
TEMPLATES.filters.update(
    local=_local,
    relative=_relative,
    elapsed=_elapsed,
    excluded_period=_excluded_period,
    attempt_seconds=_attempt_seconds,
    run_seconds=_run_seconds,
    word=_word,
    sentence=_sentence,
    local_times=_local_times,
    run_label=_run_label,
    action_words=_action_words,
    reason=_reason,
    split_at_awaited=_AWAITED.split,
    split_at_urls=links.pieces,
    counted=_counted,
    size=shown_size,
    pretty=_pretty,
    output=render,
    last_line=last_line,
    shorten=shorten,
    arguments=_arguments,
    search_words=_search_words,
    bound=_bound,
    params_text=params_text,
    event_label=event_words.label_of,
    scheduled=lambda run: run.nominal_time if run.HasField("nominal_time") else run.due_time,
    axis_top=_axis_top,
    job_of=lambda run: run.rpartition("/")[0],
    run_id=lambda run: run.rpartition("/")[2],
)
TEMPLATES.tests["repair_of"] = undone_buttons.is_repair
TEMPLATES.tests["only_waiting"] = undone_buttons.only_waits
