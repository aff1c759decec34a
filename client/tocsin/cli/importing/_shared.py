"""What all imports have in common: the options, the job files, the report and the handover."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, TypeVar

import click

from tocsin._imports.job_files import job_file, job_names
from tocsin._imports.report import DEFINITIONS_MAX, Finding, Imported
from tocsin._specs.errors import SpecError
from tocsin._specs.job_documents import read_what_is_good
from tocsin._specs.relative_times import parse_time, resolve_time
from tocsin._specs.times import known_zone, shown_instant, zone_name
from tocsin.cli import _bridge, _output
from tocsin.cli._files import BadInput
from tocsin.cli._json import instant_json
from tocsin.cli._needs_node import INSTALL, has_node
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._values import Parsed, usage_errors
from tocsin.types import Fire

Function = TypeVar("Function", bound=Callable[..., Any])

EXIT_REFUSED = 4  # as for `tocsin crontab import`
TIMES_SHOWN = 3
NAMES_SHOWN = 3


def _zone(text: str) -> str:
    known_zone(text)
    return zone_name(text)


def _name(text: str) -> str:
    if not re.fullmatch(r"[a-z0-9][a-z0-9._-]{0,62}", text):
        raise SpecError("use up to 63 lower-case letters, digits, dots, hyphens and underscores")
    return text


ZONE = Parsed("zone", _zone)
_NAME = Parsed("name", _name)

_OPTIONS = (
    click.option(
        "--out",
        type=click.Path(file_okay=False, path_type=Path),
        default="imported",
        show_default=True,
        metavar="DIR",
        help="Directory for the job files.",
    ),
    click.option(
        "--start",
        type=Parsed("time", parse_time),
        metavar="TIME",
        help="Handover time: the jobs schedule nothing before it.  [default: when applied]",
    ),
    click.option(
        "--namespace",
        type=_NAME,
        default="default",
        show_default=True,
        help="Namespace for the jobs.",
    ),
    click.option("--queue", type=_NAME, help="Queue for the jobs."),
    click.option("--prefix", type=_NAME, metavar="TEXT", help="Prefix for job names."),
    click.option("--dry-run", is_flag=True, help="Print the report without writing files."),
    click.option("--force", is_flag=True, help="Replace job files that have other content."),
    click.option(
        "--strict", is_flag=True, help="If anything is refused, write no files and exit with 4."
    ),
    global_options,
    pass_settings,
)


def import_options(function: Function) -> Function:
    """Adds the options that `finish` takes, and passes the settings as the first argument."""
    for option in reversed(_OPTIONS):
        function = option(function)
    return function


@dataclass
class _Result:
    imported: Imported
    name: str
    path: Path
    text: str = ""  # empty if refused
    scheduled: bool = False
    paused: bool = False
    queue: str = ""
    fires: Sequence[Fire] = ()


def finish(
    settings: Settings,
    source: str,
    found: Sequence[Imported],
    options: dict[str, Any],
    *,
    notes: Sequence[str] = (),
) -> None:
    """Validates the jobs, writes their files, and prints the report and the handover steps.

    Args:
        source: The old scheduler, such as `systemd`.
        options: The values of `import_options`. A `tz` among them applies to `--start`.
        notes: What applies to all jobs, such as which worker to start.
    """
    if not found:
        raise BadInput("found nothing to import")
    if len(found) > DEFINITIONS_MAX:
        raise BadInput(f"found {len(found)} definitions; the limit is {DEFINITIONS_MAX}")
    start = _handover_time(options)
    results: list[_Result] = []
    seen: dict[str, Imported] = {}
    names = job_names([each.name for each in found], options["prefix"] or "")
    for each, name in zip(found, names, strict=True):
        if (first := seen.setdefault(name, each)) is not each:
            each.refuse("name", f"also defined in {first.where}; import it with another --prefix")
        result = _Result(each, f"{options['namespace']}/{name}", options["out"] / f"{name}.yaml")
        if each.verdict != "refused":
            _render(result, source, options["queue"] or "", start)
        results.append(result)
    accepted = [result for result in results if result.text]
    rejected = options["strict"] and len(accepted) < len(results)
    written = bool(accepted) and not options["dry_run"] and not rejected
    if written:
        _write(accepted, options["out"], force=options["force"])
    if settings.output == "name":
        click.echo("".join(f"{result.name}\n" for result in accepted), nl=False)
        _note_refusals(found)
    else:
        _output.show_object(
            settings,
            lambda: _report_json(results, start, written=written),
            name="",
            text=lambda: _print_report(settings, results, options["out"] if written else None),
        )
    for result in results:
        if not result.text and seen[result.path.stem] is result.imported and result.path.exists():
            _output.note(f"warning: {result.path} exists, but {result.name} is now refused")
    if rejected:
        _output.note("error: settings were refused, so no files were written (--strict)")
        click.get_current_context().exit(EXIT_REFUSED)
    if accepted:
        if not has_node():
            _output.note(f"note: to check the schedules and see their next times: {INSTALL}")
        for note in notes:
            _output.note(f"note: {note}")
        _note_grants(options["namespace"], accepted)
        if written:
            _print_handover(source, accepted, options["out"], start)


def _note_refusals(found: Sequence[Imported]) -> None:
    for each in found:
        for finding in each.findings:
            if finding.verdict == "refused":
                _output.note(
                    f"refused: {each.name} ({each.where}): {finding.setting}: {finding.detail}"
                )


def _note_grants(namespace: str, results: Sequence[_Result]) -> None:
    queues = {result.queue for result in results}
    if namespace == "default":
        queues.discard("default")  # A new cluster has this grant.
    if queues:
        flags = "".join(f" --queue {queue}" for queue in sorted(queues))
        _output.note(f"note: on a secured cluster, run: tocsin access grant {namespace}{flags}")


@usage_errors()
def _handover_time(options: dict[str, Any]) -> datetime | None:
    if options["start"] is None:
        return None
    start = resolve_time(options["start"], options.get("tz"), option="--start")
    if start <= datetime.now(UTC):
        raise click.UsageError(f"--start {shown_instant(start)} is not in the future")
    return start.replace(microsecond=0)


def _render(result: _Result, source: str, queue: str, start: datetime | None) -> None:
    """Sets the file's text and the next times, or refuses a job that `apply` would reject."""
    text = job_file(result.imported, result.name, source=source, queue=queue, start=start)
    read = read_what_is_good({result.path.name: text})
    if read.faults:
        fault = read.faults[0]
        key = fault.path.rpartition(", ")[2] if fault.path.count(", ") > 1 else "job"
        result.imported.refuse(key, f"{fault.message}; correct it in the source")
        return
    job = read.good[0].job
    if has_node():
        try:
            _bridge.validate_job(job, None)
        except ValueError as error:
            result.imported.refuse("job", f"a cluster would reject it: {error}")
            return
        if job.schedules:
            after = start and start - timedelta(seconds=1)
            result.fires = _bridge.preview_offline(job.schedules, after, TIMES_SHOWN).fires
    result.text, result.scheduled = text, bool(job.schedules)
    result.paused = job.start_paused
    result.queue = job.queue or "default"


