"""Draws a drill's timeline as SVG: faults, the lateness of runs, and leaders.

All rows share one time axis, so a fault's effects appear below it.
"""

import html
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, groupby

from tocsin.types import AttemptOutcome, OccurrenceOutcome
from tocsin_node.verify.checker import utc_ms
from tocsin_node.verify.drill import DrillResult, LeaderSample
from tocsin_node.verify.history import Fault, History

WIDTH, LEFT, RIGHT = 1000, 110, 12
ROW, PLOT = 18, 130
LETTER = 6.5  # approximate width of a character
TICK = 60  # minimum distance between time labels
TICKS_S = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1800, 3600)
ON_TIME_MS = 10  # lateness up to this is drawn as on time

FAULT = "#cc4455"
WITHOUT_RUN = "#8888aa"
LEADERS = ("#4477aa", "#228833", "#997700", "#117799", "#aa3377")
STYLE = (
    "svg{width:100%;font:11px system-ui,sans-serif}text{fill:#444}.in{fill:#fff}"
    ".name{text-anchor:end}.time{text-anchor:middle}.line{stroke:#ddd}.while{fill:#cc445520}"
    ".dots{stroke:#334;stroke-width:3;stroke-linecap:round}.lost{stroke:#e02000;stroke-width:5}"
)


@dataclass(frozen=True)
class Bar:
    """A period in one row of the timeline."""

    start_ms: int
    end_ms: int
    text: str
    colour: str


class Scale:
    """Converts instants (CLOCK_BOOTTIME) to x coordinates."""

    def __init__(self, first_ms: int, last_ms: int) -> None:
        self.first_ms = first_ms
        self.seconds = (last_ms - first_ms) / 1000

    def x(self, time_ms: float) -> float:
        share = (time_ms - self.first_ms) / 1000 / self.seconds
        return round(LEFT + min(max(share, 0), 1) * (WIDTH - LEFT - RIGHT), 1)

    def reach(self, start_ms: int, end_ms: int) -> str:
        """A rectangle's x and width attributes. A minimum width keeps short periods visible."""
        left = self.x(start_ms)
        return f"x='{left}' width='{max(self.x(end_ms) - left, 2):.1f}'"


def picture(result: DrillResult) -> str:
    """An SVG element; empty if no handler was ever called."""
    history = result.history
    starts = [each.start_ms for each in history.executions]
    if not starts:
        return ""
    scale = Scale(min(starts) - 1000, max(starts) + 1000)
    above = _rows(_faults(history.faults))
    below = _rows(_without_run(history)) | {"leader": list(_leaders(result.leaders))}
    plot_y = len(above) * ROW
    below_y = plot_y + PLOT
    end_y = below_y + len(below) * ROW
    parts = [
        f"<rect class='while' {scale.reach(bar.start_ms, bar.end_ms)} y='0' height='{end_y}'/>"
        for bar in chain.from_iterable(above.values())
    ]
    for number, (name, bars) in enumerate(above.items()):
        parts.extend(_row(scale, number * ROW, name, bars))
    parts.extend(_lateness(scale, plot_y, history))
    for number, (name, bars) in enumerate(below.items()):
        parts.extend(_row(scale, below_y + number * ROW, name, bars))
    parts.extend(_seconds(scale, end_y))
    return f"<svg viewBox='0 0 {WIDTH} {end_y + ROW}' role='img'>{''.join(parts)}</svg>"


def _row(scale: Scale, y: int, name: str, bars: Iterable[Bar]) -> Iterator[str]:
    """A labelled row of bars, each with a tooltip."""
    yield f"<text class='name' x='{LEFT - 8}' y='{y + 13}'>{html.escape(name)}</text>"
    for bar in bars:
        since_s, until_s = ((ms - scale.first_ms) / 1000 for ms in (bar.start_ms, bar.end_ms))
        if until_s < 0 or since_s > scale.seconds:
            continue
        text = html.escape(bar.text)
        yield (
            f"<rect {scale.reach(bar.start_ms, bar.end_ms)} y='{y + 2}' height='{ROW - 4}'"
            f" fill='{bar.colour}'><title>{html.escape(name)}: {text}, from {since_s:.1f} s to"
            f" {until_s:.1f} s</title></rect>"
        )
        left = scale.x(bar.start_ms)
        if scale.x(bar.end_ms) - left > len(bar.text) * LETTER + 6:
            yield f"<text class='in' x='{left + 4}' y='{y + 13}'>{text}</text>"


