"""Puts what `make chaos` has measured into docs/reference/performance.md, between two marks.

.venv/bin/python scripts/write_drill_figures.py build/chaos.json
"""

import json
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from tocsin_node.verify.figures import percentile

PAGE = Path("docs/reference/performance.md")
BEGIN, END = "<!-- figures: scripts/write_drill_figures.py -->\n", "<!-- end of figures -->\n"

Drills = Sequence[dict[str, Any]]


def tell(found: dict[str, Any]) -> Iterator[str]:
    """The lines between the marks."""
    drills: Drills = found["drills"]
    rules = found["rules"]
    refused = sum(drill["stale_reports_refused"] for drill in drills)
    wrong = rules["one_outcome"] + rules["each_request_once"] + rules["never_early"]
    left_out = len(found["skipped"]) + len(found["not_held"])
    took = f"{found['duration_s'] / 60:.0f} minutes"
    yield f"{len(drills)} drills in {took}; skipped or not run: {left_out}."
    yield (
        f"Occurrences lost, doubled or early: {wrong} of {found['occurrences']:,}. Stale reports"
        f" accepted: {rules['stale_is_refused']}, refused: {refused}."
    )
    yield ""
    yield "| scenario | seeds | occurrences | runs | write gap | start gap | late p99 | failed |"
    yield "| --- | --- | --- | --- | --- | --- | --- | --- |"
    for name in dict.fromkeys(drill["scenario"] for drill in drills):
        held = [drill for drill in drills if drill["scenario"] == name]
        late_ms = max(drill["lateness_ms"]["p99"] for drill in held)
        yield (
            f"| `{name}` | {len(held)} | {sum(drill['occurrences'] for drill in held)}"
            f" | {sum(drill['runs'] for drill in held)} | {gaps(held, 'write_gap_ms')}"
            f" | {gaps(held, 'start_gap_ms')} | {seconds(late_ms)}"
            f" | {sum(len(drill['broken']) for drill in held)} |"
        )
    yield ""
    yield "| fault | count | write gap p50 / p99 / max | start gap p50 / p99 / max | target |"
    yield "| --- | --- | --- | --- | --- |"
    for kind, each in found["faults"].items():
        write, start = (seconds(*each[gap].values()) for gap in ("write_gap_ms", "start_gap_ms"))
        verdict = f"{each['asked']}: {each['missed'] or 'met'}" if each["asked"] else ""
        yield f"| {kind} | {each['count']} | {write} | {start} | {verdict} |"


def gaps(drills: Drills, which: str) -> str:
    """The median and the longest of all gaps."""
    found = [gap for drill in drills for kind in drill[which].values() for gap in kind]
    return seconds(percentile(found, 0.5), max(found)) if found else "-"


def seconds(*milliseconds: int) -> str:
    return " / ".join(f"{each / 1000:.2f}" for each in milliseconds) + " s"


if __name__ == "__main__":
    before, rest = PAGE.read_text().split(BEGIN)
    _, after = rest.split(END)
    lines = "\n".join(tell(json.loads(Path(sys.argv[1]).read_text())))
    PAGE.write_text(f"{before}{BEGIN}{lines}\n{END}{after}")