def _write(results: Sequence[_Result], folder: Path, *, force: bool) -> None:
    try:
        edited = [
            str(result.path)
            for result in results
            if result.path.exists() and result.path.read_bytes() != result.text.encode()
        ]
        if edited and not force:
            raise click.UsageError(
                f"no files were written, because these have other content: {_some(edited)}; "
                "pass --force to replace them, or --prefix if they are other jobs"
            )
        folder.mkdir(parents=True, exist_ok=True)
        for result in results:
            result.path.write_bytes(result.text.encode())
    except OSError as error:
        raise click.ClickException(f"cannot write to {folder}: {error.strerror}") from error


def _some(names: Sequence[str]) -> str:
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more


def _print_report(settings: Settings, results: Sequence[_Result], folder: Path | None) -> None:
    for result in results:
        imported = result.imported
        click.echo(_output.safe(f"{imported.name} ({imported.where}) -> {result.name}"))
        lines: list[tuple[str, str | list[str]]] = [
            (f"  {finding.verdict}", f"{_short(finding, settings)}: {finding.detail}")
            for finding in imported.findings
        ]
        if result.fires:
            times = ", ".join(fire.local_time for fire in result.fires)
            lines.append(("  next", f"paused; if resumed: {times}" if result.paused else times))
        _output.fields(lines)
        click.echo()
    counts = Counter(result.imported.verdict for result in results)
    summary = ", ".join(f"{counts[each]} {each}" for each in ("same", "different", "refused"))
    files = len(results) - counts["refused"]
    done = f"wrote {files} file{'s' * (files != 1)} to {folder}" if folder else "no files written"
    click.echo(_output.safe(f"{summary}; {done}"))


def _short(finding: Finding, settings: Settings) -> str:
    fits = len(finding.setting) <= 80 or settings.output == "wide"
    return finding.setting if fits else f"{finding.setting[:77]}..."


def _print_handover(
    source: str, results: Sequence[_Result], folder: Path, start: datetime | None
) -> None:
    apply = f"tocsin job apply -f {shlex.quote(str(folder))}"
    _output.note("To hand over, review the files and start the workers. Then:")
    if start is None:
        _output.note(f"1. Stop the jobs in {source}:")
    else:
        _output.note(f"1. Before {shown_instant(start)}, run: {apply}")
        _output.note(
            f"2. Stop each job in {source} after its last run before that time, and before its "
            "first run in Tocsin:"
        )
    for result in results:
        if result.imported.stop and result.scheduled:
            first = (
                f"  # before {shown_instant(result.fires[0].time)}"
                if start and result.fires and not result.paused
                else ""
            )
            _output.note(f"     {result.imported.stop}{first}")
    if start is None:
        _output.note(f"2. Run: {apply}")
        _output.note("Neither scheduler runs a time between these steps. --start avoids that gap.")


def _report_json(
    results: Sequence[_Result], start: datetime | None, *, written: bool
) -> dict[str, Any]:
    return {
        "written": written,
        "start": start and instant_json(start),
        "jobs": [
            {
                "source": result.imported.where,
                "name": result.imported.name,
                "job": result.name,
                "verdict": result.imported.verdict,
                "file": str(result.path) if result.text else None,
                "settings": [vars(finding) for finding in result.imported.findings],
                "nextTimes": [instant_json(fire.time) for fire in result.fires],
                "stop": result.imported.stop,
            }
            for result in results
        ],
    }
