"""The plan of a handover: a step for each scheduled job, and the file that stores the steps."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from tocsin._imports.handover import OldJob
from tocsin._input.files import MIB, FileError, read_text, require_valid
from tocsin.schedule import At, Schedule

FILE = "plan.json"
FILE_BYTES_MAX = 64 * MIB

_VERSION = 1
_TIMES = ("start_time", "last_time", "stop_time", "deadline")


@dataclass(frozen=True, kw_only=True)
class Step:
    """The handover of one job. The times are set only if the import had a handover time.

    Attributes:
        job: Its full name in Tocsin.
        stop: The stop step as text.
        paused: It was already off in the old scheduler.
        start_time: When its schedules begin in Tocsin.
        last_time: The last nominal time that the old scheduler must run, if one was still to come.
        stop_time: When the old scheduler has started that run, so that the job can be stopped.
        deadline: Its first nominal time in Tocsin.
    """

    job: str
    stop: str
    old: OldJob
    paused: bool = False
    start_time: datetime | None = None
    last_time: datetime | None = None
    stop_time: datetime | None = None
    deadline: datetime | None = None


def first_start(schedules: Sequence[Schedule]) -> datetime | None:
    """The earliest `start` of a job's repeating schedules."""
    starts = [each.start_time for each in schedules if not isinstance(each, At)]
    return min(filter(None, starts), default=None)


@dataclass(frozen=True)
class Plan:
    source: str
    steps: Sequence[Step]

    def text(self) -> str:
        document = {"version": _VERSION, **asdict(self)}
        return json.dumps(document, indent=1, default=_encoded) + "\n"


def _encoded(value: datetime | timedelta) -> str | float:
    return value.isoformat() if isinstance(value, datetime) else value.total_seconds()


def read_plan(folder: Path) -> Plan:
    """Raises FileError."""
    text = read_text(folder / FILE, "a handover plan", FILE_BYTES_MAX)
    require_valid(text, folder / FILE)
    try:
        document = json.loads(text)
        if document["version"] != _VERSION:
            raise ValueError(document["version"])
        return Plan(_text(document["source"]), [_step(each) for each in document["steps"]])
    except ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError:
        reason = "it is damaged or from another release; delete it and import again"
        raise FileError(folder / FILE, reason) from None


def _step(keys: dict[str, Any]) -> Step:
    old = keys["old"]
    times = {key: None if keys[key] is None else _instant(keys[key]) for key in _TIMES}
    return Step(
        job=_text(keys["job"]),
        stop=_text(keys["stop"]),
        paused=bool(keys["paused"]),
        old=OldJob(
            stop=[list(map(_text, command)) for command in old["stop"]],
            started=list(map(_text, old["started"])),
            back=[list(map(_text, command)) for command in old["back"]],
            never_repeats=bool(old["never_repeats"]),
            back_by_hand=_text(old["back_by_hand"]),
            probe={key: _text(value) for key, value in old["probe"].items()},
            delay=timedelta(seconds=old["delay"]),
            combine=bool(old["combine"]),
        ),
        **times,
    )


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(value)
    return value


def _instant(text: str) -> datetime:
    time = datetime.fromisoformat(text)
    if time.tzinfo is None:
        raise ValueError(text)
    return time
