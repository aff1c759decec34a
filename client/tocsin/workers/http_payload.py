"""The payload of the handler `http`: one request, and what counts as its success.

    {"url": "https://example.com/report?day={{nominal_time}}", "method": "POST",
     "headers": {"Content-Type": "application/json"}, "body": "{\"run\": \"{{run}}\"}",
     "expected_status": ["2xx"], "retryable_status": [408, 425, 429, "5xx"],
     "timeout_s": 30, "redirects_max": 0, "secret_headers": {"Authorization": "api-token"}}

Only `url` is required. Names in double braces are placeholders for the attempt's values. They work
in the URL after the host, in headers and in the body. A URL can also have `{{secret.NAME}}`, or
`{{secret.NAME|raw}}` for a value that is already part of a URL.
"""

import json
import re
import string
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

lazy import idna

from tocsin._secret_names import NAME_RULE, is_secret_name
from tocsin.params import text_of
from tocsin.workers._addresses import matches_host
from tocsin.workers._http_conditions import LENGTH_MAX, AmbiguousValueError, Condition, parse_path
from tocsin.workers._payload_error import PayloadError

HANDLER = "http"
METHODS = frozenset({"DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"})
URL_LENGTH_MAX = 8 * 1024
HEADERS_MAX = 64
HEADER_LENGTH_MAX = 8 * 1024
REDIRECTS_MAX = 10
URL_SECRETS_MAX = 16
TRUSTED_ORIGINS_MAX = 16
FORM_FIELDS_MAX = 16
TIMEOUT_S_MAX = 86_400.0
POLL_INTERVAL_S = 5.0
POLL_INTERVAL_S_MIN = 0.1
POLL_INTERVAL_S_MAX = 3_600.0
OAUTH2_AUTH = ("basic", "post", "basic-raw")
RAW = "|raw"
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
_URL_PLACE = re.compile(r"\{\{\s*([A-Za-z_]*|(?:secret|response)\.[^{}\s]*)\s*\}\}")
_URL_START = re.compile(r"^(\w+://)?(?:[^/?#]*@)?([^/?#]*[/?#]?)(.?)", re.DOTALL)
_LIKE_SECRET = re.compile(r"\{\{\s*secrets?\.")
_ORIGIN = re.compile(r"(https?://)(\*\.(?=[^.]+\.[^.:/]))?([^*/?#]{1,300})/?")
_FORM_FIELD = re.compile(r"form\.(?!(?:client_id|client_secret|password)$)[\w.:-]{1,128}", re.ASCII)
_POLL_STATUSES = re.compile(r"(?!.*202)[2-5]\d\d( ?\| ?[2-5]\d\d){0,15}", re.ASCII)
_STATUS_CLASS = re.compile(r"[1-5]xx")
_HOST_LABELS = re.compile(r"([\w-]{1,63}\.)*[\w-]{1,63}\.?", re.ASCII)
_NO_BODY = frozenset({"GET", "HEAD"})
_OAUTH2_REQUIRED = ("token_url", "client_id", "secret_name")
_OAUTH2_KEYS = (*_OAUTH2_REQUIRED, "scope", "audience", "resource", "auth")
_STATUS_URL_SOURCES = ("poll_url_json", "poll_url_header", "poll_url")
_POLL_SETTINGS = ("poll_fail", "poll_interval_s", *_STATUS_URL_SOURCES)
# A key that is present can require a worker feature, and would change the bytes of stored jobs.
_OMITTED_IF_UNSET = (
    *("secret_headers", "timeout_s", "oauth2", "expect_text", "expect_json", "poll_until"),
    *_POLL_SETTINGS,
    "trusted_origins",
    "parts_url",
)
_CONDITION = "PATH=VALUE, such as ok=true or jobs.0.state=done|skipped, or PATH is present|absent"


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
            and optionally `scope`, `audience`, `resource`, `form.NAME` for any other field of
            the token request, and `auth` (`basic`, `basic-raw` or `post`).
        expect_text: text that the final response must contain.
        expect_json: a condition that it must meet, such as `ok=true`.
        poll_until: follows a 202 to its status URL, until that meets this condition or returns
            this status, or one of up to 16, as in `200|204`.
        poll_fail: the condition or status with which the polled work has failed.
        poll_interval_s: between polls, seconds; None: 5.
        poll_url_json: the path of the status URL in the body of the 202; None: use its headers.
        poll_url_header: the header of the 202 that holds the status URL; None: the usual ones.
        poll_url: a template for the status URL, such as `/exports/{{response.id}}`.
        trusted_origins: further origins, such as `https://*.example.com`, that get the job's
            credentials in redirects and polls.
        parts_url: answers a GET with the names of each run's parts, as a JSON array. It is a path
            from `/`, or a URL at the origin of `url` or at a trusted one.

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
    poll_url_header: str | None = None
    poll_url: str | None = None
    trusted_origins: Sequence[str] = ()
    parts_url: str | None = None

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
        self._check_status_url()
        self._check_origins()
        self._check_parts_url()
        self._check_url_secrets()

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

    def trusts(self, url: str) -> bool:
        """Whether the job allows its credentials at a URL's origin."""
        scheme, host, port = origin = origin_of(url)
        return origin == origin_of(self.url) or any(
            (each[0], each[2]) == (scheme, port) and matches_host(host, [each[1]])
            for each in map(origin_pattern, self.trusted_origins)
        )

    def _urls(self) -> dict[str, str]:
        """The templates that can use secrets, by their field."""
        token_url = self.oauth2.get("token_url", "")
        return {
            "url": self.url,
            "poll_url": self.poll_url or "",
            "oauth2": token_url,
            "parts_url": self.parts_url or "",
        }

    def url_secrets(self, suffix: str = "") -> list[str]:
        """The names of the secrets that the URLs use, or only of those with a suffix."""
        places = places_in(" ".join(self._urls().values()), "secret.")
        return [each.removesuffix(RAW) for each in places if each.endswith(suffix)]

    def has_unexpanded_secret(self) -> bool:
        """Whether text that looks like a secret's placeholder would be sent as it is."""
        urls = (_URL_PLACE.sub("", url) for url in self._urls().values())
        return any(map(_LIKE_SECRET.search, (*urls, self.body or "", *self.headers.values())))

    def _check_url_secrets(self) -> None:
        for key, url in self._urls().items():
            names = [each.removesuffix(RAW) for each in places_in(url, "secret.")]
            if not all(map(is_secret_name, names)):
                raise HttpPayloadError(f"expected {NAME_RULE} after `secret.`", key)
            if len(names) > URL_SECRETS_MAX:
                raise HttpPayloadError(f"expected at most {URL_SECRETS_MAX} secrets in a URL", key)

    def _check_origins(self) -> None:
        origins = self.trusted_origins
        allowed = f"up to {TRUSTED_ORIGINS_MAX} origins, such as https://eu.example.com or "
        error = HttpPayloadError(f"expected {allowed}https://*.example.com", "trusted_origins")
        if not isinstance(origins, list | tuple) or len(origins) > TRUSTED_ORIGINS_MAX:
            raise error
        try:
            for origin in origins:
                origin_pattern(origin)
        except TypeError, ValueError:
            raise error from None
        object.__setattr__(self, "trusted_origins", tuple(origins))

    def _check_parts_url(self) -> None:
        if self.parts_url is None:
            return
        url = self.absolute(str(self.parts_url))
        try:
            is_trusted = self.trusts(url)
        except HttpPayloadError as error:
            raise HttpPayloadError(error.problem, "parts_url") from None
        if not is_trusted:
            raise HttpPayloadError(
                "it gets the job's credentials, so use the origin of url, or add its own to "
                "trusted_origins",
                "parts_url",
            )

    def _check_status_url(self) -> None:
        given = [key for key in _STATUS_URL_SOURCES if getattr(self, key) is not None]
        if len(given) > 1:
            raise HttpPayloadError(f"give only one of {' and '.join(given)}", given[-1])
        name, template = self.poll_url_header, self.poll_url
        if name is not None and not (isinstance(name, str) and _HEADER_NAME.fullmatch(name)):
            raise _wrong("poll_url_header", name, "a valid header name")
        if template is None:
            return
        try:
            scheme = check_url(self.status_template()).scheme
            for path in places_in(template, "response."):
                parse_path(path)
            if "{{" in _URL_PLACE.sub("", template):
                raise ValueError("an unknown placeholder")
        except ValueError:
            raise HttpPayloadError(
                f"expected a URL or a path from / of at most {URL_LENGTH_MAX} characters, with "
                "placeholders only after the host, such as /exports/{{response.id}}",
                "poll_url",
            ) from None
        if (check_url(self.url).scheme, scheme) == ("https", "http"):
            raise HttpPayloadError("expected https, because url has it", "poll_url")

    def status_template(self) -> str:
        """`poll_url` as an absolute URL, so that no value in it can choose the host."""
        return self.absolute(str(self.poll_url))

    def absolute(self, template: str) -> str:
        """Puts the origin of `url` before a path from `/`. Other text is returned unchanged."""
        if not re.match("/(?!/)", template):
            return template
        parts = check_url(self.url)
        return f"{parts.scheme}://{parts.netloc}{template}"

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
            if key not in _OAUTH2_KEYS and not _FORM_FIELD.fullmatch(str(key)):
                others = "or form.NAME for a field that is not a credential"
                raise _wrong("oauth2", key, f"one of the keys {keys}, {others}")
            if not (isinstance(value, str) and 0 < len(value) <= URL_LENGTH_MAX):
                raise HttpPayloadError(
                    f"{key} must be text of 1 to {URL_LENGTH_MAX} characters", "oauth2"
                )
            if not value.isprintable() or _PLACE.search(value):
                raise HttpPayloadError(f"{key} must be one line, without placeholders", "oauth2")
        form = [key for key in settings if key not in _OAUTH2_KEYS]
        if len(form) > FORM_FIELDS_MAX:
            raise HttpPayloadError(f"expected at most {FORM_FIELDS_MAX} form fields", "oauth2")
        for key in form:
            if key.removeprefix("form.") in settings or _LIKE_SECRET.search(settings[key]):
                raise HttpPayloadError(f"{key} cannot repeat a key or use a secret", "oauth2")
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
        if settings.get("auth", "basic") not in OAUTH2_AUTH:
            raise HttpPayloadError("auth must be basic-raw, basic or post", "oauth2")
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
            if statuses := poll_statuses(value):
                text = "|".join(map(str, statuses))
                object.__setattr__(self, key, text if statuses[1:] else statuses[0])
            else:
                expected = f"a status other than 202, up to 16 as in 200|204, or {_CONDITION}"
                _check_text(key, value, Condition.parse, expected)
        _check_text("poll_url_json", self.poll_url_json, parse_path, "a path, such as links.status")
        if (seconds := self.poll_interval_s) is not None:
            if not (_is_number(seconds) and POLL_INTERVAL_S_MIN <= seconds <= POLL_INTERVAL_S_MAX):
                limits = f"{POLL_INTERVAL_S_MIN:g} to {POLL_INTERVAL_S_MAX:g} seconds"
                raise _wrong("poll_interval_s", seconds, limits)
            object.__setattr__(self, "poll_interval_s", float(seconds))


