"""Shows the list of undone work, for `tocsin job list` and `tocsin job get`."""

from collections.abc import Iterator, Sequence

import click

from tocsin import _advice
from tocsin._display import shorten
from tocsin._specs.times import shown_elapsed, shown_instant
from tocsin.cli import _output
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings
from tocsin.cli._output import Column
from tocsin.cli.job.dismiss import shown_parts, shown_work
from tocsin.diagnostics import Advice
from tocsin.types import FailureCause, FailureCauses, FailureExample, Job, UndoneWork
lazy from tocsin.client import Client

ROWS_SHOWN = 5  # by `job get`
NOTES_SHOWN = 5
GROUP_ABOVE = 20  # failures of a job, in the table of `job list`
ARGUMENTS_CHARS = 60  # in that table


def show(settings: Settings, rows: Sequence[UndoneWork]) -> None:
    def shown_arguments(row: UndoneWork) -> str:
        is_wide = settings.output == "wide"
        return (row.arguments if is_wide else shorten(row.arguments, ARGUMENTS_CHARS)) or "-"

    arguments = Column("ARGUMENTS", shown_arguments)
    _output.show_list(
        settings,
        rows,
        [
            Column("JOB", lambda row: row.job),
            Column("WORK", _work),
            Column("PARTS", lambda row: shown_parts(row) or "-"),
            *([arguments] if any(row.arguments for row in rows) else []),
            Column("WHY", _why),
            Column("RUN", lambda row: row.run or "-", wide=True),
            Column("SINCE", lambda row: shown_instant(row.since_time), wide=True),
            Column("FIX", lambda row: row.fix or "-", wide=True),
        ],
        to_json=as_json,
        name=lambda row: row.run or row.job,
        empty="no undone work",
    )
    if settings.output == "table":
        for row in rows:
            if row.by_cause is not None:
                _show_causes(row, row.by_cause)
        notes = list(_notes([row for row in rows if not row.quiet] or rows))
        for text in notes[:NOTES_SHOWN]:
            _output.note(text)
        if len(notes) > NOTES_SHOWN:
            _output.note("-o wide shows what to do about each row")


def _is_summary(row: UndoneWork) -> bool:
    return row.by_cause is not None and not row.run


def _work(row: UndoneWork) -> str:
    return _advice.counted(row.count, "run") if _is_summary(row) else shown_work(row)


def _show_causes(row: UndoneWork, found: FailureCauses) -> None:
    lines = ["", f"{row.job}, {_work(row)}, by cause:"]
    for cause in found.causes:
        error = f"{cause.error_kind}: {cause.error}" if cause.error else cause.error_kind
        lines.append(f"  {_counts(cause)}: {error}")
        lines += (f"    {_example(each)}" for each in cause.examples)
    if found.other_count:
        others = _advice.counted(found.other_cause_count, "other cause")
        lines.append(f"  {found.other_count:,} more, with {others}")
    for line in lines:
        click.echo(_output.safe(line))
    if _is_summary(row):
        _output.note(f"to list each run: {_advice.listing(row.job)} -o wide")


def _counts(cause: FailureCause) -> str:
    counts = (cause.run_count, "run"), (cause.part_count, "part")
    return " and ".join(_advice.counted(count, noun) for count, noun in counts if count)


def _example(example: FailureExample) -> str:
    words = example.run.rpartition("/")[2], example.key, example.arguments
    return "  ".join(filter(None, words))


def _notes(rows: Sequence[UndoneWork]) -> Iterator[str]:
    """One command for each job that a repair finishes, and each other advice once."""
    fixes: dict[str, dict[Advice, None]] = {}
    for row in rows:
        if row.fix and not row.running:
            fixes.setdefault(row.job, {})[row.advice] = None
    for job, own in fixes.items():
        commands = [fix.command for fix in own if fix.is_command]
        repairs = [command for command in commands if _advice.is_repair(job, command)]
        if repairs:
            command = repairs[0] if len(repairs) == 1 else _advice.repair_of_all(job, repairs)
            yield f"to finish it: {command}"
        shown = set(repairs)
        for fix in (fix for fix in own if str(fix) not in shown):
            yield f"to finish it: {fix}" if fix.is_command else f"{job}: {fix}"


def fields(client: Client, job: Job, *, stale: bool) -> Iterator[tuple[str, str]]:
    """The lines of `job get`. A stuck run that blocks the job is shown as that problem instead."""
    if not (job.undone_count or job.quiet_undone_count):
        return
    rows = client.list_undone(
        job.name, skip_quiet=job.undone_count > 0, rows_per_job=ROWS_SHOWN, stale_ok=stale
    )
    blamed = {problem.blocked_by.partition("@")[0] for problem in job.problems}
    rows = [row for row in rows if row.kind != "stuck" or row.run not in blamed]
    for row in rows:
        yield (
            "undone",
            f"{' '.join(filter(None, (shown_work(row), shown_parts(row))))}: {_why(row)}",
        )
    if any(row.has_more for row in rows) or (job.undone_count and job.quiet_undone_count):
        yield "undone", f"there is more: {_advice.listing(job.name)}"
    for text in _notes(rows):
        yield "undone", text.removeprefix(f"{job.name}: ")


def _why(row: UndoneWork) -> str:
    text = f"{row.kind}: {detail}" if (detail := row.error or row.reason) else row.kind
    if row.kind == "stuck" and row.stuck_for is not None:
        text = f"stuck for {shown_elapsed(row.stuck_for)}"
    elif _is_summary(row):
        text = "failed; the causes follow"
    elif row.kind == "removed":
        text = row.reason
    quiet = "before the upgrade" if row.before_upgrade else "quiet"
    marks = [quiet] * (row.quiet or row.before_upgrade) + ["being repaired"] * row.running
    if row.holds_key:
        marks.append("holds its key")
    if count := row.waiting_count:
        marks.append("1 run waits behind it" if count == 1 else f"{count:,} runs wait behind it")
    return f"{text} ({', '.join(marks)})" if marks else text
