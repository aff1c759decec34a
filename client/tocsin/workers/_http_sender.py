"""Sends the requests of one attempt, and turns their failures into masked errors.

These errors name a URL with its path, as the run's log does. `run_http` removes the path from the
error that it raises.
"""

import contextlib
import email.utils
import functools
import http.client
import re
import ssl
import time
import urllib.parse
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta

import httpcore

from tocsin._urls import without_passwords, without_paths
from tocsin.context import Context
from tocsin.errors import AttemptFailed, Permanent
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.worker._capture._secrets import Masker
from tocsin.workers._addresses import AddressRefused
from tocsin.workers._blocking import call_until_stopped
from tocsin.workers._http_secrets import spellings
from tocsin.workers._http_transport import Response, Transport
from tocsin.workers.http_payload import (
    HttpPayload,
    HttpPayloadError,
    check_url,
    origin_of,
    quoted,
)

ERROR_BODY_BYTES = 1024  # response bytes shown with an error
RETRY_AFTER_MAX = timedelta(hours=24)
STOP_MARGIN_S = 1.0  # lets the attempt timeout be reported as such
BASE_HEADERS = {"User-Agent": "tocsin-worker", "Accept-Encoding": "identity"}

_REDIRECTS = frozenset({301, 302, 303, 307, 308})
_TIMEOUT_S_MAX = 366 * 86_400.0  # sockets and locks reject an infinite timeout
_SCANNED_CHARS = 16 * 1024  # of a server's text: an excerpt, and a URL that begins in it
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
        is_trusted: whether it may carry credentials. That ends for good at an untrusted origin.
        is_poll: whether it reads a status URL, whose query can be a server's signature.
        sees_other: whether a 303 has led to it.
    """

    method: str
    url: str
    headers: Mapping[str, str] = field(repr=False)
    body: bytes | None = field(default=None, repr=False)
    is_trusted: bool = True
    is_poll: bool = False
    sees_other: bool = False


class Sender:
    """Its methods raise AttemptFailed, or ControlFlow once the attempt must stop.

    Args:
        transport: makes a transport with a timeout in seconds, and a callback for resends.
        url: that of the job's request.
        secrets: the job's credentials by name, which are masked.
        mask: further values to mask.
        host_only: whether the run's log omits the paths of URLs too.

    Attributes:
        secrets: as given, with the newest token.
    """

    def __init__(
        self,
        context: Context,
        payload: HttpPayload,
        transport: Callable[[float, Callable[[str], None]], Transport],
        *,
        url: str,
        secrets: Mapping[str, str],
        mask: Iterable[str],
        host_only: bool,
    ) -> None:
        self.context = context
        self.payload = payload
        self._transport = transport
        self._host_only = host_only
        self._url = url
        self.secrets = dict(secrets)
        self._masked = [*mask, *secrets.values()]
        self._learned: list[str] = []
        self.masker = _masker(self._masked)
        self._began = time.monotonic()

    def follow(
        self,
        send: Callable[[Request], Response],
        request: Request,
        is_final: Callable[[Request, Response], bool] = lambda *_: False,
    ) -> tuple[Request, Response]:
        """Sends a request and its redirects within one `timeout_s`. Returns the last exchange.

        Args:
            is_final: whether a redirect is the answer, and so is not followed.
        """
        self._began, limit = time.monotonic(), self.payload.redirects_max
        for count in range(limit + 1):
            response = send(request)
            if limit == 0 or not _location(response) or is_final(request, response):
                return request, response
            cause = f"{self.name(request)} returned {response.status}"
            request = self._redirected(request, response)
            if count < limit and not request.is_poll:
                self.log(f"{cause}; sending {self.name(request)}")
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
        transport = self._transport(timeout_s, functools.partial(self.log_resend, request))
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
        if origin_of(target) != origin_of(request.url) and not (
            request.is_trusted and self.trusts(target)
        ):
            request = replace(request, is_trusted=False)
            dropped.update(_FOR_ONE_ORIGIN, map(str.lower, self.payload.secret_headers))
        if _becomes_get(request.method, response.status):
            request = replace(request, method="GET", body=None)
            dropped.update(n for n in map(str.lower, request.headers) if n.startswith("content-"))
        headers = {n: text for n, text in request.headers.items() if n.lower() not in dropped}
        sees_other = request.sees_other or response.status == 303
        return replace(request, url=target, headers=headers, sees_other=sees_other)

    def trusts(self, url: str) -> bool:
        """Whether the job allows its credentials at a URL's origin."""
        return self.payload.trusts(url)

    def resolve(self, base: str, location: str) -> str:
        """The absolute form of a URL that the server at `base` named."""
        try:
            target = urllib.parse.urljoin(base, location).partition("#")[0]
            scheme = check_url(target).scheme
        except ValueError:
            self.log(f"not a valid URL: {self.display(location)}")
            raise Permanent("redirected to an invalid URL", kind="bad-redirect") from None
        if origin_of(base)[0] == "https" and scheme != "https":
            raise Permanent("redirected from https to http", kind="bad-redirect")
        return target

    def hide(self, *values: str) -> None:
        """Masks further values from now on."""
        self._learned = list(dict.fromkeys([*values, *self._learned]))[:_LEARNED_MAX]
        self.masker = _masker([*self._masked, *self._learned])

    def mask(self, text: str) -> str:
        return self.masker.mask(text)

    def display(self, url: str) -> str:
        """A URL for the run's log, without its query."""
        url = re.split("[?#]", self.mask(url))[0][:1024]
        url = urllib.parse.quote(url, safe="!$%&'()*+,/:;=@[]")  # so that it is one word
        return without_paths(url) if self._host_only else url

    def target(self, request: Request, location: str) -> str:
        """Where a redirect leads, for a message."""
        with contextlib.suppress(ValueError):
            url = urllib.parse.urljoin(request.url, location)
            if url.startswith(("http://", "https://")):
                return self.display(url)
        return "an invalid URL"

    def name(self, request: Request) -> str:
        return f"{request.method} {self.display(request.url)}"

    def excerpt(self, request: Request, text: str) -> str:
        """The start of a server's text, without secrets and without the parts of URLs."""
        urls = map(self.mask, {self._url, quoted(self._url), request.url})
        text = without_paths(without_passwords(self.mask(text))[:_SCANNED_CHARS], urls)
        return text.encode()[:ERROR_BODY_BYTES].decode("utf-8", "ignore").strip()

    def log(self, text: str) -> None:
        """Adds a line to the run's log. Any thread may call this."""
        control = self.context.control
        line = f"{without_passwords(text)}\n".encode(errors="replace")
        if control.echoes:
            control.log(line, echo=without_paths(line.decode(), [self._url]).encode())
        else:
            control.log(line)

    def log_resend(self, request: Request, reason: str) -> None:
        self.log(f"{self.name(request)}: sending it again, because {reason}")

    def report(self, request: Request, response: Response, remark: str) -> str:
        """An error message with the status, a remark and the start of the body.

        Args:
            remark: any text of the server in it must have passed through `excerpt` or `display`.
        """
        status = f"{response.status} {http.client.responses.get(response.status, '')}".rstrip()
        body = self.excerpt(request, response.shown())
        return f"{self.name(request)} returned {status}{self.mask(remark)}\n{body}".rstrip()

    def status_error(self, request: Request, response: Response) -> AttemptFailed:
        remark = ""
        has_credentials = self.payload.secret_headers or self.payload.oauth2 or self.payload.headers
        if location := _location(response):
            remark = f", a redirect to {self.target(request, location)}"
            if not self._host_only:
                remark += "; set redirects_max (--redirects-max) to follow it"
        elif response.status in (401, 403) and has_credentials and not request.is_trusted:
            remark = (
                "; the job's credentials were not sent, because the request was led to an origin "
                "that is not in trusted_origins (--trusted-origin)"
            )
        retryable = self.payload.is_retryable(response.status)
        return AttemptFailed(
            self.report(request, response, remark),
            kind=f"http-{response.status}",
            retryable=retryable,
            retry_after=retry_after(response) if retryable else None,
        )

    def _failure(self, request: Request, error: Exception, transport: Transport) -> AttemptFailed:
        kind, problem = "connect-failed", self.excerpt(request, str(error))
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


def _masker(values: list[str]) -> Masker:
    return Masker(spellings({str(index): each for index, each in enumerate(values)}).values())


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
    except TypeError, ValueError:
        return None
    if at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    return min(RETRY_AFTER_MAX, max(timedelta(0), at - datetime.now(UTC)))
