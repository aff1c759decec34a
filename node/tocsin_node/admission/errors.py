"""The error that rejects a request, and the collector of its field violations."""

from collections.abc import Mapping
from dataclasses import dataclass

from tocsin._display import escape
from tocsin._urls import without_passwords

FAULTS_SHOWN_MAX = 16
MASKED_CHARS_MAX = 1_024  # of a quoted value; a request can have thousands of long ones

printable = escape


@dataclass(frozen=True, slots=True)
class Violation:
    """One invalid field of a request.

    Attributes:
        field: its path in the request, such as `job.schedules[0].cron`.
        message: the value that was found, and what is allowed.
        reason: FIELD_INVALID, BAD_CRON, BAD_TIME_ZONE, PAYLOAD_TOO_LARGE or PAGE_TOKEN_INVALID.
    """

    field: str
    message: str
    reason: str = "FIELD_INVALID"


class RequestError(Exception):
    """The error with which a request fails.

    Attributes:
        reason: a stable UPPER_SNAKE code; a key of the table in service/status.py.
        message: one line for the user.
        violations: every invalid field, for bad requests.
        detail: metadata for programs, such as `current_etag`.
    """

    def __init__(
        self,
        reason: str,
        message: str,
        violations: tuple[Violation, ...] = (),
        detail: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(reason, message)
        self.reason = reason
        self.message = message
        self.violations = violations
        self.detail: Mapping[str, str] = dict(detail or {})

    def __str__(self) -> str:
        return f"{self.reason}: {self.message}"


class Violations:
    """Collects the violations of one request."""

    def __init__(self) -> None:
        self.found: list[Violation] = []

    def add(self, field: str, problem: str, reason: str = "FIELD_INVALID") -> None:
        self.found.append(Violation(field, problem, reason))

    def expected(self, field: str, got: object, allowed: str) -> None:
        self.add(field, f"got {shown(got)}, allowed: {allowed}")

    def refuse_if_any(self) -> None:
        """Raises RequestError if there are violations. It uses their reason if they share one.

        Only the first FAULTS_SHOWN_MAX are listed; service/status.py limits the size in bytes.
        """
        if not self.found:
            return
        reasons = {violation.reason for violation in self.found}
        reason = reasons.pop() if len(reasons) == 1 else "FIELD_INVALID"
        shown_faults, more = self.found[:FAULTS_SHOWN_MAX], len(self.found) - FAULTS_SHOWN_MAX
        message = "; ".join(f"{one.field}: {one.message}" for one in shown_faults)
        if more > 0:
            message += f"; and {more} more"
        raise RequestError(reason, message, tuple(shown_faults))


def refuse_field(field: str, got: object, allowed: str) -> RequestError:
    """The error for a request with one invalid field."""
    faults = Violations()
    faults.expected(field, got, allowed)
    violation = faults.found[0]
    return RequestError(violation.reason, f"{field}: {violation.message}", (violation,))


def shown(value: object) -> str:
    """Formats a value for an error message: masked, shortened, and without control characters."""
    if value is None or value == "":
        return "nothing"
    if isinstance(value, str):
        text = without_passwords(value[:MASKED_CHARS_MAX])
        return ascii(text if len(text) <= 64 else text[:61] + "...")
    return str(value)[:64]
