"""The report of an import: each job's settings, the summary by cause, and the JSON form."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from tocsin._imports.report import Finding, Imported
from tocsin._imports.summary import causes, summary_lines
from tocsin.cli import _output
from tocsin.cli._json import instant_json
from tocsin.cli._options import Settings
from tocsin.schedule import Schedule
from tocsin.types import Fire

FILE = "report.txt"
DETAILED_MAX = 10  # A larger import prints only its summary.

_SETTING_CHARS_MAX = 80


@dataclass
class Result:
    """A definition and its job file. The fields from `text` on are empty if it is refused."""

    imported: Imported
    name: str
    path: Path
    text: str = ""
    schedules: Sequence[Schedule] = ()
    paused: bool = False
    is_timed: bool = False  # It has a schedule or a fixed delay.
    queue: str = ""
    fires: Sequence[Fire] = ()


def show(
    settings: Settings,
    results: Sequence[Result],
    start: datetime | None,
    skipped: Mapping[str, str],
    folder: Path | None,
) -> None:
    """Prints the report. `folder` is the handover folder, if files were written."""
    if settings.output == "name":
        click.echo("".join(f"{result.name}\n" for result in results if result.text), nl=False)
        _note_refusals(results)
        return
    _output.show_object(
        settings,
        lambda: _json(results, start, skipped, folder),
        name="",
        text=lambda: _print(results, skipped, folder, wide=settings.output == "wide"),
    )


def file_text(results: Sequence[Result], skipped: Mapping[str, str]) -> str:
    """The full report, with the summary first."""
    lines = [
        _counts(results),
        *summary_lines([result.imported for result in results], complete=True),
        *_skipped_lines(skipped),
        "",
        *(line for result in results for line in _details(result, wide=True)),
    ]
    return "\n".join(map(_output.safe, lines))


def _note_refusals(results: Sequence[Result]) -> None:
    for each in (result.imported for result in results):
        for finding in each.findings:
            if finding.verdict == "refused":
                _output.note(
                    f"refused: {each.name} ({each.where}): {finding.setting}: {finding.detail}"
                )


def _print(
    results: Sequence[Result], skipped: Mapping[str, str], folder: Path | None, *, wide: bool
) -> None:
    lines: list[str] = []
    is_detailed = wide or len(results) <= DETAILED_MAX
    if is_detailed:
        lines += (line for result in results for line in _details(result, wide=wide))
    if len(results) > 1:
        lines += summary_lines([result.imported for result in results], complete=wide)
    if wide:
        lines += _skipped_lines(skipped)
    if not is_detailed:
        lines.append(f"Full report: {folder / FILE if folder else 'pass -o wide'}")
    files = sum(bool(result.text) for result in results)
    done = "no files written"
    if folder:
        done = f"wrote {files} file{'s' * (files != 1)} to {results[0].path.parent}"
    for line in (*lines, f"{_counts(results)}; {done}"):
        click.echo(_output.safe(line))


def _counts(results: Sequence[Result]) -> str:
    counts = Counter(result.imported.verdict for result in results)
    return ", ".join(f"{counts[each]} {each}" for each in ("same", "different", "refused"))


def _skipped_lines(skipped: Mapping[str, str]) -> list[str]:
    lines = [f"  {file}: {reason}" for file, reason in skipped.items()]
    return ["Skipped files:", *lines] if lines else []


def _details(result: Result, *, wide: bool) -> Iterator[str]:
    imported = result.imported
    rows: list[tuple[str, str]] = [
        ("bookkeeping" if each.bookkeeping else each.verdict, _described(each, wide=wide))
        for each in imported.findings
    ]
    if result.fires:
        times = ", ".join(fire.local_time for fire in result.fires)
        rows.append(("next", f"paused; if resumed: {times}" if result.paused else times))
    width = max((len(title) for title, _ in rows), default=0)
    yield f"{imported.name} ({imported.where}) -> {result.name}"
    yield from (f"  {title:<{width}}  {text}" for title, text in rows)
    yield ""


def _described(finding: Finding, *, wide: bool) -> str:
    setting = finding.setting
    if len(setting) > _SETTING_CHARS_MAX and not wide:
        setting = f"{setting[: _SETTING_CHARS_MAX - 3]}..."
    return f"{setting}: {finding.detail}"


def _json(
    results: Sequence[Result],
    start: datetime | None,
    skipped: Mapping[str, str],
    folder: Path | None,
) -> dict[str, Any]:
    return {
        "written": folder is not None,
        "start": start and instant_json(start),
        "jobs": [
            {
                "source": result.imported.where,
                "name": result.imported.name,
                "job": result.name,
                "verdict": result.imported.verdict,
                "file": str(result.path) if result.text else None,
                "settings": [_finding_json(finding) for finding in result.imported.findings],
                "nextTimes": [instant_json(fire.time) for fire in result.fires],
                "stop": result.imported.stop,
            }
            for result in results
        ],
        "summary": [
            {"kind": each.kind, "cause": each.text, "settings": each.settings, "names": each.names}
            for each in causes([result.imported for result in results])
        ],
        "skipped": [{"file": file, "reason": reason} for file, reason in skipped.items()],
        "handover": folder and str(folder),
    }


def _finding_json(finding: Finding) -> dict[str, Any]:
    keys = {"setting": finding.setting, "verdict": finding.verdict, "detail": finding.detail}
    return {**keys, "bookkeeping": True} if finding.bookkeeping else keys
