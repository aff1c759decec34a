"""The payload of the handler `http`: one request, and what counts as its success.

    {"url": "https://example.com/report?day={{nominal_time}}", "method": "POST",
     "headers": {"Content-Type": "application/json"}, "body": "{\"run\": \"{{run}}\"}",
     "expected_status": ["2xx"], "retryable_status": [408, 425, 429, "5xx"],
     "timeout_s": 30, "redirects_max": 0, "secret_headers": {"Authorization": "api-token"}}

Only `url` is required. Names in double braces are placeholders for the attempt's values. They work
in the URL after the host, in headers and in the body.
"""

from __future__ import annotations

import json
import re
import string
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tocsin._secret_names import NAME_RULE, is_secret_name
from tocsin.params import text_of
from tocsin.workers._http_conditions import LENGTH_MAX, AmbiguousValueError, Condition, parse_path
from tocsin.workers._payload_error import PayloadError

HANDLER = "http"
METHODS = frozenset({"DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"})
URL_LENGTH_MAX = 8 * 1024
HEADERS_MAX = 64
HEADER_LENGTH_MAX = 8 * 1024
REDIRECTS_MAX = 10
TIMEOUT_S_MAX = 86_400.0
POLL_INTERVAL_S = 5.0
POLL_INTERVAL_S_MIN = 0.1
POLL_INTERVAL_S_MAX = 3_600.0
PLACES = frozenset(
    {
        "attempt",
        "covers_from",
        "covers_to",
        "due_time",
        "fencing_token",
        "handler",
        "idempotency_key",
        "job",
        "max_attempts",
        "nominal_time",
        "host",
        "part",
        "part_count",
        "part_index",
        "queue",
        "run",
        "upstream_run",
    }
)

