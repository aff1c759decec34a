"""The conditions under which a benchmark measures one due time."""

import random
import re
from argparse import ArgumentTypeError
from dataclasses import dataclass
from typing import Any, NamedTuple

from bench.fleet.trial import FAULTS
from tocsin import Job

FAULT_S_MIN = -5
FAULT_S_MAX = 30
HANDLER_S_MAX = 30

_NUMBER = r"\d+(?:\.\d+)?"
_HANDLERS = re.compile(rf"({_NUMBER})(?:-({_NUMBER}))?s")
_FAULT = re.compile(rf"({'|'.join(FAULTS)})@([-+]?{_NUMBER})")


class Handlers(NamedTuple):
    """How long the handlers take."""

    shortest_s: float
    longest_s: float

    def call(self, seed: int, **arguments: int) -> dict[str, Any]:
        """The `handler` and `payload` of a job. Each seed chooses a time in the range."""
        if not self.longest_s:
            return {"handler": "work", "payload": Job.json(**arguments) if arguments else b""}
        seconds = random.Random(seed).uniform(self.shortest_s, self.longest_s)
        return {"handler": "slow", "payload": Job.json(seconds=seconds, **arguments)}


INSTANT = Handlers(0.0, 0.0)


@dataclass
class Case:
    name: str
    handlers: Handlers = INSTANT
    fault: str = ""
    fault_s: float = 0.0  # from the due time
    is_starved: bool = False


def parse_case(text: str) -> Case:
    """Reads traits that are joined by commas, such as `1-10s,kill@-2`."""
    case = Case(text)
    for trait in text.split(","):
        if _HANDLERS.fullmatch(trait):
            case.handlers = parse_handlers(trait)
        elif fault := _FAULT.fullmatch(trait):
            case.fault = fault[1]
            case.fault_s = float(fault[2])
        elif trait == "starved":
            case.is_starved = True
        elif trait != "instant":
            raise ArgumentTypeError(f"{trait!r} is not like instant, 1-10s, kill@-2 or starved")
    if not FAULT_S_MIN <= case.fault_s <= FAULT_S_MAX:
        raise ArgumentTypeError(f"a fault's time must be from {FAULT_S_MIN} to {FAULT_S_MAX} s")
    return case


def parse_handlers(text: str) -> Handlers:
    if not (times := _HANDLERS.fullmatch(text)):
        raise ArgumentTypeError(f"{text!r} is not like 5s or 0.2-2s")
    handlers = Handlers(float(times[1]), float(times[2] or times[1]))
    if not handlers.shortest_s <= handlers.longest_s <= HANDLER_S_MAX:
        raise ArgumentTypeError(f"handlers take at most {HANDLER_S_MAX} s; put the shortest first")
    return handlers
