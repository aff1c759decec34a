"""Reads `--from`, `--to` and `--through`, in which a date without a zone is a job's own day.

A job that runs at 01:00 in Berlin bills 5 July on what is still 4 July in UTC. Whoever names
5 July means that run. A time of day is in UTC unless it names a zone, as commands print it.
"""

import functools
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, tzinfo
from typing import Any, NamedTuple

import click

from tocsin._specs.errors import SpecError
from tocsin._specs.times import is_bare_date, known_zone, parse_bound, parse_end_of_day
from tocsin.cli import _output
from tocsin.cli._options import Settings
from tocsin.cli._values import Parsed, usage_errors
from tocsin.errors import NotAllowed, NotFound
lazy from tocsin import _day_zones
lazy from tocsin.client import Client
lazy from tocsin.types import Job

type Period = tuple[datetime | None, datetime | None]
type Command = Callable[..., Any]

_BY_JOB = "tocsin.periods_by_job"  # keys of `Context.meta`
_WRITTEN = "tocsin.written_period"


class _Written(NamedTuple):
    """The options as the user wrote them."""

    start: str | None
    end: str | None
    through: str | None

    @property
    def has_bare_date(self) -> bool:
        return any(is_bare_date(text) for text in self if text)

    def in_zone(self, zone: tzinfo) -> Period:
        first = parse_bound(self.start, zone) if self.start else None
        if self.through:
            return first, parse_end_of_day(self.through, zone)
        return first, parse_bound(self.end, zone) if self.end else None


def range_options(from_help: str, *, has_plan: bool = False) -> Callable[[Command], Command]:
    """--from, and --to or --through. The command receives `from_time` and `to_time`.

    Its argument `name` must be a job or a namespace. If that has jobs in several zones, the two
    times span all their periods, and `by_job` has those.

    Args:
        has_plan: the command changes something, so it prints what a date has selected.
    """
    to_help = (
        "The last time to include; a date means the start of that day of the job.  "
        "[default: the last processed occurrence]"
    )
    through_help = "The last day to include, whole. It is the job's day, unless a zone follows it."
    bound, day = _checked("time", parse_bound), _checked("date", parse_end_of_day)
    start = click.option("--from", "from_time", type=bound, metavar="TIME", help=from_help)
    end = click.option("--to", "to_time", type=bound, metavar="TIME", help=to_help)
    last_day = click.option("--through", type=day, metavar="DATE", help=through_help)

    def decorate(function: Command) -> Command:
        @functools.wraps(function)
        def command(
            *, from_time: str | None, to_time: str | None, through: str | None, **options: Any
        ) -> Any:
            if to_time and through:
                raise click.UsageError("give either --to or --through")
            written = _Written(from_time, to_time, through)
            first, last = _resolved(written, options["name"], has_plan=has_plan)
            return function(from_time=first, to_time=last, **options)

        return start(end(last_day(command)))

    return decorate


def _checked(name: str, parse: Callable[[str], datetime]) -> Parsed:
    """A type that keeps the text, because its zone is not known yet."""

    def check(text: str) -> str:
        parse(text)
        return text

    return Parsed(name, check)


def by_job() -> Mapping[str, Period]:
    """The period of each job that the current command names, if they differ; otherwise nothing."""
    periods: Mapping[str, Period] = click.get_current_context().meta.get(_BY_JOB, {})
    return periods


def note_midnight(to_time: datetime | None, used: datetime | None) -> None:
    """Points to --through if a range ends at the start of the date that --to names."""
    written: _Written = click.get_current_context().meta[_WRITTEN]
    if written.end and ":" not in written.end and to_time == used:
        day = written.end.strip()
        quoted = f"'{day}'" if " " in day else day
        _output.note(f"--to ends at 00:00 on {day}; --through {quoted} includes that whole day")


@usage_errors()
def _resolved(written: _Written, name: str, *, has_plan: bool) -> Period:
    ctx = click.get_current_context()
    ctx.meta[_WRITTEN] = written
    if not written.has_bare_date:
        return written.in_zone(UTC)

    with ctx.ensure_object(Settings).client() as client:
        zones = zones_of(client, name)
    names = sorted(set(zones.values())) or ["UTC"]
    periods = {zone: written.in_zone(known_zone(zone)) for zone in names}
    if has_plan or names != ["UTC"]:
        for zone, period in periods.items():
            _output.note(f"period: {_shown(period, zone)}")
    if len(periods) > 1:
        ctx.meta[_BY_JOB] = {job: periods[zone] for job, zone in zones.items()}
    firsts = [first for first, _ in periods.values() if first]
    lasts = [last for _, last in periods.values() if last]
    return min(firsts, default=None), max(lasts, default=None)


def zones_of(client: Client, name: str) -> dict[str, str]:
    """The zone of a job, or of each job with times in a namespace, or with "" in the cluster.

    It is empty if there is no such job, which the command then reports in its own words.
    """
    jobs: dict[str, Job | None] = {}

    def find(each: str) -> Job | None:
        if each not in jobs:
            jobs[each] = None
            with suppress(NotFound, NotAllowed):
                jobs[each] = client.get_job(each)
        return jobs[each]

    if name and not name.endswith("/"):
        job = find(name)
        return {} if job is None else {job.name: _day_zones.zone_of(job, find)}
    listed = list(client.list_jobs(name.removesuffix("/")))
    jobs.update((job.name, job) for job in listed)
    timed = (job for job in listed if job.schedules or job.after)
    return {job.name: _day_zones.zone_of(job, find) for job in timed}


def _shown(period: Period, zone: str) -> str:
    ends = []
    for word, instant in zip(("from", "through"), period, strict=True):
        if instant is None:
            continue
        try:
            local = instant.astimezone(known_zone(zone)).replace(tzinfo=None)
        except OverflowError:
            raise SpecError(f"the period is out of range in {zone}") from None
        ends.append(f"{word} {local.isoformat(' ', 'seconds')}")
    return f"{' '.join(ends)} in {zone}"
