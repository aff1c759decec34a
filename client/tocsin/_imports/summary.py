"""Groups the findings of an import by cause."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from tocsin._imports.report import Finding, Imported

Kind = Literal["refused", "behaviour", "bookkeeping"]

NAMES_SHOWN = 3

_HEADINGS: dict[Kind, str] = {
    "refused": "Refused, so these stay in the old scheduler:",
    "behaviour": "Different behaviour:",
    "bookkeeping": "Bookkeeping, with no effect on runs:",
}
# With the headings and notes, these keep the output of any import within 40 lines.
_CAUSES_SHOWN: dict[Kind, int] = {"refused": 6, "behaviour": 12, "bookkeeping": 3}
_KEY_CHARS_MAX = 60


@dataclass
class Cause:
    """One reason for which definitions differ or are refused.

    Attributes:
        settings: The names of the settings that have it, without their values.
        names: The definitions that have it.
    """

    kind: Kind
    text: str
    settings: list[str] = field(default_factory=list)
    names: list[str] = field(default_factory=list)


def causes(found: Sequence[Imported]) -> list[Cause]:
    """The most frequent first. A refused definition is listed only under its refusals."""
    groups: dict[tuple[Kind, str], Cause] = {}
    for imported in found:
        is_refused = imported.verdict == "refused"
        counted = set()
        for finding in imported.findings:
            if finding.verdict != ("refused" if is_refused else "different"):
                continue
            key = (_kind(finding), finding.cause or finding.detail)
            cause = groups.setdefault(key, Cause(*key))
            cause.settings.append(re.split(r"[=: ]", finding.setting)[0][:_KEY_CHARS_MAX])
            if key not in counted:
                counted.add(key)
                cause.names.append(imported.name)
    for cause in groups.values():
        cause.settings = list(dict.fromkeys(cause.settings))
    return sorted(groups.values(), key=lambda cause: -len(cause.names))


def _kind(finding: Finding) -> Kind:
    if finding.verdict == "refused":
        return "refused"
    return "bookkeeping" if finding.bookkeeping else "behaviour"


def summary_lines(found: Sequence[Imported], *, complete: bool) -> Iterator[str]:
    """A line for each cause. Unless `complete`, rare causes and most names are only counted."""
    grouped = causes(found)
    listed = ", ".join if complete else some
    width = len(str(len(found)))
    for kind, heading in _HEADINGS.items():
        own = [cause for cause in grouped if cause.kind == kind]
        shown = own if complete else own[: _CAUSES_SHOWN[kind]]
        if own:
            yield heading
        for cause in shown:
            count = f"{len(cause.names):>{width}}"
            yield f"  {count}  {listed(cause.settings)}: {cause.text} ({listed(cause.names)})"
        if rest := own[len(shown) :]:
            settings = list(dict.fromkeys(key for cause in rest for key in cause.settings))
            yield f"  {'':>{width}}  and {len(rest)} more in the full report: {some(settings)}"


def some(names: Sequence[str]) -> str:
    """The first few names, and the number of the others."""
    more = f" and {len(names) - NAMES_SHOWN} more" if len(names) > NAMES_SHOWN else ""
    return ", ".join(names[:NAMES_SHOWN]) + more
