"""The retry policy: which calls are retried, where and when, and the error after a timeout.

This module uses no transport and no clock. Every write keeps one request ID across its tries, so a
try with an unknown outcome can be repeated and the cluster applies the write once.
"""

import hashlib
import random
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from tocsin.errors import (
    ApiError,
    DeadlineExceeded,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    error_class,
)

TRY_TIMEOUT = 3.0  # seconds before a call tries another node, unless this one is a live leader
BACKOFF_MIN = 0.05  # seconds
BACKOFF_MAX = 1.0  # seconds
REDIALS_MAX = 3  # "not leader" redirects that are followed without a pause
REQUEST_ID_CHARS_MAX = 1_024

_PLAIN_REQUEST_ID = re.compile(r"[A-Za-z0-9_-]{1,64}")  # what the cluster accepts
_LEADERLESS = frozenset({"NOT_LEADER", "NO_LEADER", "LEADER_NOT_READY"})
_MISDIRECTED = frozenset({"WRONG_SHARD", "NAMESPACE_MOVING"})  # no fault of the node
_SHARD_REASONS = _MISDIRECTED | {"SHARD_UNAVAILABLE"}
_REPEATABLE_REASONS = _LEADERLESS | {
    "OUTCOME_UNKNOWN",
    "SHUTTING_DOWN",
    "SCHEMA_UNCONFIRMED",
    "ACCESS_CHANGED",
    "TOKEN_SUSPENDED",
    "AUTH_NOT_CONFIGURED",
    "SHARD_UNAVAILABLE",
}
# A failure without a reason comes from gRPC: the connection broke, which it reports under several
# codes, or the try timed out.
_BROKEN_CONNECTION = frozenset({"INTERNAL", "UNKNOWN"})
_REPEATABLE_CODES = _BROKEN_CONNECTION | {"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"}
# gRPC's error texts for a try that was never sent.
_UNRESOLVED = ("errors resolving", "DNS resolution failed", "empty address list")
_NEVER_SENT = ("failed to connect", *_UNRESOLVED)


@dataclass(frozen=True)
class Failure:
    """One failed try, as reported by gRPC or the node.

    Attributes:
        code: name of the gRPC status code.
        reason: of `google.rpc.ErrorInfo`; empty if the node gave none.
        retry_after: seconds that the node asks to wait, from `google.rpc.RetryInfo`.
        superseded: the node was silent, and the client has already found the new leader.
    """

    node: str
    address: str
    code: str
    reason: str = ""
    message: str = ""
    metadata: Mapping[str, str] = field(default_factory=dict)
    retry_after: float | None = None
    field_path: str | None = None
    hint: str | None = None
    superseded: bool = False
    violations: tuple[tuple[str, str], ...] = ()

    @property
    def may_have_taken_effect(self) -> bool:
        if self.reason:
            return self.reason in ("OUTCOME_UNKNOWN", "INTERNAL")  # INTERNAL can follow a commit
        if self.code == "UNIMPLEMENTED":
            return False
        return not (self.code == "UNAVAILABLE" and self.message.startswith(_NEVER_SENT))

    def error(self, request_id: str | None) -> ApiError:
        """The exception for a failure that is not repeated."""
        return error_class(self.code, self.reason)(
            self.message or f"the node returned {self.reason or self.code}",
            reason=self.reason,
            metadata=self.metadata,
            field=self.field_path,
            violations=self.violations,
            hint=self.hint,
            request_id=request_id,
        )

    def summary(self) -> str:
        """A short description, for the list of tries in an error message."""
        if self.reason:
            return f"{self.reason}: {self.message}" if self.message else self.reason
        if self.code == "DEADLINE_EXCEEDED" and not self.superseded:
            return "timed out"
        if "Connection refused" in self.message:
            return "connection refused"
        if self.message.startswith(_UNRESOLVED):
            return "its name does not resolve"
        return self.message or self.code


@dataclass(frozen=True)
class Again:
    """A decision to retry after `pause` seconds, on a different node if `elsewhere` is set."""

    pause: float
    elsewhere: bool


