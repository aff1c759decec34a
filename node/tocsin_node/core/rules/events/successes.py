"""Raises `succeeded`, with the end of the run's output for subscriptions that ask for it.

Only a command has output here: its worker masks it and puts it in the result. Other results are
not masked, and logs are not replicated.
"""

import re

import msgspec
from msgspec.structs import replace

from tocsin_node.core import schemas
from tocsin_node.core.model import EventKind, Run, RunState
from tocsin_node.core.rules.events import notifications, selection
from tocsin_node.core.store.state import State

OUTPUT_CHARS_MAX = 4_096
# The start of a command's result. A JSON parser's limit on nesting could differ between replicas.
_OUTPUT = re.compile(rb'\{"exit_code": ?0, ?"output": ?("(?:[^"\\]++|\\.)++")')


def run_ended(state: State, run: Run) -> None:
    """A success is no problem, so a silent pause does not apply, and no pause keeps it."""
    if run.state is not RunState.SUCCEEDED or state.schema < schemas.SUCCESS_EVENTS:
        return
    names = state.successes.subscriptions.intersection(selection.watchers(state, run.job))
    if not names or notifications.watched_job(state, run.job) is None:
        return
    event, output = notifications.run_event(state, EventKind.SUCCEEDED, run), None
    for job in map(state.subscription, sorted(names)):
        notify = job.template.notify
        if notify is None or job.paused or not notifications.is_here(state, job.name):
            continue
        is_shown = notify.include_output and run.job in notify.jobs
        if output is None and (is_shown or notify.only_with_output):
            output = _output(state, run)
        if output or not notify.only_with_output:
            shown = output if output and is_shown else ""
            notifications.send(state, job, replace(event, output=shown))


def _output(state: State, run: Run) -> str:
    """The end of a run's output. A parent has that of its first stored child with any."""
    if run.stage.family is None:
        return _tail(run.result)
    for child in map(state.runs.__getitem__, sorted(state.families.children.get(run.name, ()))):
        if text := _tail(child.result):
            return f"{child.part_name}: {text}"
    return ""


def _tail(result: bytes) -> str:
    found = _OUTPUT.match(result)
    try:
        text = msgspec.json.decode(found[1], type=str) if found else ""
    except msgspec.DecodeError, UnicodeError:
        return ""
    if len(text) <= OUTPUT_CHARS_MAX:
        return text
    # Drop the word that was cut, because the rest of a URL would not be recognized and masked.
    return "[...]\n" + re.sub(r"^[!-~]*[ \n]?", "", text[-OUTPUT_CHARS_MAX:])
