"""The spellings of a duration."""

import re
lazy from decimal import Decimal

_CHARS_MAX = 1_000
_UNITS_MS = {
    name: size
    for size, names in (
        (1, "ms msec msecs millisecond milliseconds"),
        (1_000, "s sec secs second seconds"),
        (60_000, "m min mins minute minutes"),
        (3_600_000, "h hr hrs hour hours"),
        (86_400_000, "d day days"),
        (604_800_000, "w wk wks week weeks"),
    )
    for name in names.split()
}
_NUMBER = r"\d+(?:\.\d+)?"
_PART = re.compile(rf"({_NUMBER})\s*([A-Za-z]+)")
_PARTS = re.compile(rf"{_PART.pattern}(?:,?\s*(?:and\s+)?{_PART.pattern})*")
_ISO_8601 = re.compile(
    rf"p(?:{_NUMBER}w)?(?:{_NUMBER}d)?(?:t(?=\d)(?:{_NUMBER}h)?(?:{_NUMBER}m)?(?:{_NUMBER}s)?)?"
)


def milliseconds(text: object) -> Decimal | None:
    """Parses `90s`, `1h 30m`, `5 minutes` or `PT5M` exactly. Returns None for anything else.

    Months and years have no fixed length. `5M` is rejected because it often means months.
    """
    if not isinstance(text, str) or len(text) > _CHARS_MAX:
        return None
    text = text.strip()
    if _ISO_8601.fullmatch(text.lower()):
        text = text.lower()[1:].replace("t", "")
    if not _PARTS.fullmatch(text):
        return None
    total = Decimal(0)
    for number, unit in _PART.findall(text):
        if unit == "M" or unit.lower() not in _UNITS_MS:
            return None
        total += Decimal(number) * _UNITS_MS[unit.lower()]
    return total