class Retry:
    """Decides, over the tries of one call, what to do after each failure."""

    def __init__(self, uniform: Callable[[float, float], float] = random.uniform) -> None:
        self.failures: list[Failure] = []
        self._uniform = uniform
        self._redials = 0
        self._backoffs = 0

    def next(self, failure: Failure, *, is_short: bool = False) -> Again | None:
        """Decides how to retry after a failure. None means that the failure is final.

        Args:
            is_short: the try had only a small rest of the call's time. If an outage took that time,
                and the try expired in a node's queue, the call's error names the outage.
        """
        if not (is_short and "expired" in failure.metadata and self._met_only_an_outage()):
            self.failures.append(failure)
        if failure.superseded:
            return Again(0.0, elsewhere=False)
        if failure.reason == "OVERLOADED":
            pause = failure.retry_after if failure.retry_after is not None else self._backoff()
            return Again(pause, elsewhere=False)
        if failure.reason in _MISDIRECTED:
            return Again(self._backoff(), elsewhere=False)
        if not _is_repeatable(failure):
            return None
        if _names_leader(failure) and self._redials < REDIALS_MAX:
            self._redials += 1
            return Again(0.0, elsewhere=True)
        return Again(max(self._backoff(), failure.retry_after or 0.0), elsewhere=True)

    def succeeded(self) -> None:
        """Resets the back-off, after a stream has delivered a message."""
        self.failures.clear()
        self._redials = 0
        self._backoffs = 0

    def _met_only_an_outage(self) -> bool:
        reasons = {failure.reason for failure in self.failures if not _names_leader(failure)}
        return bool(reasons) and "OVERLOADED" not in reasons

    def _backoff(self) -> float:
        """Exponential back-off, with jitter between half and all of the current limit."""
        limit = min(BACKOFF_MAX, BACKOFF_MIN * 2.0**self._backoffs)
        self._backoffs = min(self._backoffs + 1, 16)
        return max(BACKOFF_MIN, self._uniform(limit / 2, limit))


def new_request_id() -> str:
    """A request ID for one write: 22 characters of `[A-Za-z0-9_-]`, 128 random bits."""
    return secrets.token_urlsafe(16)


def request_id_or_new(given: object) -> str:
    """The caller's request ID, or a new one if it is None or empty.

    The cluster names runs after IDs, so it allows few characters. Other IDs are sent as a digest.
    """
    if given is not None and not isinstance(given, str | bytes):
        raise TypeError(f"request_id: got {type(given).__name__}, expected a str such as 'order-7'")
    text = (given.decode() if isinstance(given, bytes) else given) or new_request_id()
    if _PLAIN_REQUEST_ID.fullmatch(text):
        return text
    if len(text) > REQUEST_ID_CHARS_MAX:
        raise ValueError(
            f"request_id: got {len(text)} characters, allowed: 1 to {REQUEST_ID_CHARS_MAX}"
        )
    return "sha256-" + hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:40]


def out_of_time(
    failures: Sequence[Failure], *, what: str, timeout: float | None, request_id: str | None
) -> ApiError:
    """The exception for a call whose time is up: what each node said last, and what to do.

    `timeout` is None for a call that failed early and is not retried.
    """
    outcome = "failed" if timeout is None else f"did not complete within {timeout:g} s"
    uncertain = may_have_taken_effect(failures, request_id)
    failures = _without_cut_try(failures)
    tried = {failure.node: failure for failure in failures}
    said = "; ".join(
        f"{failure.node} ({failure.address}): {failure.summary()}"
        if failure.node != failure.address
        else f"{failure.node}: {failure.summary()}"
        for failure in tried.values()
    )
    kind, hint = _kind_and_hint(failures, list(tried.values()), uncertain=uncertain)
    if uncertain:
        hint += (
            f"; the change may have taken effect: check, or retry with request_id={request_id!r}"
        )
    reason = failures[-1].reason if failures else ""
    error = kind(
        f"{what} {outcome}; {said or 'no node was tried'}",
        reason=reason,
        metadata=failures[-1].metadata if failures else None,
        hint=hint,
        request_id=request_id,
    )
    error.may_have_taken_effect = uncertain
    return error


