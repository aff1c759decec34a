"""Removes the passwords of `_secret_forms`, and the keys in URLs, from text that others read."""

import re
import urllib.parse
from collections.abc import Callable, Iterable, Iterator

from tocsin._secret_forms import FORMS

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

_MARKS = {mark for form in FORMS for mark in form.marks}
_LINE_MARKS = {mark.encode() for form in FORMS if form.spans_words for mark in form.marks}
_UNBROKEN = re.compile(rb'[^\s"<>]*')
_UNFINISHED_BYTES_MAX = 4096


def without_passwords(text: str, replace: Callable[[re.Match[str]], str] | None = None) -> str:
    """Masks the password of each URL, connection string, header and known program.

    Args:
        replace: returns what to show for the password, which is the match's first group.
    """

    def masked(found: re.Match[str]) -> str:
        shown = _MASK if replace is None else replace(found)
        return text[found.start() : found.start(1)] + shown + text[found.end(1) : found.end()]

    for pattern in _patterns_for(text):
        text = re.sub(pattern, masked, text, flags=re.ASCII)
    return text


def password_spans(data: bytes) -> Iterator[tuple[int, int]]:
    """The ranges that `without_passwords` would mask."""
    text = data.decode("latin-1")
    for pattern in _patterns_for(text):
        yield from (found.span(1) for found in re.finditer(pattern, text, re.ASCII))


def _patterns_for(text: str) -> list[str]:
    """Most text has no mark, and so costs neither a search nor the compilation of a pattern."""
    found = set(filter(text.lower().__contains__, _MARKS))
    if not found:
        return []
    return [form.pattern for form in FORMS if not found.isdisjoint(form.marks)]


def unfinished_password_start(data: bytes) -> int:
    """The offset from which a stream's last bytes may turn out to be a password, or `len(data)`."""
    backwards = data[: -_UNFINISHED_BYTES_MAX - 1 : -1]
    found = _UNBROKEN.match(backwards)
    last_word = len(data) - (found.end() if found else 0)
    joined = backwards.replace(b"\n\\", b"  ")  # A backslash continues a command's line.
    last_line = len(data) - len(joined.partition(b"\n")[0])
    line = data[last_line:].lower()
    starts = [last_line + line.find(mark) for mark in _LINE_MARKS if mark in line]
    starts.append(data.find(b":", last_word))
    return min((start for start in starts if start >= 0), default=len(data))


def error_without_paths(message: str) -> str:
    """An attempt's error, in which each HTTP URL is only a scheme and a host."""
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
