"""What all imports have in common: the options, the job files, the report and the handover."""

import contextlib
import functools
import os
import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, TypeVar, cast

import click

from tocsin._durable import make_folder, write_files
from tocsin._imports.job_files import job_file, job_names
from tocsin._imports.report import DEFINITIONS_MAX, LABEL, Imported
from tocsin._imports.summary import some
from tocsin._input.files import source_name
from tocsin._specs.errors import SpecError
from tocsin._specs.job_documents import read_what_is_good
from tocsin._specs.relative_times import parse_time, resolve_time
from tocsin._specs.times import known_zone, shown_instant, zone_name
from tocsin.cli import _bridge, _output
from tocsin.cli._files import HANDOVER_FOLDER, BadInput
from tocsin.cli._needs_node import INSTALL, has_node
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._values import Parsed, usage_errors
from tocsin.cli.importing import _handover, _report
from tocsin.cli.importing._report import Result
from tocsin.errors import ConfigError, TocsinError
from tocsin.workers.shell_mistakes import mistakes

Function = TypeVar("Function", bound=Callable[..., Any])

EXIT_REFUSED = 4  # as for `tocsin crontab import`
TIMES_SHOWN = 3
SKIPPED_SHOWN = 3
ASKING_S = 5  # for the credential's namespace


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
        help="Namespace for the jobs.  [default: a team's credential's own, or else default]",
    ),
    click.option("--queue", type=_NAME, help="Queue for the jobs."),
    click.option("--prefix", type=_NAME, metavar="TEXT", help="Prefix for job names."),
    click.option("--dry-run", is_flag=True, help="Print the report without writing files."),
    click.option("--force", is_flag=True, help="Replace job files that have other content."),
    click.option(
        "--partial", is_flag=True, help="If something is refused or unreadable, import the rest."
    ),
    global_options,
    pass_settings,
)


def import_options(function: Function) -> Function:
    """Adds the options that `finish` takes, and passes the settings as the first argument."""

    @functools.wraps(function)
    def with_namespace(settings: Settings, /, **options: Any) -> None:
        is_implied = options["namespace"] is None
        if is_implied:
            options["namespace"] = _own_namespace(settings) or "default"
        function(settings, **options, is_namespace_implied=is_implied)

    command: Any = with_namespace
    for option in reversed(_OPTIONS):
        command = option(command)
    return cast(Function, command)


def _own_namespace(settings: Settings) -> str:
    """An import needs no cluster, so it continues without an answer."""
    try:
        with replace(settings, timeout_s=ASKING_S).client() as client:
            return client._own_namespace()
    except ConfigError:
        return ""
    except TocsinError as error:
        _output.note(
            "warning: the jobs go to the namespace default, because the cluster did not name the "
            f"credential's; pass --namespace to choose one ({error})"
        )
        return ""


def job_name(name: str, options: Mapping[str, Any]) -> str:
    """A job's full name.

    Without --namespace, a job whose file says `default` stays there. Someone else may have applied
    that file, and a second copy would do its work twice.
    """
    path = options["out"] / f"{name}.yaml"
    with contextlib.suppress(OSError):
        if options["is_namespace_implied"] and path.is_file():
            lines = path.read_bytes().splitlines()
            if f"job: default/{name}".encode() in lines:
                return f"default/{name}"
    return f"{options['namespace']}/{name}"


@dataclass
class SkippedFiles:
    """The unreadable or unrelated files that an import leaves out of a folder.

    Attributes:
        named: The paths on the command line. An error in one of these stops the import.
        is_partial: Whether the import may leave out other files.
    """

    named: Sequence[str]
    is_partial: bool
    reasons: dict[str, str] = field(default_factory=dict)

    def add(self, file: str, reason: str) -> None:
        """Raises BadInput if the file must not be skipped."""
        if Path(file) in map(Path, self.named):
            raise BadInput(f"{source_name(file)}: {reason}")
        if not self.is_partial:
            raise BadInput(f"{source_name(file)}: {reason}; --partial leaves out such files")
        self.reasons[file] = reason


