"""`--skip-until` of `tocsin cluster resume`: the work that was handled before a restore."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import datetime

import click

from tocsin._specs.relative_times import parse_past_time
from tocsin._specs.times import shown_instant
from tocsin._transport import partial
from tocsin.cli._values import Parsed
from tocsin.errors import ApiError
from tocsin.types import HandledJob, QueueKind, Run
lazy from tocsin.client import Client

JOBS_SHOWN = 50
MISSED_SHOWN = 5


option = click.option(
    "--skip-until",
    type=Parsed("TIME", lambda text: parse_past_time(text, "--skip-until")),
    metavar="TIME",
    help="Skip the work that was due until then, because the lost cluster handled it: 14:05 in "
    "this machine's zone, or 2026-11-30T14:05Z. It must be before the restore.",
)


def skip(client: Client, until: datetime | None, *, dry_run: bool) -> list[HandledJob]:
    with partial.collecting(None):
        namespaces = [each.name for each in client.list_queues(QueueKind.NAMESPACE)]
    return [
        job
        for name in namespaces
        for job in client.skip_handled(name, until, validate_only=dry_run, with_left=dry_run)
    ]


def remaining(runs: Iterator[Run], skipped: Sequence[HandledJob]) -> Iterator[Run]:
    """The waiting runs as they will be after the skip."""
    gone = {name for each in skipped for name in each.runs}
    shortened = {each.shortened_run: each for each in skipped}
    for run in runs:
        name = run.parent or run.name
        if cut := shortened.get(name):
            yield replace(
                run, covers_from_time=cut.remaining_from_time, covers_count=cut.remaining_count
            )
        elif name not in gone:
            yield run


def steps(
    skipped: Sequence[HandledJob], left: Sequence[HandledJob], until: datetime
) -> Iterator[str]:
    yield f"skip what was due until {shown_instant(until)}, without dependants: {total(skipped)}"
    for each in skipped[:JOBS_SHOWN]:
        ends = sorted(filter(None, {each.from_time, each.to_time}))
        span = f" ({' to '.join(map(shown_instant, ends))})" if ends else ""
        yield f"skip {each.job}: {total([each])}{span}"
        if count := each.after_run_count:
            yield f"  queue {counted(count, 'run')} of stopped jobs that run after it"
    if len(skipped) > JOBS_SHOWN:
        yield f"skip work of {len(skipped) - JOBS_SHOWN:,} more jobs; -o json lists them"
    names = {each.job for each in skipped}
    for each in left[:JOBS_SHOWN]:
        yield f"do not skip {'the rest of ' * (each.job in names)}{each.job}: {each.left_reason}"
    if len(left) > JOBS_SHOWN:
        yield f"do not skip work of {len(left) - JOBS_SHOWN:,} more jobs; -o json lists them"


def total(skipped: Sequence[HandledJob]) -> str:
    runs, timers = sum(one.run_count for one in skipped), sum(one.timer_count for one in skipped)
    times = sum(one.time_count for one in skipped)
    cancelled = counted(runs, "run") + f" ({counted(timers, 'timer')})" * bool(timers)
    parts = [cancelled] * bool(runs) + [counted(times, "scheduled time")] * bool(times)
    return ", ".join(parts) or "nothing"


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'s' * (count != 1)}"


def missed_warnings(client: Client) -> Iterator[str]:
    """Names the jobs whose policies have dropped times that the lost cluster may have run."""
    try:
        jobs = skip(client, None, dry_run=True)
    except ApiError:  # Only an admin may ask.
        return
    if names := [each.job for each in jobs if each.missed_count]:
        more = f" and {len(names) - MISSED_SHOWN:,} more" * (len(names) > MISSED_SHOWN)
        yield (
            f"times of {', '.join(names[:MISSED_SHOWN])}{more} show as missed or skipped, but may "
            "have run; unless you use --skip-until, a repair or backfill runs them again"
        )
