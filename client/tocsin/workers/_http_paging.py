"""Recognises a response that has only one page of a list, by its headers.

APIs spell the same few facts in many ways, so names are compared without case, punctuation or a
usual prefix. An unknown header means nothing, because `X-RateLimit-Total` counts no items.
"""

import re
from collections.abc import Iterator, Mapping

from tocsin.workers._http_conditions import decoded

_OTHER_PAGE = re.compile(r"""\brel\s*=\s*["']?[\w ]{0,64}\b(next|prev|previous)\b""", re.I)
_RANGE_START = re.compile(r"(?:\w+[ =])?([0-9]{1,18})-")
_NUMBER = re.compile(r"[0-9]{1,18}")

_PREFIX = re.compile(r"x?(?:wp|ms)?(?:pagination|paging)?")
_THINGS = "(?:item|record|result|element|row)"
_ITEM_COUNT = re.compile(rf"total(?:count|entries|{_THINGS}s)?|(?:total)?{_THINGS}s?count|records")
_PAGE_COUNT = re.compile(r"(?:total)?(?:pages|pages?count)|lastpage")
_NEXT_PAGE = re.compile(
    r"next(?:page)?(?:cursor|token|link|url|offset|range)?|continuation(?:token)?"
    r"|has(?:more|next)(?:pages?)?"
)
_NO_NEXT_PAGE = ("", "0", "-1", "false", "no", "none", "null")


def shortfall(headers: Mapping[str, str], count: int) -> str:
    """What a response with `count` items holds instead of the whole list, or "".

    Args:
        headers: by lower-case name.
    """
    if _OTHER_PAGE.search(headers.get("link", "")):
        return "one of several pages, according to its Link header"
    if found := _of_range(headers.get("content-range", ""), count):
        return f"{found}, according to Content-Range"
    for header, fact, value in _facts(headers):
        if found := _of_fact(fact, value, count):
            return f"{found}, according to {header.title()}"
    return ""


def lacks_total(headers: Mapping[str, str]) -> bool:
    """Whether a response has a range such as `0-999/*`, which may or may not be all items."""
    return headers.get("content-range", "").endswith("/*")


def _of_range(text: str, count: int) -> str:
    start = _RANGE_START.match(text)
    total = text.rpartition("/")[2]
    if found := _of_fact("total", total, count):
        return found
    return "one of several pages" if total == "*" and start and int(start[1]) else ""


def _facts(headers: Mapping[str, str]) -> Iterator[tuple[str, str, str]]:
    """Yields each header with its bare name and value. `X-Pagination` has several, as JSON."""
    for header, text in headers.items():
        if name := _bare(header):
            yield header, name, text
        elif isinstance(members := decoded(text), dict):
            yield from ((header, _bare(key), str(value)) for key, value in members.items())


def _bare(name: str) -> str:
    return _PREFIX.sub("", re.sub(r"[-_]", "", name.lower()), count=1)


def _of_fact(name: str, value: str, count: int) -> str:
    number = int(value) if _NUMBER.fullmatch(value) else 0
    if _ITEM_COUNT.fullmatch(name) and number > count:
        return f"only {count} of {number} items"
    if _PAGE_COUNT.fullmatch(name) and number > 1:
        return f"one of {number} pages"
    if _NEXT_PAGE.fullmatch(name) and value.lower() not in _NO_NEXT_PAGE:
        return "one of several pages"
    return ""