def poll_statuses(value: object) -> list[int]:
    """The statuses that `poll_until` or `poll_fail` names. Empty for a condition on the body."""
    found = _POLL_STATUSES.fullmatch(str(value))
    return list(map(int, found[0].split("|"))) if found else []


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
        raise _wrong_url(url, allowed)
    plain = _URL_PLACE.sub("x", url)
    if not plain.isprintable() or " " in plain:
        raise _wrong_url(url, f"{allowed}; percent-encode other characters")
    try:
        parts = urllib.parse.urlsplit(url)
        port = parts.port
    except ValueError:
        raise _wrong_url(url, "a valid host name and port") from None
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
        raise _wrong_url(url, allowed)
    if "@" in parts.netloc:
        raise _wrong_url(url, "no user name or password; send credentials in a header")
    if "{" in parts.netloc or "}" in parts.netloc:
        raise _wrong_url(url, "a host without placeholders")
    _check_places("url", url)
    try:
        netloc = _ascii_netloc(parts.netloc)
    except ValueError:
        raise _wrong_url(url, "a valid host name") from None
    return parts._replace(netloc=netloc, path=quoted(parts.path), query=quoted(parts.query))


def origin_pattern(origin: str) -> tuple[str, str, int]:
    """The scheme, host or `*.domain`, and port of a trusted origin. Raises ValueError."""
    if not (found := _ORIGIN.fullmatch(origin)):
        raise ValueError("not an origin")
    scheme, host, port = origin_of(found[1] + found[3])
    return scheme, (found[2] or "") + host, port


