"""The conditions under which `bench.hour` measures one due time."""

from __future__ import annotations

import re
from argparse import ArgumentTypeError
from dataclasses import dataclass

from bench.fleet.trial import FAULTS

FAULT_S_MIN = -5
FAULT_S_MAX = 30
HANDLER_S_MAX = 30

_NUMBER = r"\d+(?:\.\d+)?"
_HANDLERS = re.compile(rf"({_NUMBER})(?:-({_NUMBER}))?s")
_FAULT = re.compile(rf"({'|'.join(FAULTS)})@([-+]?{_NUMBER})")


@dataclass
class Case:
    name: str
    shortest_s: float = 0.0  # of the handlers
    longest_s: float = 0.0
    fault: str = ""
    fault_s: float = 0.0  # from the due time
    is_starved: bool = False


def parse_case(text: str) -> Case:
    """Reads traits that are joined by commas, such as `1-10s,kill@-2`."""
    case = Case(text)
    for trait in text.split(","):
        if handlers := _HANDLERS.fullmatch(trait):
            case.shortest_s = float(handlers[1])
            case.longest_s = float(handlers[2] or handlers[1])
        elif fault := _FAULT.fullmatch(trait):
            case.fault = fault[1]
            case.fault_s = float(fault[2])
        elif trait == "starved":
            case.is_starved = True
        elif trait != "instant":
            raise ArgumentTypeError(f"{trait!r} is not like instant, 1-10s, kill@-2 or starved")
    if not case.shortest_s <= case.longest_s <= HANDLER_S_MAX:
        raise ArgumentTypeError(f"handlers take at most {HANDLER_S_MAX} s; put the shortest first")
    if not FAULT_S_MIN <= case.fault_s <= FAULT_S_MAX:
        raise ArgumentTypeError(f"a fault's time must be from {FAULT_S_MIN} to {FAULT_S_MAX} s")
    return case