def handover_folder(source: str, options: Mapping[str, Any]) -> Path:
    """Where the report and the scripts go. Each prefix has its own, as it may be another host."""
    name = f"{source}-{options['prefix']}" if options["prefix"] else source
    return Path(options["out"], HANDOVER_FOLDER, name)


def finish(
    settings: Settings,
    source: str,
    found: Sequence[Imported],
    options: dict[str, Any],
    *,
    notes: Sequence[str] = (),
    skipped: SkippedFiles | None = None,
    extra_files: Mapping[str, str] | None = None,
    shell_functions: str = "",
) -> None:
    """Validates the jobs, writes their files, and prints the report and the handover steps.

    Args:
        source: The old scheduler, such as `systemd`.
        options: The values of `import_options`. A `tz` among them applies to `--start`.
        notes: What applies to all jobs, such as which worker to start.
        extra_files: The text of further files for the handover folder, by name.
        shell_functions: Definitions for the handover's scripts, which an `OldJob` may call.
    """
    left_out = skipped.reasons if skipped else {}
    _note_skipped(left_out)
    if not found:
        raise BadInput("found nothing to import")
    if len(found) > DEFINITIONS_MAX:
        raise BadInput(f"found {len(found)} definitions; the limit is {DEFINITIONS_MAX}")
    start = _handover_time(options)
    results: list[Result] = []
    seen: dict[str, Imported] = {}
    names = _names(settings, source, found, options)
    uses = Counter(names)
    for each, name in zip(found, names, strict=True):
        first = seen.setdefault(name, each)
        if each.public_name and uses[name] > 1:
            # Numbers would move to other entries when one is removed.
            each.refuse("name", "only its arguments tell it from another entry; give each a name")
        elif first is not each:
            remedy = "import it with another --prefix"
            detail = f"also defined in {first.where}; {remedy}"
            each.refuse("name", detail, cause=f"defined twice; {remedy}")
        result = Result(each, job_name(name, options), options["out"] / f"{name}.yaml")
        if each.verdict != "refused":
            _render(result, source, options["queue"] or "", start)
        results.append(result)
    accepted = [result for result in results if result.text]
    rejected = not options["partial"] and len(accepted) < len(results)
    written = bool(accepted) and not options["dry_run"] and not rejected
    folder = handover_folder(source, options)
    if written:
        files = {
            **(extra_files or {}),
            **_handover.files(source, accepted, folder, start, shell_functions),
            _report.FILE: _report.file_text(results, left_out),
        }
        _write(accepted, options["out"], folder, files, force=options["force"])
    _report.show(settings, results, start, left_out, folder if written else None)
    for result in results:
        if not result.text and seen[result.path.stem] is result.imported and result.path.exists():
            _output.note(f"warning: {result.path} exists, but {result.name} is now refused")
    if rejected:
        _output.note(
            "error: settings were refused, so no files were written; correct them, or pass "
            "--partial to import the other jobs"
        )
        click.get_current_context().exit(EXIT_REFUSED)
    if accepted:
        if not has_node():
            _output.note(f"note: to check the schedules and see their next times: {INSTALL}")
        for note in notes:
            _output.note(f"note: {note}")
        _note_grants(options["namespace"], accepted)
        _note_kept_in_default(options["namespace"], accepted)
        if written:
            _handover.print_steps(source, accepted, folder, start)


def _names(
    settings: Settings, source: str, found: Sequence[Imported], options: Mapping[str, Any]
) -> list[str]:
    """A job that an import before 0.11.0 named after its arguments keeps that name.

    Under a new one, its work would run twice.
    """
    prefix = options["prefix"] or ""
    names = job_names([each.public_name or each.name for each in found], prefix)
    if not any(each.public_name for each in found):
        return names
    stored = _stored_names(settings, source, options["namespace"])
    earlier = job_names([each.name for each in found], prefix)
    return [
        old if old in stored or os.path.exists(options["out"] / f"{old}.yaml") else new
        for old, new in zip(earlier, names, strict=True)
    ]