def origin_of(url: str) -> tuple[str, str, int]:
    """The scheme, host and port of a URL. Raises HttpPayloadError."""
    parts = check_url(url)
    default_port = 443 if parts.scheme == "https" else 80
    return parts.scheme, parts.hostname or "", parts.port or default_port


def quoted(text: str | bytes) -> str:
    """Percent-encodes whatever is not visible ASCII, and keeps existing escapes."""
    return urllib.parse.quote(text, safe=string.punctuation)


def quoted_raw(text: str) -> str:
    """As `quoted`, but the text cannot start a fragment or a placeholder."""
    return re.sub("[#{}]", lambda found: urllib.parse.quote(found[0]), quoted(text))


def _ascii_netloc(netloc: str) -> str:
    if netloc.startswith("[") and netloc.isascii():
        return netloc
    host, colon, port = netloc.partition(":")
    host = urllib.parse.unquote(host)
    if not host.isascii():
        host = idna.encode(host, uts46=True).decode()
    if not _HOST_LABELS.fullmatch(host):
        raise ValueError(host)
    return host + colon + port


def filled(text: str, values: Mapping[str, str], *, in_url: bool = False) -> str:
    """Fills in the placeholders, in one pass. With `in_url`, their values are percent-encoded.

    Only a URL takes secrets and a response's values. The latter keep their slashes in a path.
    """

    def value(place: re.Match[str]) -> str:
        if place[1].startswith("secret.") and place[1].endswith(RAW):
            return quoted_raw(values[place[1].removesuffix(RAW)])
        if "." in place[1] and place[1] not in values:
            return place[0]
        found = values[place[1]]
        is_path = place[1].startswith("response.") and "?" not in text[: place.start()]
        return urllib.parse.quote(found, safe="/" if is_path else "") if in_url else found

    return (_URL_PLACE if in_url else _PLACE).sub(value, text)


def places_in(url: str, prefix: str) -> list[str]:
    """What follows a prefix such as `secret.` in the placeholders of a URL, without repeats."""
    places = dict.fromkeys(_URL_PLACE.findall(url))
    return [place.removeprefix(prefix) for place in places if place.startswith(prefix)]


def with_params(
    url: str, body: bytes | None, params: Mapping[str, Any]
) -> tuple[str, bytes | None]:
    """Adds parameters as fields of a body that is a JSON object, or else as query values."""
    try:
        fields = json.loads(body or b"")
    except ValueError, RecursionError:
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


def _wrong_url(url: object, expected: str) -> HttpPayloadError:
    """Quotes only the scheme and host, because the rest can hold a key."""
    if isinstance(url, str):
        scheme, host, rest = _URL_START.findall(url[:URL_LENGTH_MAX])[0]
        url = scheme + host + (rest and "...")
    return _wrong("url", url, expected)


def _wrong(where: str, got: object, expected: str) -> HttpPayloadError:
    shown = repr(got)
    if len(shown) > 100:
        shown = f"{shown[:97]}..."
    return HttpPayloadError(f"got {shown}, expected {expected}", where)
