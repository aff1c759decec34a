"""Formats the results of drills as tables, as JSON, and as an HTML page with timelines."""

import html
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from typing import Any

from tocsin_node.verify import picture
from tocsin_node.verify.checker import RULES
from tocsin_node.verify.drill import DrillResult
from tocsin_node.verify.figures import TARGETS, gaps_by_fault, percentile

PROMISES: Mapping[str, str] = {
    name: (rule.__doc__ or "").strip().splitlines()[0] for name, rule in RULES.items()
}
UNITS = "In seconds. Gaps: median / longest. Late: p99 from due time to first start."
FAULT_UNITS = "In seconds. Gaps: median / p99 / longest."
BROKEN_SHOWN = 50
OPEN_MAX = 4  # with at most this many drills, all timelines start expanded
STYLE = (
    "body{font:15px/1.5 system-ui,sans-serif;max-width:1000px;margin:2em auto;padding:0 1em}"
    "table{border-collapse:collapse;margin:1.5em 0}caption{text-align:left;color:#555}"
    "td,th{padding:.15em 1.2em .15em 0;text-align:left;white-space:nowrap}"
    "tr{border-bottom:1px solid #eee}.numbers td+td,.numbers th+th{text-align:right}"
    "td{font-variant-numeric:tabular-nums}.ok{color:#1a7a2e}.no{color:#c22000}"
    "summary{cursor:pointer;padding:.2em 0}.small{color:#555;font-size:13px}ul:empty{display:none}"
)


def table(drills: Sequence[DrillResult]) -> list[tuple[str, ...]]:
    """One row for each scenario, over all its seeds, under a row of titles.

    Gaps are the median and the longest, lateness is the 99th percentile; seconds.
    """
    titles = ("scenario", "seeds", "due", "runs", "write gap", "start gap", "late")
    rows: list[tuple[str, ...]] = [(*titles, "failed")]
    for name in dict.fromkeys(result.scenario.name for result in drills):
        found = [result for result in drills if result.scenario.name == name]
        rows.append(
            (
                name,
                str(len(found)),
                str(sum(result.verdict.counted["occurrences"] for result in found)),
                str(sum(result.verdict.counted["runs"] for result in found)),
                _worst(gap for result in found for gap in _all(result.figures.write_gap_ms)),
                _worst(gap for result in found for gap in _all(result.figures.start_gap_ms)),
                _s(max(percentile(result.figures.lateness_ms, 0.99) for result in found)),
                str(sum(len(result.verdict.broken) for result in found)),
            )
        )
    return rows


def rule_table(drills: Sequence[DrillResult]) -> list[tuple[str, ...]]:
    """A row with the verdict of each rule, and of each scenario whose own checks failed."""
    asked = {result.scenario.name: result.scenario.summary for result in drills}
    rows: list[tuple[str, ...]] = [("verdict", "check")]
    for name, what in {**PROMISES, **asked}.items():
        count = sum(broken.rule == name for result in drills for broken in result.verdict.broken)
        if count or name in PROMISES:
            rows.append((f"{count} failed" if count else "passed", what))
    return rows


def fault_table(drills: Sequence[DrillResult]) -> list[tuple[str, ...]]:
    """One row for each kind of fault, over all drills; gaps as p50, p99, longest."""
    rows: list[tuple[str, ...]] = [("fault", "count", "write gap", "start gap", "target", "")]
    for gaps in gaps_by_fault(result.figures for result in drills):
        asked = TARGETS.get(gaps.kind)
        missed = gaps.missed()
        verdict = f"missed: {missed}" if missed else "met"
        rows.append(
            (
                gaps.kind,
                str(gaps.count),
                _spread(gaps.write),
                _spread(gaps.start),
                str(asked) if asked else "",
                verdict if asked else "",
            )
        )
    return rows


def as_json(drills: Sequence[DrillResult]) -> dict[str, Any]:
    """Everything that was counted, in plain values."""
    return {
        "ok": all(result.verdict.ok for result in drills),
        "occurrences": sum(result.verdict.counted["occurrences"] for result in drills),
        "broken": sum(len(result.verdict.broken) for result in drills),
        "rules": {
            name: sum(broken.rule == name for result in drills for broken in result.verdict.broken)
            for name in PROMISES
        },
        "faults": {
            gaps.kind: {
                "count": gaps.count,
                "write_gap_ms": _percentiles(gaps.write),
                "start_gap_ms": _percentiles(gaps.start),
                "asked": str(TARGETS.get(gaps.kind, "")),
                "missed": gaps.missed(),
            }
            for gaps in gaps_by_fault(result.figures for result in drills)
        },
        "drills": [
            {
                "scenario": result.scenario.name,
                "seed": result.seed,
                "duration_s": round(result.duration_s, 1),
                "ok": result.verdict.ok,
                "broken": [str(broken) for broken in result.verdict.broken],
                **result.verdict.counted,
                "write_gap_ms": result.figures.write_gap_ms,
                "start_gap_ms": result.figures.start_gap_ms,
                "lateness_ms": _percentiles(result.figures.lateness_ms),
                "elections": len(elections(result)),
                "faults": [vars(fault) for fault in result.history.faults],
            }
            for result in drills
        ],
    }


