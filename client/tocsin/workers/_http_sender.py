"""Sends the requests of one attempt, and turns their failures into masked errors."""

from __future__ import annotations

import contextlib
import email.utils
import http.client
import json
import re
import ssl
import time
import urllib.parse
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import httpcore

from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent
from tocsin.worker._attempt import PAYLOAD_INVALID
from tocsin.worker._secrets import PART_LENGTH_MIN, Masker
from tocsin.workers._addresses import AddressRefused
from tocsin.workers._blocking import call_until_stopped
from tocsin.workers._http_transport import Response, Transport
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError, check_url, quoted

ERROR_BODY_BYTES = 1024  # response bytes shown with an error
RETRY_AFTER_MAX = timedelta(hours=24)
STOP_MARGIN_S = 1.0  # lets the attempt timeout be reported as such
BASE_HEADERS = {"User-Agent": "tocsin-worker", "Accept-Encoding": "identity"}

_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_TIMEOUT_S_MAX = 366 * 86_400.0  # sockets and locks reject an infinite timeout
_LEARNED_MAX = 100  # masked values, such as the tokens of a long attempt
_FAILURES = (
    OSError,
    httpcore.NetworkError,
    httpcore.ProtocolError,
    httpcore.ProxyError,
    httpcore.TimeoutException,
)
_FOR_ONE_ORIGIN = frozenset({"authorization", "cookie", "proxy-authorization"})


@dataclass(frozen=True)
class Request:
    """A request to send.

    Attributes:
        is_trusted: whether it may carry credentials. That ends for good at another origin.
        hides_query: whether messages omit its query, which can be a server's signature.
    """

    method: str
    url: str
    headers: Mapping[str, str] = field(repr=False)
    body: bytes | None = field(default=None, repr=False)
    is_trusted: bool = True
    hides_query: bool = False


class Sender:
    """Its methods raise AttemptFailed, or ControlFlow once the attempt must stop.

    Args:
        transport: makes a transport with a timeout in seconds.
        secrets: values to mask.
        host_only: whether errors omit the path and query of URLs.
    """

    def __init__(
        self,
        context: Context,
        payload: HttpPayload,
        transport: Callable[[float], Transport],
        secrets: Iterable[str],
        *,
        host_only: bool,
    ) -> None:
        self.context = context
        self.payload = payload
        self._transport = transport
        self._host_only = host_only
        self._secrets = list(secrets)
        self._learned: list[str] = []
        self._masker = Masker(_spellings(self._secrets))
        self._began = time.monotonic()

    def follow(
        self, send: Callable[[Request], Response], request: Request
    ) -> tuple[Request, Response]:
        """Sends a request and its redirects within one `timeout_s`. Returns the last exchange."""
        self._began, limit = time.monotonic(), self.payload.redirects_max
        for _ in range(limit + 1):
            response = send(request)
            if limit == 0 or not _location(response):
                return request, response
            request = self._redirected(request, response)
        raise Permanent(
            f"more than {limit} redirects (redirects_max); the next is to "
            f"{self.display(request.url)}",
            kind="bad-redirect",
        )

    def remaining_s(self) -> float:
        """The time left for the current call of `follow`."""
        deadline = self._began + (self.payload.timeout_s or _TIMEOUT_S_MAX)
        return min(deadline - time.monotonic(), self.context.remaining() + STOP_MARGIN_S)

    def send(self, request: Request) -> Response:
        """Sends one request. Its connection is released however this ends."""
        timeout_s = self.remaining_s()
        transport = self._transport(timeout_s)
        try:
            return call_until_stopped(
                self.context,
                lambda: transport.send(request.method, request.url, request.headers, request.body),
                timeout_s,
            )
        except AddressRefused as error:
            raise Permanent(self.mask(str(error)), kind="address-refused") from None
        except HttpPayloadError as error:  # placeholders made the URL too long
            raise Permanent(str(error), kind=PAYLOAD_INVALID) from None
        except _FAILURES as error:
            # The cause is dropped because its text is not masked.
            raise self._failure(request, error, transport) from None
        finally:
            transport.abort()

    def _redirected(self, request: Request, response: Response) -> Request:
        target = self.resolve(request.url, _location(response))
        dropped: set[str] = set()
        if origin_of(target) != origin_of(request.url):
            request = replace(request, is_trusted=False)
            dropped.update(_FOR_ONE_ORIGIN, map(str.lower, self.payload.secret_headers))
        if _becomes_get(request.method, response.status):
            request = replace(request, method="GET", body=None)
            dropped.update(n for n in map(str.lower, request.headers) if n.startswith("content-"))
        headers = {n: text for n, text in request.headers.items() if n.lower() not in dropped}
        return replace(request, url=target, headers=headers)

    def resolve(self, base: str, location: str) -> str:
        """The absolute form of a URL that the server at `base` named."""
        try:
            target = urllib.parse.urljoin(base, location).partition("#")[0]
            scheme = check_url(target).scheme
        except ValueError:
            raise Permanent(
                f"redirected to an invalid URL: {self.display(location)}", kind="bad-redirect"
            ) from None
        if origin_of(base)[0] == "https" and scheme != "https":
            raise Permanent("redirected from https to http", kind="bad-redirect")
        return target

    def hide(self, *values: str) -> None:
        """Masks further values from now on."""
        self._learned = list(dict.fromkeys([*values, *self._learned]))[:_LEARNED_MAX]
        self._masker = Masker(_spellings([*self._secrets, *self._learned]))

    def mask(self, text: str) -> str:
        return self._masker.mask(text)

    def display(self, url: str) -> str:
        if self._host_only:
            origin = re.match(r"\w+://[^/?#]*", url)
            url = origin[0] if origin else "another URL"
        return self.mask(url)[:1024]

    def name(self, request: Request) -> str:
        return f"{request.method} {self.display(visible_url(request))}"

    def report(self, request: Request, response: Response, remark: str) -> str:
        """An error message with the status, a remark and the start of the body."""
        status = f"{response.status} {http.client.responses.get(response.status, '')}".rstrip()
        remark = self.mask(remark)[: 2 * ERROR_BODY_BYTES]
        excerpt = self.mask(response.text()).encode()[:ERROR_BODY_BYTES].decode("utf-8", "ignore")
        return f"{self.name(request)} returned {status}{remark}\n{excerpt.strip()}".rstrip()

    def status_error(self, request: Request, response: Response) -> AttemptFailed:
        remark = ""
        if location := _location(response):
            with contextlib.suppress(ValueError):
                location = urllib.parse.urljoin(request.url, location)
            remark = f", a redirect to {self.display(location)}"
            if not self._host_only:
                remark += "; use that URL, or set redirects_max (--redirects-max) to follow it"
        retryable = self.payload.is_retryable(response.status)
        return AttemptFailed(
            self.report(request, response, remark),
            kind=f"http-{response.status}",
            retryable=retryable,
            retry_after=retry_after(response) if retryable else None,
        )

    def _failure(self, request: Request, error: Exception, transport: Transport) -> AttemptFailed:
        kind, problem = "connect-failed", self.mask(str(error))[:ERROR_BODY_BYTES]
        limit_s, elapsed_s = self.payload.timeout_s, time.monotonic() - self._began
        if isinstance(error, TimeoutError | httpcore.TimeoutException):
            what = "the response did not end" if transport.has_response else "no response"
            kind, problem = "request-timed-out", f"{what} within {elapsed_s:.0f} s"
            if limit_s is not None and elapsed_s >= limit_s:
                problem = f"{what} within {limit_s:g} s, the job's timeout_s"
        elif any(isinstance(cause, ssl.SSLError) for cause in error.args):
            kind = "tls-failed"
        elif isinstance(error, httpcore.ProxyError):
            kind, problem = "proxy-failed", f"proxy error: {problem}"
        elif isinstance(error, httpcore.ProtocolError):
            kind, problem = "bad-response", f"invalid HTTP response: {problem}"
        return AttemptFailed(f"{self.name(request)}: {problem}", kind=kind)