def _rows(found: Iterable[tuple[str, Bar]]) -> dict[str, list[Bar]]:
    """Groups bars into rows by name, sorted by start, and merges those that overlap."""
    rows: dict[str, list[Bar]] = defaultdict(list)
    for name, bar in sorted(found, key=lambda each: each[1].start_ms):
        row = rows[name]
        if row and bar.start_ms <= row[-1].end_ms:
            before = row.pop()
            texts = dict.fromkeys([*before.text.split(", "), bar.text])
            end_ms = max(before.end_ms, bar.end_ms)
            row.append(Bar(before.start_ms, end_ms, ", ".join(texts), bar.colour))
        else:
            row.append(bar)
    return rows


def _faults(faults: Iterable[Fault]) -> Iterator[tuple[str, Bar]]:
    for fault in faults:
        target = fault.target.replace(",", ", ")
        yield fault.kind, Bar(fault.start_ms, fault.end_ms, target, FAULT)


def _without_run(history: History) -> Iterator[tuple[str, Bar]]:
    """A bar for each ledger range without runs of its own, named by its outcome."""
    for job in history.jobs:
        for kept in job.ledger:
            if kept.outcome is not OccurrenceOutcome.RUN:
                start_ms, end_ms = (
                    utc_ms(moment) - history.utc_offset_ms
                    for moment in (kept.from_time, kept.to_time)
                )
                yield kept.outcome.lower(), Bar(start_ms, end_ms, job.name, WITHOUT_RUN)


def _leaders(seen: Sequence[LeaderSample]) -> Iterator[Bar]:
    """A bar for each period in which the same node was seen to lead."""
    nodes = sorted({led.node_id for led in seen if led.node_id})
    spans = [(node_id, next(found).time_ms) for node_id, found in groupby(seen, _node_id)]
    ends = [start_ms for _, start_ms in spans[1:]] + [led.time_ms for led in seen[-1:]]
    for (node_id, start_ms), end_ms in zip(spans, ends, strict=True):
        if node_id:
            colour = LEADERS[nodes.index(node_id) % len(LEADERS)]
            yield Bar(start_ms, end_ms, node_id, colour)


def _node_id(led: LeaderSample) -> str:
    return led.node_id


def _lateness(scale: Scale, y: int, history: History) -> Iterator[str]:
    """A dot for each execution, with its lateness on a logarithmic axis."""
    due_ms = {run.name: utc_ms(run.due_time) for run in history.runs if run.due_time is not None}
    succeeded = {
        (run.name, attempt.fencing_token)
        for run in history.runs
        for attempt in run.attempts
        if attempt.outcome is AttemptOutcome.SUCCEEDED
    }
    late = [
        (each, max(each.start_ms + history.utc_offset_ms - due_ms[each.run], ON_TIME_MS))
        for each in history.executions
        if each.run in due_ms
    ]
    latest_ms = max((late_ms for _, late_ms in late), default=ON_TIME_MS)
    decades = max(math.ceil(math.log10(latest_ms / ON_TIME_MS)), 2)

    def place(late_ms: float) -> int:
        share = math.log10(late_ms / ON_TIME_MS) / decades
        return round(y + PLOT - 10 - share * (PLOT - 20))

    for decade in range(decades + 1):
        late_ms = ON_TIME_MS * 10**decade
        at = place(late_ms)
        told = f"{late_ms / 1000:g} s late" if decade else "on time"
        yield f"<text class='name' x='{LEFT - 8}' y='{at + 4}'>{told}</text>"
        yield f"<path class='line' d='M{LEFT},{at}H{WIDTH - RIGHT}'/>"
    # Draw coinciding dots only once.
    dots: dict[bool, set[tuple[int, int]]] = {True: set(), False: set()}
    for each, late_ms in late:
        dots[(each.run, each.token) in succeeded].add(
            (round(scale.x(each.start_ms)), place(late_ms))
        )
    for style, found in (("dots", dots[True]), ("dots lost", dots[False])):
        yield f"<path class='{style}' d='{''.join(f'M{x},{at}h0' for x, at in sorted(found))}'/>"


def _seconds(scale: Scale, y: int) -> Iterator[str]:
    most = (WIDTH - LEFT - RIGHT) / TICK
    step_s = next((step for step in TICKS_S if scale.seconds / step <= most), TICKS_S[-1])
    for second in range(0, int(scale.seconds) + 1, step_s):
        x = scale.x(scale.first_ms + second * 1000)
        yield f"<path class='line' d='M{x},{y}v4'/>"
        yield f"<text class='time' x='{x}' y='{y + 14}'>{second} s</text>"
