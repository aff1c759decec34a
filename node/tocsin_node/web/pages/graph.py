"""A job's graph, laid out in columns from upstream to downstream."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean

from starlette.responses import Response

from tocsin.v1 import overview_pb2
from tocsin_node.web.pages.view import View

JOBS_SHOWN = 60
BOX_WIDTH, BOX_HEIGHT, LANE_HEIGHT = 200, 68, 8
COLUMN_GAP, ROW_GAP, MARGIN = 64, 16, 20


@dataclass(eq=False)
class Slot:
    """A job's box, or a lane on which its edges cross a later column without hitting a box."""

    level: int
    node: overview_pb2.GraphNode | None
    above: list[Slot] = field(default_factory=list)
    y: float = 0  # of its middle

    @property
    def x(self) -> int:
        return MARGIN + self.level * (BOX_WIDTH + COLUMN_GAP)

    @property
    def height(self) -> int:
        return LANE_HEIGHT if self.node is None else BOX_HEIGHT


@dataclass
class Drawing:
    width: int
    height: int
    boxes: list[Slot]
    edges: list[tuple[str, str]]  # `needs` or `after`, and an SVG path


async def graph(view: View) -> Response:
    request = overview_pb2.GetJobGraphRequest(name=view.name, max_jobs=JOBS_SHOWN)
    if time := view.instant("at"):
        request.time.FromDatetime(time)
    found = (await view.get(request)).graph
    return await view.render(
        "graph", graph=found, drawing=draw(found.nodes), chosen=time, box=(BOX_WIDTH, BOX_HEIGHT)
    )


def draw(nodes: Sequence[overview_pb2.GraphNode]) -> Drawing:
    boxes = {node.job: Slot(node.level, node) for node in nodes}
    slots = {(name, box.level): box for name, box in boxes.items()}
    routes = []
    for node in nodes:
        for kind, names in (("needs", node.needs), ("after", node.after)):
            for name in names:
                route = [
                    slots.setdefault((name, level), Slot(level, None))
                    for level in range(boxes[name].level, node.level)
                ] + [boxes[node.job]]
                for source, target in pairwise(route):
                    target.above.append(source)
                routes.append((kind, route))
    columns: list[list[Slot]] = [[] for _ in range(nodes[-1].level + 1)]
    for slot in slots.values():
        columns[slot.level].append(slot)
    heights = [sum(slot.height + ROW_GAP for slot in column) - ROW_GAP for column in columns]
    height = max(heights) + 2 * MARGIN
    for column, used in zip(columns, heights, strict=True):
        # Placing each slot near its sources avoids most crossings. A tall graph starts at the top.
        column.sort(key=lambda slot: fmean([each.y for each in slot.above] or [0]))
        top = max(MARGIN, (min(height, 6 * BOX_HEIGHT) - used) / 2)
        for slot in column:
            slot.y, top = top + slot.height / 2, top + slot.height + ROW_GAP
    edges = [(kind, _path(route)) for kind, route in routes]
    return Drawing(columns[-1][0].x + BOX_WIDTH + MARGIN, height, list(boxes.values()), edges)


def _path(route: list[Slot]) -> str:
    steps = [f"M{route[0].x + BOX_WIDTH} {route[0].y}"]
    for source, target in pairwise(route):
        middle = target.x - COLUMN_GAP // 2
        steps.append(f"C{middle} {source.y} {middle} {target.y} {target.x - 8} {target.y}")
        steps.append(f"H{target.x + BOX_WIDTH if target.node is None else target.x - 1}")
    return "".join(steps)
