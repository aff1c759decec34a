"""The quotas of a namespace. This table drives the access file, the CLI and the conversions."""

from typing import NamedTuple

from tocsin._input import sizes
from tocsin._input.tree import shown

COUNT_MAX = 999_999_999
BYTES_MAX = 1 << 40
PRIORITY_MAX = 9


class Quota(NamedTuple):
    """A field of `NamespacePolicy`. 0 means no quota."""

    field: str
    label: str
    help: str

    @property
    def in_bytes(self) -> bool:
        return self.field.endswith("_bytes")


QUOTAS = (
    Quota("max_jobs", "job", "Most jobs that the namespace may have."),
    Quota(
        "max_pending_runs",
        "pending-run",
        "Reject triggers and manual retries while this many runs wait.",
    ),
    Quota("max_payload_bytes", "payload", "Total size of its payloads, such as 64MiB."),
    Quota("max_checkpoint_bytes", "checkpoint", "Total size of its checkpoints, such as 8MiB."),
    Quota("max_fences", "fence", "Most fences that its runs may create."),
    Quota("max_calendars", "calendar", "Most calendars that it may have."),
    Quota("max_backfills", "backfill", "Most active backfills that it may have."),
    Quota("max_watches", "watch", "Most watches that it may have on each node."),
    Quota("max_log_followers", "log-follower", "Most log followers that it may have on each node."),
    Quota(
        "max_queued_requests",
        "queued-request",
        "Most queued requests that it may have on each node.",
    ),
)


def parse_bytes(text: str) -> int:
    """Reads a byte quota: a number, or a size with a unit. Raises ValueError."""
    size = sizes.size_bytes(f"{text}B" if text.isdigit() else text)
    if size is None or size > BYTES_MAX:
        raise ValueError(
            f"got {shown(text)}, expected a size such as 64MiB: "
            "a whole number of B, KiB, MiB or GiB, at most 1024GiB"
        )
    return size
