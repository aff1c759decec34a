"""Writes the fault table of docs/reference/performance.md from the results of `make chaos`.

.venv/bin/python scripts/write_drill_figures.py build/chaos.json
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

PAGE = Path("docs/reference/performance.md")
BEGIN, END = "<!-- figures: scripts/write_drill_figures.py -->\n", "<!-- end of figures -->\n"
# The gaps of the other faults are mostly the length of the fault, which the scenario chooses.
FAULTS = (
    "leader killed",
    "leader cut off",
    "leader frozen",
    "node killed",
    "two killed",
    "restart",
)


def lines(found: dict[str, Any]) -> Iterator[str]:
    """The lines between the marks."""
    drills, rules = found["drills"], found["rules"]
    wrong = rules["one_outcome"] + rules["each_request_once"] + rules["never_early"]
    refused = sum(drill["stale_reports_refused"] for drill in drills)
    failed = sum(bool(drill["broken"]) for drill in drills)
    left_out = len(found["skipped"]) + len(found["not_held"])
    yield (
        f"Of {len(drills)} fault tests, {failed} failed; {left_out} more were skipped or not run. "
        f"Of {found['occurrences']:,} occurrences, {wrong} were lost, doubled or early. "
        f"{refused} stale reports were rejected, and {rules['stale_is_refused']} accepted."
    )
    yield ""
    yield "| Fault | Count | Write gap, median / maximum | Start gap, median / maximum |"
    yield "| --- | --- | --- | --- |"
    for kind in FAULTS:
        each = found["faults"][kind]
        write, start = (_seconds(each[gap]) for gap in ("write_gap_ms", "start_gap_ms"))
        yield f"| {kind.capitalize()} | {each['count']} | {write} | {start} |"


def _seconds(gaps_ms: dict[str, int]) -> str:
    return f"{gaps_ms['p50'] / 1000:.2f} / {gaps_ms['max'] / 1000:.2f} s"


if __name__ == "__main__":
    before, rest = PAGE.read_text().split(BEGIN)
    _, after = rest.split(END)
    table = "\n".join(lines(json.loads(Path(sys.argv[1]).read_text())))
    PAGE.write_text(f"{before}{BEGIN}{table}\n{END}{after}")