def _without_cut_try(failures: Sequence[Failure]) -> Sequence[Failure]:
    """A node takes seconds to report a shard error, so the deadline often ends the last try."""
    match failures:
        case [*_, answer, Failure(code="DEADLINE_EXCEEDED", reason="")] if (
            answer.reason in _SHARD_REASONS
        ):
            return failures[:-1]
    return failures


def may_have_taken_effect(failures: Sequence[Failure], request_id: str | None) -> bool:
    """Whether one of these failed tries may have applied the write."""
    return request_id is not None and any(each.may_have_taken_effect for each in failures)


def _kind_and_hint(
    failures: Sequence[Failure], last: Sequence[Failure], *, uncertain: bool
) -> tuple[type[ApiError], str]:
    if failures and failures[-1].reason == "OVERLOADED":
        # The last try wrote nothing, but an earlier one may have.
        kind: type[ApiError] = OutcomeUnknown if uncertain else Overloaded
        return kind, "the cluster is overloaded; retry later"
    if uncertain and any(failure.reason == "OUTCOME_UNKNOWN" for failure in failures):
        return OutcomeUnknown, "the leader was lost during the request"
    if uncertain and any(_is_broken_connection(failure) for failure in failures):
        return OutcomeUnknown, "the connection was lost during the request"
    if failures and failures[-1].reason in _MISDIRECTED:
        return Unavailable, "the namespace is moving to another shard (shard moves); retry later"
    if failures and failures[-1].reason == "SHARD_UNAVAILABLE":
        return Unavailable, "check that a majority of that shard's processes is up (shard list)"
    if any(failure.reason in _LEADERLESS for failure in last):
        return (
            NoLeader,
            "there is no leader: check that a majority of the nodes is up (cluster status)",
        )
    if any(failure.code == "DEADLINE_EXCEEDED" for failure in last):
        return (
            DeadlineExceeded,
            "nodes are not responding: check whether they are frozen or overloaded",
        )
    if any(failure.reason or _is_broken_connection(failure) for failure in last):
        return (
            Unavailable,
            "no reachable node can serve the request: check their health (cluster status)",
        )
    return Unavailable, f"no node can be reached: {_connection_hint(last)}"


def _connection_hint(failures: Sequence[Failure]) -> str:
    """gRPC reports a TLS mismatch only in the text of a connection error."""
    text = " ".join(failure.message for failure in failures)
    if "CERTIFICATE_VERIFY_FAILED" in text:
        return (
            "check that the credential file has this cluster's CA and no certificate has expired"
            " (after a CA rotation, run tocsin certs trust)"
        )
    if "Hostname Verification Check failed" in text or "is not in peer certificate" in text:
        return "the node's certificate lacks the server name; add it to web.hosts and renew"
    if "WRONG_VERSION_NUMBER" in text:
        return "the node does not use TLS, so connect without a credential file"
    hint = "check that the nodes are up and the addresses are correct"
    if "Socket closed" in text or "reset by peer" in text:
        hint += "; a secured cluster needs a credential file in TOCSIN_CREDENTIALS"
        hint += ", and a proxy that routes by host name needs `server_name` in that file"
    return hint


def is_leaderless(failure: Failure) -> bool:
    """Whether the node said that it does not lead."""
    return failure.reason in _LEADERLESS


def _is_broken_connection(failure: Failure) -> bool:
    return not failure.reason and failure.code in _BROKEN_CONNECTION


def _is_repeatable(failure: Failure) -> bool:
    if failure.reason:
        return failure.reason in _REPEATABLE_REASONS
    return failure.code in _REPEATABLE_CODES


def _names_leader(failure: Failure) -> bool:
    leader = failure.metadata.get("leader_id")
    return failure.reason == "NOT_LEADER" and bool(leader) and leader != failure.node