def _stored_names(settings: Settings, source: str, namespace: str) -> set[str]:
    """An import needs no cluster, so it continues without an answer."""
    try:
        with replace(settings, timeout_s=ASKING_S).client() as client:
            jobs = client.list_jobs(namespace, f"label.{LABEL}={source}")
            return {job.name.partition("/")[2] for job in jobs}
    except ConfigError:
        return set()
    except TocsinError as error:
        _output.note(
            "warning: the cluster did not list the jobs of earlier imports; if there are any, "
            f"import into the folder that has their files, or they may run twice ({error})"
        )
        return set()


def _note_skipped(reasons: Mapping[str, str]) -> None:
    files = list(reasons)
    for file in files[:SKIPPED_SHOWN]:
        _output.note(f"warning: skipped {file}: {reasons[file]}")
    if others := files[SKIPPED_SHOWN:]:
        _output.note(f"warning: also skipped {some(others)}; the full report has the reasons")


def _note_kept_in_default(namespace: str, results: Sequence[Result]) -> None:
    if kept := [each.name for each in results if not each.name.startswith(f"{namespace}/")]:
        _output.note(
            f"warning: the files of {some(kept)} keep the namespace default. If nobody has applied "
            f"them, import again with --namespace {namespace} --force"
        )


def _note_grants(namespace: str, results: Sequence[Result]) -> None:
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


def _render(result: Result, source: str, queue: str, start: datetime | None) -> None:
    """Sets the file's text and the next times, or refuses a job that `apply` would reject."""
    text = job_file(result.imported, result.name, source=source, queue=queue, start=start)
    read = read_what_is_good({result.path.name: text})
    if read.faults:
        fault = read.faults[0]
        key = fault.path.rpartition(", ")[2] if fault.path.count(", ") > 1 else "job"
        result.imported.refuse(key, f"{fault.message}; correct it in the source")
        return
    job = read.good[0].job
    if start and job.fixed_delay and not job.start_paused:
        why = "a job with a fixed delay starts when it is applied; import it alone, without --start"
        result.imported.refuse("--start", why)
        return
    if has_node():
        try:
            _bridge.validate_job(job, None)
        except ValueError as error:
            result.imported.refuse("job", f"a cluster would reject it: {error}")
            return
        if job.schedules:
            after = start and start - timedelta(seconds=1)
            result.fires = _bridge.preview_offline(job.schedules, after, TIMES_SHOWN).fires
    for each in mistakes(result.imported.job) if "command" in result.imported.job else ():
        _output.note(f"warning: {result.name}: {each.message}; {each.fix}")
    result.text, result.schedules = text, job.schedules
    result.paused, result.is_timed = job.start_paused, bool(job.schedules or job.fixed_delay)
    result.queue = job.queue or "default"


def _write(
    results: Sequence[Result], out: Path, folder: Path, files: Mapping[str, str], *, force: bool
) -> None:
    """Writes the job files to `out`, and the other files to the handover folder."""
    try:
        edited = [
            str(result.path)
            for result in results
            if result.path.exists() and result.path.read_bytes() != result.text.encode()
        ]
        if edited and not force:
            raise click.UsageError(
                f"no files were written, because these have other content: {some(edited)}; "
                "pass --force to replace them, or --prefix if they are other jobs"
            )
        make_folder(folder)
        write_files({result.path: result.text.encode() for result in results})
        write_files(
            {folder / name: text.encode(errors="surrogateescape") for name, text in files.items()}
        )
    except OSError as error:
        raise click.ClickException(f"cannot write to {out}: {error.strerror}") from error