def visible_url(request: Request) -> str:
    return request.url.partition("?")[0] if request.hides_query else request.url


def origin_of(url: str) -> tuple[str, str | None, int | None]:
    parts = check_url(url)
    return parts.scheme, parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)


def _spellings(values: list[str]) -> list[str]:
    """The forms in which a server might echo secrets, such as a token without `Bearer`."""
    words = [word for value in values for word in value.split() if len(word) >= PART_LENGTH_MIN]
    return [
        form
        for text in (*values, *words)
        for form in (
            text,
            json.dumps(text)[1:-1],
            json.dumps(text)[1:-1].replace("/", "\\/"),
            urllib.parse.quote(text, safe=""),
            urllib.parse.quote_plus(text),
        )
    ]


def _location(response: Response) -> str:
    """The target of a redirect, or ""."""
    return header_url(response, "location") if response.status in _REDIRECTS else ""


def header_url(response: Response, name: str) -> str:
    """The URL in a header, or "". Servers often send it as raw UTF-8."""
    return quoted(response.headers.get(name, "").encode("latin-1"))


def _becomes_get(method: str, status: int) -> bool:
    """Whether a redirect changes the method (RFC 9110, section 15.4)."""
    return (status == 303 and method != "HEAD") or (status in (301, 302) and method == "POST")


def retry_after(response: Response) -> timedelta | None:
    return parse_retry_after(response.headers.get("retry-after", ""))


def parse_retry_after(text: str) -> timedelta | None:
    """Parses a Retry-After header, in seconds or as a date. None if it is invalid."""
    text = text.strip()
    if text.isascii() and text.isdigit():
        return min(RETRY_AFTER_MAX, timedelta(seconds=min(int(text[:9]), 10**6)))
    try:
        at = email.utils.parsedate_to_datetime(text)
    except (TypeError, ValueError):
        return None
    if at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    return min(RETRY_AFTER_MAX, max(timedelta(0), at - datetime.now(UTC)))