def as_html(drills: Sequence[DrillResult], not_held: Sequence[str] = ()) -> str:
    """A self-contained page with the verdicts, the tables and each drill's timeline.

    Args:
        not_held: messages about drills that were skipped or could not be completed.
    """
    broken = sum(len(result.verdict.broken) for result in drills)
    parts = [
        "<!doctype html><html lang='en'><meta charset='utf-8'>",
        "<meta name='viewport' content='width=device-width'><title>Tocsin fault tests</title>",
        f"<style>{STYLE}{picture.STYLE}</style><h1>Fault tests</h1>",
        f"<p class='{'no' if broken else 'ok'}'><b>{_conclusion(drills, broken)}</b></p>",
        "".join(f"<p class='no'>{html.escape(why)}</p>" for why in not_held),
        _html_table(rule_table(drills), "Rules"),
        _html_table(table(drills), f"Scenarios. {UNITS}", numbers=True, linked=True),
        _html_table(fault_table(drills), f"Faults. {FAULT_UNITS}", numbers=True),
        "<h2>Timelines</h2><p>Each dot is an attempt; higher dots started later after their due"
        " time. Dark attempts succeeded. Red ones failed, lost their lease or were cancelled."
        " Hover over a bar for details.</p>",
    ]
    for name in dict.fromkeys(result.scenario.name for result in drills):
        found = [result for result in drills if result.scenario.name == name]
        is_open = len(drills) <= OPEN_MAX or not all(result.verdict.ok for result in found)
        # The id is inside the <details>, so that following a link expands it.
        parts.append(
            f"<details{' open' * is_open}><summary><b>{html.escape(name)}</b>:"
            f" {html.escape(found[0].scenario.summary)}</summary><div id='{html.escape(name)}'>"
            f"{''.join(map(_section, found))}</div></details>"
        )
    return "".join(parts) + "</html>\n"


def _conclusion(drills: Sequence[DrillResult], broken: int) -> str:
    occurrences = sum(result.verdict.counted["occurrences"] for result in drills)
    runs = sum(result.verdict.counted["runs"] for result in drills)
    verdict = f"{broken:,} checks failed" if broken else "all checks passed"
    return f"Tests: {len(drills)}, occurrences: {occurrences:,}, runs: {runs:,}. Result: {verdict}."


def _section(result: DrillResult) -> str:
    verdict = result.verdict
    counted = ", ".join(
        f"{count:,} {name.replace('_', ' ')}" for name, count in verdict.counted.items()
    )
    broken = "".join(f"<li>{html.escape(str(each))}</li>" for each in verdict.broken[:BROKEN_SHOWN])
    return (
        f"<h3>Seed {result.seed}: <span class='{'ok' if verdict.ok else 'no'}'>"
        f"{'passed' if verdict.ok else f'{len(verdict.broken):,} failed'}</span></h3>"
        f"<ul class='no'>{broken}</ul>{picture.picture(result)}<p class='small'>{counted}</p>"
    )


def elections(result: DrillResult) -> list[str]:
    """The sequence of leaders that the drill observed."""
    seen = [led.node_id for led in result.leaders if led.node_id]
    return [node_id for node_id, _ in groupby(seen)]


def _html_table(
    rows: Sequence[Sequence[str]], caption: str, *, numbers: bool = False, linked: bool = False
) -> str:
    """A table; `numbers`: all columns but the first; `linked`: the first cells name sections."""
    titles, *others = ([html.escape(cell) for cell in row] for row in rows)
    head = "".join(f"<th>{title}</th>" for title in titles)
    body = ""
    for first, *rest in others:
        verdict = f" class='{'ok' if first == 'passed' else 'no'}'" if not numbers else ""
        name = f"<a href='#{first}'>{first}</a>" if linked else first
        body += f"<tr><td{verdict}>{name}</td>{''.join(f'<td>{cell}</td>' for cell in rest)}</tr>"
    return (
        f"<table{' class=numbers' * numbers}><caption>{html.escape(caption)}</caption>"
        f"<tr>{head}</tr>{body}</table>"
    )


def _all(gaps: Mapping[str, Sequence[int]]) -> Iterable[int]:
    return (gap for found in gaps.values() for gap in found)


def _worst(gaps: Iterable[int]) -> str:
    found = list(gaps)
    return f"{_s(percentile(found, 0.5))} / {_s(max(found))}" if found else "-"


def _spread(values: Sequence[int]) -> str:
    return " / ".join(_s(ms) for ms in _percentiles(values).values()) if values else "-"


def _percentiles(values: Sequence[int]) -> dict[str, int]:
    return {
        "p50": percentile(values, 0.5),
        "p99": percentile(values, 0.99),
        "max": percentile(values, 1),
    }


def _s(milliseconds: int) -> str:
    return f"{milliseconds / 1000:.2f}"
