"""Decides whether a request's work succeeded, from its response or by polling its status URL.

The status URL is the run's checkpoint. A later attempt that has it only polls, and one that lacks
it sends the request again. The checkpoint is removed once polling can no longer succeed, so that a
manual retry starts over. It holds references in place of the job's secrets.
"""

import contextlib
import json
import re
import threading
import urllib.parse
from collections.abc import Mapping
from dataclasses import replace
from datetime import timedelta
from typing import NoReturn

from tocsin.context import Context
from tocsin.errors import AttemptFailed, Overloaded, Permanent, TimedOut
from tocsin.workers._http_conditions import (
    MISSING,
    Condition,
    decoded,
    described,
    parse_path,
    value_at,
)
from tocsin.workers._http_oauth2 import Authorizer
from tocsin.workers._http_secrets import joined, split_at_secrets
from tocsin.workers._http_sender import (
    BASE_HEADERS,
    STOP_MARGIN_S,
    Request,
    Sender,
    header_url,
    retry_after,
)
from tocsin.workers._http_transport import Response
from tocsin.workers.http_payload import (
    POLL_INTERVAL_S,
    POLL_INTERVAL_S_MAX,
    filled,
    origin_of,
    places_in,
    poll_statuses,
    quoted,
)

POLL_ERRORS_MAX = 5  # in a row, before the attempt fails
MISMATCH = "response-mismatch"

_URL_HEADERS = ("operation-location", "location", "content-location")
# The URL in the added header returns 200 throughout, and reports the outcome only in `status`.
_URL_HEADERS_FOR_STATUS = ("operation-location", "azure-asyncoperation", *_URL_HEADERS[1:])
_AFTER_HOST = re.compile(r"\w+://[^/?]*.?(.*)")
_GONE = ("http-404", "http-410")
# With the idempotency key, a service could answer every poll with its first response.
_NOT_FOR_POLLS = ("content-", "if-", "idempotency-key")

Exchange = tuple[Request, Response]


def complete(
    sender: Sender, authorizer: Authorizer | None, request: Request, values: Mapping[str, str]
) -> Exchange:
    """Returns the exchange that shows success. Raises AttemptFailed or ControlFlow.

    Args:
        values: for the placeholders of `poll_url`.
    """
    if sender.payload.poll_until is not None:
        return _Operation(sender, authorizer, request, values).complete()
    request, response = sender.follow((authorizer or sender).send, request)
    if not sender.payload.is_expected(response.status):
        raise sender.status_error(request, response)
    if remark := _mismatch(sender, request, response):
        if response.status == 202:
            remark += "; to wait for the result, set poll_until (--poll-until)"
        message = sender.report(request, response, remark)
        raise AttemptFailed(message, kind=MISMATCH, retry_after=retry_after(response))
    return request, response


def headers_for_reading(headers: Mapping[str, str]) -> dict[str, str]:
    """Those headers of the job's request that also suit a GET of another URL."""
    return {
        name: text for name, text in headers.items() if not name.lower().startswith(_NOT_FOR_POLLS)
    }


def _mismatch(sender: Sender, request: Request, response: Response) -> str:
    """A remark on the first check that the body fails, or ""."""
    payload = sender.payload
    if payload.expect_text is not None and not response.contains(payload.expect_text):
        return f", but without the text {payload.expect_text!r}"
    if payload.expect_json is not None:
        condition = Condition.parse(payload.expect_json)
        if not condition.holds(response.json):
            found = sender.excerpt(request, described(response.json, condition.path))
            return f", but {found}; expected {payload.expect_json}"
    return ""


def _on_body(value: int | str | None) -> Condition | None:
    return Condition.parse(value) if isinstance(value, str) and not poll_statuses(value) else None


def _meets(response: Response, value: int | str | None) -> bool:
    if condition := _on_body(value):
        return response.status // 100 == 2 and condition.holds(response.json)
    return response.status in poll_statuses(value)