# Headers that a job cannot set: the worker's own, and those that control message framing.
_OWN_HEADERS = frozenset(
    {
        "connection",
        "content-length",
        "expect",
        "host",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]{1,128}")
_PLACE = re.compile(r"\{\{\s*([A-Za-z_]*)\s*\}\}")
_STATUS_CLASS = re.compile(r"[1-5]xx")
_HOST_LABELS = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
_NO_BODY = frozenset({"GET", "HEAD"})
_OAUTH2_REQUIRED = ("token_url", "client_id", "secret_name")
_OAUTH2_KEYS = (*_OAUTH2_REQUIRED, "scope", "audience", "auth")
_POLL_SETTINGS = ("poll_fail", "poll_interval_s", "poll_url_json")
# Older workers reject unknown keys, and 0.1.0 a null timeout.
_OMITTED_IF_UNSET = (
    *("secret_headers", "timeout_s", "oauth2", "expect_text", "expect_json", "poll_until"),
    *_POLL_SETTINGS,
)
_CONDITION = "PATH=VALUE, such as ok=true or jobs.0.state=done|skipped"


class HttpPayloadError(PayloadError):
    """An HTTP job's payload is invalid. The message names the field and what was expected."""


@dataclass(frozen=True, kw_only=True)
class HttpPayload:
    """One request, validated on construction.

    Attributes:
        expected_status: statuses that mean success: numbers, or classes such as "2xx".
        retryable_status: failure statuses that allow a retry.
        timeout_s: for the whole request with its redirects, seconds. With None, or without the key
            in JSON, only the attempt timeout applies.
        redirects_max: how many are followed; 0: a redirect is an answer like any other.
        secret_headers: by header, the name of the worker's secret that holds its value.
        oauth2: client credentials for a bearer token: `token_url`, `client_id` and `secret_name`,
            and optionally `scope`, `audience` and `auth` (`basic` or `post`).
        expect_text: text that the final response must contain.
        expect_json: a condition that it must meet, such as `ok=true`.
        poll_until: follows a 202 to its status URL, until that meets this condition or returns
            this status.
        poll_fail: the condition or status with which the polled work has failed.
        poll_interval_s: between polls, seconds; None: 5.
        poll_url_json: the path of the status URL in the body of the 202; None: use its headers.

    Raises:
        HttpPayloadError: a field is invalid.
    """

    url: str
    method: str = "GET"
    headers: Mapping[str, str] = field(default_factory=dict)
    body: str | None = None
    expected_status: Sequence[int | str] = ("2xx",)
    retryable_status: Sequence[int | str] = (408, 425, 429, "5xx")
    timeout_s: float | None = 30.0
    redirects_max: int = 0
    secret_headers: Mapping[str, str] = field(default_factory=dict)
    oauth2: Mapping[str, str] = field(default_factory=dict)
    expect_text: str | None = None
    expect_json: str | None = None
    poll_until: int | str | None = None
    poll_fail: int | str | None = None
    poll_interval_s: float | None = None
    poll_url_json: str | None = None

    def __post_init__(self) -> None:
        check_url(self.url)
        if self.method not in METHODS:
            raise _wrong("method", self.method, f"one of {', '.join(sorted(METHODS))}")
        _check_headers("headers", self.headers)
        self._check_secret_headers()
        if self.body is not None:
            if not isinstance(self.body, str):
                raise _wrong("body", self.body, "text")
            if self.method in _NO_BODY:
                raise _wrong("body", self.body, f"none with method {self.method}")
            _check_places("body", self.body)
        _check_statuses("expected_status", self.expected_status)
        _check_statuses("retryable_status", self.retryable_status)
        if self.timeout_s is not None and not (
            _is_number(self.timeout_s) and 0 < self.timeout_s <= TIMEOUT_S_MAX
        ):
            raise _wrong("timeout_s", self.timeout_s, f"above 0, at most {TIMEOUT_S_MAX:g}")
        if type(self.redirects_max) is not int or not 0 <= self.redirects_max <= REDIRECTS_MAX:
            raise _wrong("redirects_max", self.redirects_max, f"0 to {REDIRECTS_MAX}")
        if self.oauth2 != {}:
            self._check_oauth2()
        self._check_expectations()
        self._check_polling()

    @classmethod
    def from_json_bytes(cls, data: bytes) -> HttpPayload:
        """Reads a payload. Raises HttpPayloadError."""
        try:
            value = json.loads(data)
        except (ValueError, RecursionError) as error:
            raise HttpPayloadError(f"the payload is not JSON: {error}") from None
        if not isinstance(value, dict):
            raise HttpPayloadError("the payload is not a JSON object")
        unknown = sorted(set(value) - set(cls.__dataclass_fields__))
        if unknown:
            known = ", ".join(sorted(cls.__dataclass_fields__))
            raise HttpPayloadError(f"unknown field; valid fields: {known}", unknown[0])
        if "url" not in value:
            raise HttpPayloadError("required field is missing", "url")
        value.setdefault("timeout_s", None)
        return cls(**value)

    def to_json_bytes(self) -> bytes:
        """Encodes the payload. Equal payloads give equal bytes."""
        value: dict[str, Any] = {
            name: getattr(self, name) for name in sorted(self.__dataclass_fields__)
        }
        value["headers"] = dict(self.headers)
        value["secret_headers"] = dict(self.secret_headers)
        value["oauth2"] = dict(self.oauth2)
        for name in _OMITTED_IF_UNSET:
            if not value[name]:
                del value[name]
        for name in ("expected_status", "retryable_status"):
            value[name] = list(value[name])
        return json.dumps(value, ensure_ascii=False, sort_keys=True).encode()

    def is_expected(self, status: int) -> bool:
        return _has(self.expected_status, status)

    def is_retryable(self, status: int) -> bool:
        return _has(self.retryable_status, status)

    def _check_secret_headers(self) -> None:
        if not isinstance(self.secret_headers, Mapping) or not all(
            map(is_secret_name, self.secret_headers.values())
        ):
            # Not quoted: a common mistake is to give the value instead of its name.
            raise HttpPayloadError(f"expected {NAME_RULE} for each header", "secret_headers")
        _check_headers("secret_headers", self.secret_headers)
        plain = {name.lower() for name in self.headers}
        for name in self.secret_headers:
            if name.lower() in plain:
                raise HttpPayloadError(f"{name} is also given as a plain header", "secret_headers")

    def _check_oauth2(self) -> None:
        """No error quotes a value, which could be the secret itself."""
        settings, keys = self.oauth2, ", ".join(_OAUTH2_KEYS)
        if not isinstance(settings, Mapping):
            raise HttpPayloadError(f"expected an object with the keys {keys}", "oauth2")
        for key, value in settings.items():
            if key not in _OAUTH2_KEYS:
                raise _wrong("oauth2", key, f"one of the keys {keys}")
            if not (isinstance(value, str) and 0 < len(value) <= URL_LENGTH_MAX):
                raise HttpPayloadError(
                    f"{key} must be text of 1 to {URL_LENGTH_MAX} characters", "oauth2"
                )
            if not value.isprintable() or _PLACE.search(value):
                raise HttpPayloadError(f"{key} must be one line, without placeholders", "oauth2")
        if missing := [key for key in _OAUTH2_REQUIRED if key not in settings]:
            is_joined = any(f"{key}=" in text for key in missing for text in settings.values())
            advice = "; give each key separately" if is_joined else ""
            raise HttpPayloadError(f"missing {', '.join(missing)}{advice}", "oauth2")
        try:
            check_url(settings["token_url"])
        except HttpPayloadError:
            raise HttpPayloadError(
                "token_url must be an http or https URL without a user name or password", "oauth2"
            ) from None
        if not is_secret_name(settings["secret_name"]):
            raise HttpPayloadError(f"secret_name must be {NAME_RULE}", "oauth2")
        if settings.get("auth", "basic") not in ("basic", "post"):
            raise HttpPayloadError("auth must be basic or post", "oauth2")
        if "authorization" in map(str.lower, (*self.headers, *self.secret_headers)):
            raise HttpPayloadError("cannot be used with an Authorization header", "oauth2")

    def _check_expectations(self) -> None:
        _check_text("expect_text", self.expect_text, str, "text")
        _check_text("expect_json", self.expect_json, Condition.parse, _CONDITION)
        for key in ("expect_text", "expect_json"):
            if getattr(self, key) and self.method == "HEAD" and self.poll_until is None:
                raise HttpPayloadError("the response to HEAD has no body", key)

    def _check_polling(self) -> None:
        """Also gives each number one form, so that equal settings have equal bytes."""
        for key in _POLL_SETTINGS:
            if self.poll_until is None and getattr(self, key) is not None:
                raise HttpPayloadError("needs poll_until", key)
        for key in ("poll_until", "poll_fail"):
            value = getattr(self, key)
            if value is not None and re.fullmatch("(?!202)[2-5][0-9][0-9]", str(value)):
                object.__setattr__(self, key, int(value))
            else:
                _check_text(
                    key, value, Condition.parse, f"a status other than 202, or {_CONDITION}"
                )
        _check_text("poll_url_json", self.poll_url_json, parse_path, "a path, such as links.status")
        if (seconds := self.poll_interval_s) is not None:
            if not (_is_number(seconds) and POLL_INTERVAL_S_MIN <= seconds <= POLL_INTERVAL_S_MAX):
                limits = f"{POLL_INTERVAL_S_MIN:g} to {POLL_INTERVAL_S_MAX:g} seconds"
                raise _wrong("poll_interval_s", seconds, limits)
            object.__setattr__(self, "poll_interval_s", float(seconds))


def _check_text(key: str, text: object, parse: Callable[[str], object], expected: str) -> None:
    if text is None:
        return
    if not isinstance(text, str) or not text:
        raise _wrong(key, text, expected)
    if len(text) > LENGTH_MAX or _PLACE.search(text):
        raise _wrong(key, text, f"at most {LENGTH_MAX} characters, without placeholders")
    try:
        text.encode()
        parse(text)
    except AmbiguousValueError as error:
        raise _wrong(key, text, str(error)) from None
    except ValueError:
        raise _wrong(key, text, expected) from None


def _check_headers(key: str, headers: object) -> None:
    if not isinstance(headers, Mapping):
        raise _wrong(key, headers, "an object with string values")
    if len(headers) > HEADERS_MAX:
        raise _wrong(key, f"{len(headers)} headers", f"at most {HEADERS_MAX}")
    for name, value in headers.items():
        where = f"{key}.{name}"
        if not isinstance(name, str) or not _HEADER_NAME.fullmatch(name):
            raise _wrong(key, name, "a valid header name")
        if name.lower() in _OWN_HEADERS or name.lower().startswith("tocsin-"):
            raise _wrong(where, value, "none: the worker sets this header itself")
        if not isinstance(value, str) or not is_header_text(value):
            raise _wrong(
                where, value, f"at most {HEADER_LENGTH_MAX} Latin-1 characters on one line"
            )
        _check_places(where, value)


def check_url(url: object) -> urllib.parse.SplitResult:
    """The parts of a URL that may be called, encoded as ASCII. Raises HttpPayloadError."""
    allowed = f"an http or https URL of at most {URL_LENGTH_MAX} printable characters"
    if not isinstance(url, str) or len(url) > URL_LENGTH_MAX:
        raise _wrong("url", url, allowed)
    plain = _PLACE.sub("x", url)
    if not plain.isprintable() or " " in plain:
        raise _wrong("url", url, f"{allowed}; percent-encode other characters")
    try:
        parts = urllib.parse.urlsplit(url)
        port = parts.port
    except ValueError as error:
        raise HttpPayloadError(f"got {url!r}: {error}", "url") from None
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
        raise _wrong("url", url, allowed)
    if "@" in parts.netloc:
        raise _wrong("url", url, "no user name or password; send credentials in a header")
    if "{" in parts.netloc or "}" in parts.netloc:
        raise _wrong("url", url, "a host without placeholders")
    _check_places("url", url)
    try:
        netloc = _ascii_netloc(parts.netloc)
    except ValueError:
        raise _wrong("url", url, "a valid host name") from None
    return parts._replace(netloc=netloc, path=quoted(parts.path), query=quoted(parts.query))


def quoted(text: str | bytes) -> str:
    """Percent-encodes whatever is not visible ASCII, and keeps existing escapes."""
    return urllib.parse.quote(text, safe=string.punctuation)


def _ascii_netloc(netloc: str) -> str:
    if netloc.startswith("[") and netloc.isascii():
        return netloc
    host, colon, port = netloc.partition(":")
    host = urllib.parse.unquote(host)
    if not host.isascii():
        import idna  # noqa: PLC0415 - large tables that few URLs need

        host = idna.encode(host, uts46=True).decode()
    if not _HOST_LABELS.fullmatch(host):
        raise ValueError(host)
    return host + colon + port


def filled(text: str, values: Mapping[str, str], *, in_url: bool = False) -> str:
    """Fills in the placeholders. With `in_url`, their values are percent-encoded."""

    def value(place: re.Match[str]) -> str:
        found = values[place[1]]
        return urllib.parse.quote(found, safe="") if in_url else found

    return _PLACE.sub(value, text)


def with_params(
    url: str, body: bytes | None, params: Mapping[str, Any]
) -> tuple[str, bytes | None]:
    """Adds parameters as fields of a body that is a JSON object, or else as query values."""
    try:
        fields = json.loads(body or b"")
    except (ValueError, RecursionError):
        fields = None
    if isinstance(fields, dict):
        return url, json.dumps({**fields, **params}).encode()
    base, _, query = url.partition("#")[0].partition("?")
    kept = [
        pair
        for pair in query.split("&")
        if pair and urllib.parse.unquote_plus(pair.partition("=")[0]) not in params
    ]
    added = [f"{name}={urllib.parse.quote(text_of(params[name]), safe='')}" for name in params]
    return f"{base}?{'&'.join(kept + added)}", body


def _check_places(where: str, text: str) -> None:
    for place in _PLACE.finditer(text):
        if place[1] not in PLACES:
            raise _wrong(where, place[0], f"one of {', '.join(sorted(PLACES))} in double braces")


def _check_statuses(where: str, statuses: object) -> None:
    allowed = 'a list of numbers from 100 to 599 and of classes such as "2xx"'
    if isinstance(statuses, str) or not isinstance(statuses, Sequence):
        raise _wrong(where, statuses, allowed)
    for status in statuses:
        is_class = isinstance(status, str) and _STATUS_CLASS.fullmatch(status)
        if not is_class and not (type(status) is int and 100 <= status <= 599):
            raise _wrong(where, status, allowed)


def _has(statuses: Sequence[int | str], status: int) -> bool:
    return status in statuses or f"{status // 100}xx" in statuses


def is_header_text(value: str) -> bool:
    try:
        value.encode("latin-1")
    except UnicodeEncodeError:
        return False
    return len(value) <= HEADER_LENGTH_MAX and not re.search(r"[\x00-\x08\x0a-\x1f\x7f]", value)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _wrong(where: str, got: object, expected: str) -> HttpPayloadError:
    shown = repr(got)
    if len(shown) > 100:
        shown = f"{shown[:97]}..."
    return HttpPayloadError(f"got {shown}, expected {expected}", where)
