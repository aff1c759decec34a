"""Decides whether a request's work succeeded, from its response or by polling its status URL.

The status URL is the run's checkpoint. A later attempt that has it only polls, and one that lacks
it sends the request again. The checkpoint is removed once polling can no longer succeed, so that a
manual retry starts over.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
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
from tocsin.workers._http_sender import (
    BASE_HEADERS,
    STOP_MARGIN_S,
    Request,
    Sender,
    header_url,
    origin_of,
    retry_after,
)
from tocsin.workers._http_transport import Response
from tocsin.workers.http_payload import POLL_INTERVAL_S, POLL_INTERVAL_S_MAX, HttpPayload, quoted

POLL_ERRORS_MAX = 5  # in a row, before the attempt fails
MISMATCH = "response-mismatch"

_URL_HEADERS = ("operation-location", "location", "content-location")
_GONE = ("http-404", "http-410")
# With the idempotency key, a service could answer every poll with its first response.
_NOT_FOR_POLLS = ("content-", "if-", "idempotency-key")

Exchange = tuple[Request, Response]


def complete(sender: Sender, send: Callable[[Request], Response], request: Request) -> Exchange:
    """Returns the exchange that shows success. Raises AttemptFailed or ControlFlow."""
    if sender.payload.poll_until is not None:
        return _Operation(sender, send, request).complete()
    request, response = sender.follow(send, request)
    if not sender.payload.is_expected(response.status):
        raise sender.status_error(request, response)
    if remark := _mismatch(sender.payload, response):
        if response.status == 202:
            remark += "; to wait for the result, set poll_until (--poll-until)"
        message = sender.report(request, response, remark)
        raise AttemptFailed(message, kind=MISMATCH, retry_after=retry_after(response))
    return request, response


def _mismatch(payload: HttpPayload, response: Response) -> str:
    """A remark on the first check that the body fails, or ""."""
    if payload.expect_text is not None and not response.contains(payload.expect_text):
        return f", but without the text {payload.expect_text!r}"
    if payload.expect_json is not None:
        condition = Condition.parse(payload.expect_json)
        if not condition.holds(response.json):
            found = described(response.json, condition.path)
            return f", but {found}; expected {payload.expect_json}"
    return ""


def _meets(response: Response, condition: int | str | None) -> bool:
    if isinstance(condition, str):
        return response.status // 100 == 2 and Condition.parse(condition).holds(response.json)
    return response.status == condition


class _Operation:
    """Work that a service accepts, and finishes later."""

    def __init__(
        self, sender: Sender, send: Callable[[Request], Response], request: Request
    ) -> None:
        self._sender = sender
        self._context = sender.context
        self._payload = sender.payload
        self._send = send
        self._request = request
        self._saved = sender.context.checkpoint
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
        match decoded(self._saved):
            case {"status_url": str(url), "trusted": bool(is_trusted)}:
                return self._poll(self._status_request(url, is_trusted=is_trusted))
        request, response = self._sender.follow(self._send, self._request)
        if response.status != 202:  # The work may be done already.
            if not self._payload.is_expected(response.status):
                raise self._sender.status_error(request, response)
            if self._has_succeeded(request, response):
                return request, response
        url = self._status_url(request, response)
        poll = self._status_request(url, is_trusted=request.is_trusted)
        if self._sender.mask(url) != url:
            self._note("the status URL contains a secret, so a later attempt cannot resume polling")
        self._remember(poll)
        self._wait(retry_after(response))
        return self._poll(poll)

    def _status_url(self, request: Request, response: Response) -> str:
        if self._payload.poll_url_json is None:
            location = next(filter(None, (header_url(response, n) for n in _URL_HEADERS)), "")
            problem = "it has no Location header; if the URL is in the body, set poll_url_json"
        else:
            path = parse_path(self._payload.poll_url_json)
            found = value_at(response.json, path)
            location = quoted(found.encode(errors="replace")) if isinstance(found, str) else ""
            problem = described(response.json, path)
        if location:
            try:
                return self._sender.resolve(request.url, location)
            except Permanent as error:
                problem = str(error)
        remark = f", with neither the result nor a usable status URL: {problem}"
        raise Permanent(self._sender.report(request, response, remark), kind="bad-status-url")

    def _status_request(self, url: str, *, is_trusted: bool) -> Request:
        """Another origin gets none of the job's headers, since any could be a credential."""
        poll = Request("GET", url, BASE_HEADERS, is_trusted=False, hides_query=True)
        if not is_trusted or origin_of(url) != origin_of(self._payload.url):
            return poll
        headers = {
            name: text
            for name, text in self._request.headers.items()
            if not name.lower().startswith(_NOT_FOR_POLLS)
        }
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
                self._note(f"{self._sender.name(request)} returned {self._state(response)}")
                if self._has_succeeded(request, response):
                    return request, response
                self._last = request, response
                errors, delay = 0, retry_after(response)
            self._remember(poll)  # in case the cluster could not store it earlier
            self._wait(delay)

    def _read_status(self, poll: Request) -> Exchange:
        """Raises AttemptFailed unless the response is about the operation."""
        request, response = self._sender.follow(self._send, poll)
        until = self._payload.poll_until
        if response.status in (202, 204, until, self._payload.poll_fail):
            return request, response
        if response.status // 100 != 2:
            raise self._sender.status_error(request, response)
        if isinstance(until, str) and response.json is MISSING:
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
        if remark := _mismatch(self._payload, response):
            self._give_up(self._sender.report(request, response, remark), MISMATCH)
        return True

    def _give_up(self, message: str, kind: str) -> NoReturn:
        self._save(b"")
        raise Permanent(message, kind=kind)

    def _state(self, response: Response) -> str:
        until = self._payload.poll_until
        if not isinstance(until, str) or not response.body:
            return str(response.status)
        return f"{response.status}: {described(response.json, Condition.parse(until).path)}"

    def _remember(self, poll: Request) -> None:
        if self._sender.mask(poll.url) == poll.url:  # A checkpoint must hold no credential.
            self._save(json.dumps({"status_url": poll.url, "trusted": poll.is_trusted}).encode())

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
            self._context.control.log(f"{self._sender.mask(text)[:2048]}\n".encode())

    def _wait(self, asked: timedelta | None) -> None:
        asked_s = min(asked.total_seconds(), POLL_INTERVAL_S_MAX) if asked else 0.0
        _sleep(self._context, max(self._payload.poll_interval_s or POLL_INTERVAL_S, asked_s))


def _sleep(context: Context, seconds: float) -> None:
    """Raises ControlFlow as soon as the attempt must stop."""
    stopped = threading.Event()
    forget = context.on_stop(lambda _: stopped.set())
    try:
        stopped.wait(min(seconds, context.remaining() + STOP_MARGIN_S))
    finally:
        forget()
    context.check()
