"""Removes the parts of URLs that can hold a key from text that is logged or sent elsewhere."""

from __future__ import annotations

import re
import urllib.parse
from collections.abc import Iterable

ECHO_LENGTH_MIN = 6  # of a query value or path segment that is masked where it stands alone
ECHOES_MAX = 64  # such values of one URL

_MASK = "***"
# The slashes can be escaped, as in JSON.
_URL = re.compile(r"(https?:\\?/\\?/[^\s\"<>]*)", re.IGNORECASE)
_ORIGIN = re.compile(r"(\w+:\\?/\\?/)(?:[^/?#]*@)?([^/?#\\']*)")
_QUERY = re.compile(r"\?[\w.%-]{1,64}=[^\s\"<>]*")
_WORDS = re.compile(r"[a-z]{1,12}([_-][a-z]{1,12}){0,2}")
_PUNCTUATION = ".,:;')"
# The HTTP worker's errors name the request like this. Before 0.6.0 they had its whole URL.
_REQUEST = re.compile(r"\b(?:DELETE|GET|HEAD|OPTIONS|PATCH|POST|PUT) (https?://\S+?):?(?!\S)")
_CUT_REQUEST = re.compile(r"(?<=\[\.\.\.\]\s)\S+(?= returned \d{3})")


def error_without_paths(message: str) -> str:
    """An attempt's error, in which each URL is only a scheme and a host."""
    # A node converts the events of a whole summary at once, so most must be cheap.
    if "[...]" in message:
        message = _CUT_REQUEST.sub(_MASK, message)
    if not any(mark in message for mark in ("://", ":\\/", "?")):
        return message
    request = _REQUEST.search(message)
    return without_paths(message, [request[1]] if request else [])


def without_paths(text: str, urls: Iterable[str] = ()) -> str:
    """Cuts each URL after its host, and masks queries.

    Args:
        urls: requested URLs. Their parts are masked too, because error pages often repeat them.
    """
    echoes: set[str] = set()
    for url in urls:
        if re.search('["<>]', url):  # `_URL` would end there
            text = text.replace(url, _origin(url))
        echoes |= _echoes(url)
    parts = _URL.split(text)
    parts[1::2] = map(_origin, parts[1::2])
    for echo in sorted(echoes, key=lambda each: (-len(each), each)):
        parts[::2] = [part.replace(echo, _MASK) for part in parts[::2]]
    return _QUERY.sub(f"?{_MASK}", "".join(parts))


def _origin(url: str) -> str:
    """Keeps the punctuation that follows a URL in a sentence."""
    bare = url.rstrip(_PUNCTUATION)
    found = _ORIGIN.match(bare)
    return found[1] + found[2] + url[len(bare) :] if found else url


def _echoes(url: str) -> set[str]:
    path, _, query = _ORIGIN.sub("", url.partition("#")[0], count=1).partition("?")
    values = [pair.partition("=")[2] or pair for pair in query.split("&")]
    values += [segment for segment in path.split("/") if not _WORDS.fullmatch(segment)]
    found = [each for each in values if len(each) >= ECHO_LENGTH_MIN][:ECHOES_MAX]
    found += [each for each in (path, query and f"{path}?{query}") if len(each) > 1]
    return {
        form
        for each in found
        for form in (each, urllib.parse.unquote(each), each.replace("/", "\\/"))
    }
