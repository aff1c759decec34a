"""The `archive` check. An archive that cannot be written is among a node's alarms."""

from collections.abc import Iterator, Sequence
from datetime import timedelta

from tocsin.cli.doctor._checks import Finding, Level, graded
from tocsin.diagnostics import NodeDiagnostics

LAG_WARNING = timedelta(minutes=5)
SIZE_WARNING = 1.05  # of the limit, which a write can exceed until the next trim

_TURN_ON = "set archive: {enabled: true} in the cluster file and restart"
_RAISE_SIZE = (
    "raise archive.size, or enlarge the disk if the limit is below that: "
    "current job definitions fill the archive, and they are never removed"
)
_FILL_GAPS = (
    "start every node and clear any archive alarm; "
    "a gap that no node can fill lasts for archive.retention"
)


def archives(reports: Sequence[NodeDiagnostics]) -> Iterator[Finding]:
    found = {each.node_id: each.archive for each in reports if each.archive is not None}
    if found and not any(each.enabled for each in found.values()):
        message = f"off; to keep months of runs and edits, {_TURN_ON} each node"
        yield Finding("archive", "cluster", message)
        return
    for name, archive in found.items():
        if not archive.enabled:
            message = "off, so old runs are not found while this node leads"
            yield Finding("archive", name, message, Level.WARNING, f"{_TURN_ON} the node")
            continue
        gaps = f"{archive.gap_count or 'no'} gap{'s' * (archive.gap_count != 1)}"
        is_over = archive.size_bytes > archive.max_size_bytes * SIZE_WARNING
        yield graded(
            "archive",
            name,
            f"{archive.size_bytes >> 20} of {archive.max_size_bytes >> 20} MiB, "
            f"reaches back {archive.reach / timedelta(days=1):.1f} days, "
            f"{archive.lag.total_seconds():.0f} s behind, {gaps}",
            warns=archive.gap_count > 0 or archive.lag >= LAG_WARNING or is_over,
            fix=_RAISE_SIZE if is_over else _FILL_GAPS,
        )