class _Operation:
    """Work that a service accepts, and finishes later."""

    def __init__(
        self,
        sender: Sender,
        authorizer: Authorizer | None,
        request: Request,
        values: Mapping[str, str],
    ) -> None:
        self._sender = sender
        self._context = sender.context
        self._payload = payload = sender.payload
        self._until = _on_body(payload.poll_until)
        self._final_statuses = poll_statuses(payload.poll_until) + poll_statuses(payload.poll_fail)
        self._authorizer = authorizer
        self._send = (authorizer or sender).send
        self._values = values
        self._seen: Request | None = None  # a poll of the URL to which a 303 led
        self._request = request
        self._saved = self._checkpoint = sender.context.checkpoint
        self._is_resumable = False  # whether `_checkpoint` names the current status URL
        self._noted = ""
        self._last: Exchange | None = None  # the newest poll that showed unfinished work

    def complete(self) -> Exchange:
        try:
            return self._resume_or_start()
        except TimedOut as error:
            if self._last is None:
                raise
            remark = f", which does not meet poll_until {self._payload.poll_until}"
            raise TimedOut(f"{error}: {self._sender.report(*self._last, remark)}") from None

    def _resume_or_start(self) -> Exchange:
        if poll := self._resumed():
            self._is_resumable = True
            return self._poll(poll)
        request, response = self._sender.follow(self._send_first, self._request, self._is_final)
        if response.status != 202:  # The work may be done already.
            if not (
                self._payload.is_expected(response.status) or self._is_final(request, response)
            ):
                raise self._sender.status_error(request, response)
            if self._has_succeeded(request, response):
                return request, response
        if url := self._status_url(request, response):
            poll = self._status_request(url, is_trusted=request.is_trusted)
        else:
            poll = self._seen
        assert poll is not None, "a response without a status URL was accepted before a 303"
        self._remember(poll)
        self._wait(retry_after(response))
        return self._poll(poll)

    def _resumed(self) -> Request | None:
        match decoded(self._saved):
            case {"status_url": str(url), "trusted": bool(is_trusted)}:
                return self._status_request(url, is_trusted=is_trusted)
            case {"status_url_parts": list(parts), "trusted": bool(is_trusted)}:
                if self._authorizer:
                    self._authorizer.log_in()
                with contextlib.suppress(KeyError, TypeError, ValueError):
                    if self._is_named(url := joined(parts, self._sender.secrets)):
                        return self._status_request(url, is_trusted=is_trusted)
                self._note(
                    "cannot resume polling with the job's secrets; sending the request again"
                )
        return None

    def _send_first(self, request: Request) -> Response:
        """Sends the job's request or a redirect. The target of a 303 can be the status URL."""
        payload = self._payload
        is_elsewhere = payload.poll_url or payload.poll_url_header or payload.poll_url_json
        if request.sees_other and self._seen is None and not is_elsewhere:
            self._seen = self._status_request(request.url, is_trusted=request.is_trusted)
            self._remember(self._seen)
        return self._send(request)

    def _is_final(self, request: Request, response: Response) -> bool:
        """Whether the status is the outcome. A 303 to the first request may only accept work."""
        return response.status in self._final_statuses and (
            request.is_poll or request.sees_other or self._payload.is_expected(response.status)
        )

    def _status_url(self, request: Request, response: Response) -> str:
        """Returns "" if the response names none and a 303 has led to one. Raises Permanent."""
        try:
            location = self._location(response)
            return location and self._sender.resolve(request.url, location)
        except (LookupError, Permanent) as error:
            problem = self._sender.excerpt(request, str(error))
        remark = f", with neither the result nor a usable status URL: {problem}"
        raise Permanent(self._sender.report(request, response, remark), kind="bad-status-url")

    def _location(self, response: Response) -> str:
        """The status URL as the response gives it. Raises LookupError."""
        payload = self._payload
        if payload.poll_url is not None:
            paths = places_in(payload.poll_url, "response.")
            found = {f"response.{path}": _identifier(response, path) for path in paths}
            return filled(payload.status_template(), {**self._values, **found}, in_url=True)
        if payload.poll_url_json is not None:
            url = value_at(response.json, path := parse_path(payload.poll_url_json))
            if not (url and isinstance(url, str)):
                raise LookupError(described(response.json, path))
            return quoted(url.encode(errors="replace"))
        if payload.poll_url_header is not None:
            if not (location := header_url(response, payload.poll_url_header.lower())):
                raise LookupError(f"it has no {payload.poll_url_header} header")
            return location
        tests_status = self._until and self._until.path == ("status",)
        names = _URL_HEADERS_FOR_STATUS if tests_status else _URL_HEADERS
        location = next(filter(None, (header_url(response, name) for name in names)), "")
        if not (location or self._seen):
            advice = "set poll_url_header, poll_url_json or poll_url"
            raise LookupError(f"it has no Location header; {advice}")
        return location

    def _status_request(self, url: str, *, is_trusted: bool) -> Request:
        """An untrusted origin gets none of the job's headers, since any could be a credential."""
        poll = Request("GET", url, BASE_HEADERS, is_trusted=False, is_poll=True)
        if not is_trusted or not self._sender.trusts(url):
            return poll
        headers = headers_for_reading(self._request.headers)
        return replace(poll, headers=headers, is_trusted=True)

    def _poll(self, poll: Request) -> Exchange:
        errors = 0
        while True:
            try:
                request, response = self._read_status(poll)
            except AttemptFailed as error:
                errors += 1
                # A new operation can be unknown to some of a service's replicas.
                if errors == POLL_ERRORS_MAX or not (error.retryable or error.kind in _GONE):
                    if error.kind in _GONE and not error.retryable:
                        self._save(b"")
                    raise
                self._note(str(error).partition("\n")[0])
                delay = error.retry_after
            else:
                state = self._sender.excerpt(request, self._state(response))
                self._note(f"{self._sender.name(request)} returned {state}")
                if self._has_succeeded(request, response):
                    return request, response
                self._last = request, response
                errors, delay = 0, retry_after(response)
            self._save(self._checkpoint)  # in case the cluster could not store it earlier
            self._wait(delay)

    def _read_status(self, poll: Request) -> Exchange:
        """Raises AttemptFailed unless the response is about the operation."""
        request, response = self._sender.follow(self._send, poll, self._is_final)
        if response.status in (202, 204, *self._final_statuses):
            return request, response
        if response.status // 100 != 2:
            raise self._sender.status_error(request, response)
        if self._until and response.json is MISSING:
            message = self._sender.report(request, response, f", but {described(MISSING, ())}")
            raise AttemptFailed(message, kind=MISMATCH)
        return request, response

    def _has_succeeded(self, request: Request, response: Response) -> bool:
        """False while the work continues. Raises Permanent if it has failed."""
        if _meets(response, self._payload.poll_fail):
            remark = f", which meets poll_fail {self._payload.poll_fail}"
            self._give_up(self._sender.report(request, response, remark), "operation-failed")
        if not _meets(response, self._payload.poll_until):
            return False
        if remark := _mismatch(self._sender, request, response):
            self._give_up(self._sender.report(request, response, remark), MISMATCH)
        return True

    def _give_up(self, message: str, kind: str) -> NoReturn:
        self._save(b"")
        raise Permanent(message, kind=kind)

    def _state(self, response: Response) -> str:
        if not self._until or not response.body:
            return str(response.status)
        return f"{response.status}: {described(response.json, self._until.path)}"

    def _remember(self, poll: Request) -> None:
        """Saves the status URL. A checkpoint must hold no credential."""
        rest = _AFTER_HOST.sub(r"\1", poll.url, count=1)
        parts = split_at_secrets(rest, self._sender.secrets)
        is_named = self._is_named(poll.url)
        literal = " ".join(parts[::2]) if is_named else poll.url
        literal += f" {urllib.parse.unquote(literal)}"
        self._is_resumable = self._sender.mask(literal) == literal
        if not self._is_resumable:
            advice = "" if is_named else " unless its origin is in trusted_origins"
            self._note(f"the status URL has a secret, so a retry cannot resume polling{advice}")
            return
        parts[0] = poll.url.removesuffix(rest) + parts[0]
        url = {"status_url": poll.url} if len(parts) == 1 else {"status_url_parts": parts}
        self._checkpoint = json.dumps({**url, "trusted": poll.is_trusted}).encode()
        self._save(self._checkpoint)

    def _is_named(self, url: str) -> bool:
        """Whether the job names a URL's origin. A checkpoint can send a secret nowhere else."""
        template = self._payload.poll_url and self._payload.status_template()
        return self._sender.trusts(url) or bool(template and origin_of(template) == origin_of(url))

    def _save(self, checkpoint: bytes) -> None:
        """A failure is only logged, because ending the attempt would repeat the request."""
        if checkpoint != self._saved:
            try:
                self._context.save_checkpoint(checkpoint)
                self._saved = checkpoint
            except (TimeoutError, Overloaded, ValueError) as error:
                self._note(f"cannot save the checkpoint: {error}")

    def _note(self, text: str) -> None:
        """Adds a line to the run's log, unless it repeats the previous one."""
        if text != self._noted:
            self._noted = text
            self._sender.log(self._sender.mask(text)[:2048])

    def _wait(self, asked: timedelta | None) -> None:
        asked_s = min(asked.total_seconds(), POLL_INTERVAL_S_MAX) if asked else 0.0
        self._context.control.set_resumable(self._is_resumable and self._saved == self._checkpoint)
        try:
            _sleep(self._context, max(self._payload.poll_interval_s or POLL_INTERVAL_S, asked_s))
        finally:
            self._context.control.set_resumable(False)


def _identifier(response: Response, path: str) -> str:
    """The text or integer at a path, for use in a URL. Raises LookupError."""
    found = value_at(response.json, keys := parse_path(path))
    text = str(found) if type(found) in (str, int) else ""
    if not text or not text.isprintable() or {".", ".."} & {*text.split("/")}:
        raise LookupError(described(response.json, keys))
    return text


def _sleep(context: Context, seconds: float) -> None:
    """Raises ControlFlow as soon as the attempt must stop."""
    stopped = threading.Event()
    forget = context.on_stop(lambda _: stopped.set())
    try:
        stopped.wait(min(seconds, context.remaining() + STOP_MARGIN_S))
    finally:
        forget()
    context.check()
