"""The rules of `tocsin doctor` about expiring tokens and old backups. They only warn."""

from collections.abc import Iterator, Sequence
from datetime import timedelta
from shlex import quote

from tocsin._specs.times import shown_elapsed, shown_instant
from tocsin.cli.doctor._checks import Finding, Level, graded
from tocsin.diagnostics import NodeDiagnostics

BACKUP_WARNING = timedelta(hours=48)


def tokens(reports: Sequence[NodeDiagnostics], leader: str | None) -> Iterator[Finding]:
    """Prefers the leader's report, because another node may be behind."""
    if not reports:
        return
    report = max(reports, key=lambda each: (each.node_id == leader, each.expiring_token_count))
    for each in report.expiring_tokens:
        used = f"was in use at {shown_instant(each.use_time)}" if each.use_time else "may be in use"
        message = f"token {each.id} expires at {shown_instant(each.expire_time)}, and {used}"
        fix = (
            f"run tocsin token create {quote(each.principal)} --expires 90d --file NEW, "
            f"replace the credential file, then run tocsin token revoke {each.id}"
        )
        yield Finding("tokens", each.principal, message, Level.WARNING, fix)
    if more := report.expiring_token_count - len(report.expiring_tokens):
        message, fix = f"{more} more in use will expire after these", "see tocsin token list"
        yield Finding("tokens", "cluster", message, Level.WARNING, fix)


def backups(reports: Sequence[NodeDiagnostics]) -> Iterator[Finding]:
    if not any(each.records_backups for each in reports):
        return
    age = min((each.backup_age for each in reports if each.backup_age is not None), default=None)
    yield graded(
        "backups",
        "cluster",
        "no backup is recorded" if age is None else f"the last backup is {shown_elapsed(age)} old",
        warns=age is None or age > BACKUP_WARNING,
        fix="run tocsin cluster backup FILE, and schedule it at least daily",
    )
