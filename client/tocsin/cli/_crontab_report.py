"""Prints the plan of `tocsin crontab import`, and what the user must still do."""

import contextlib
import shlex
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import click

from tocsin._job_masking import masked_command
from tocsin._losses import Losses, losses_json, suffix, total
from tocsin._scripts import CRONTAB_LABEL
from tocsin.cli import _output
from tocsin.cli._options import Settings
from tocsin.crontab import DIFFERENCES_FROM_CRON, Entry, Plan
from tocsin.crontab._machine import (
    is_user,
)
from tocsin.crontab._names import slugify
from tocsin.crontab._stored import Line
from tocsin.errors import (
    ApiError,
)
from tocsin.types import Job
lazy from tocsin.client import Client

WATCHED_MAX = 100  # the most jobs that one subscription can name
EXIT_REFUSED = 4


@dataclass
class Step:
    """One line that becomes a job, and what applying it does or would do."""

    source: str
    entry: Entry
    job: Job
    action: str = (
        "unknown"  # create, update, no change, refused; unknown: the cluster was not asked
    )
    why: str = ""

    @property
    def line(self) -> Line:
        return self.job.labels[CRONTAB_LABEL], self.entry


def refused_count(plans: Sequence[Plan], steps: Sequence[Step]) -> int:
    return sum(len(plan.refused) for plan in plans) + sum(
        step.action == "refused" for step in steps
    )


def print_result(
    settings: Settings,
    plans: Sequence[Plan],
    steps: Sequence[Step],
    gone: Sequence[str],
    options: dict[str, Any],
    *,
    lost: Mapping[str, Losses],
    at_stake: Mapping[str, Losses],
    done: bool,
) -> None:
    """Prints the plan, what was done with it, and what the user should know.

    Args:
        lost: By deleted job, what goes with it.
        at_stake: By retired job, the work that keeps it.
    """
    refused = refused_count(plans, steps)
    if settings.output in {"json", "yaml"}:
        data = _plan_json(plans, steps, gone, done=done)
        if options["prune"]:
            data["losses"] = {name: losses_json(each) for name, each in lost.items()}
            data["atStake"] = {name: losses_json(each) for name, each in at_stake.items()}
        _output.show_object(settings, lambda: data, name="", text=lambda: None)
    else:
        print_plan(settings, plans, steps)
    if settings.output in ("table", "wide"):
        click.echo(_summary(steps, refused, done=done, deleted=len(lost), retired=len(at_stake)))
    if lost:
        detail = suffix(total(lost.values()))
        _output.note(f"{'deleted' if done else 'would delete'}: {' '.join(lost)}{detail}")
    if gone and not refused and not options["prune"]:
        _output.note(
            f"warning: no longer in the file but still a job: {' '.join(gone)}; --prune deletes"
            " such jobs, unless a person has paused them"
        )
    if any(step.action in ("create", "unknown") for step in steps):
        for difference in DIFFERENCES_FROM_CRON:
            _output.note(f"note: {difference}")
    for note in _mail_notes(steps, options["namespace"]).values():
        _output.note(note)
    _note_users(sorted({step.entry.run_as for step in steps if step.entry.run_as}))
    if refused and not options["partial"]:
        _output.note(
            "error: lines were refused, so nothing was imported; correct them, or pass --partial "
            "to import the others"
        )
        click.get_current_context().exit(EXIT_REFUSED)


def _mail_notes(steps: Sequence[Step], namespace: str) -> dict[str, str]:
    """How to create the subscriptions that replace each MAILTO, by names that edits keep."""
    groups: dict[tuple[str, str, bool], list[str]] = {}
    for step in steps:
        if step.action != "refused" and (address := step.entry.env.get("MAILTO")):
            key = step.job.labels[CRONTAB_LABEL], address, step.entry.mails_successes
            groups.setdefault(key, []).append(step.job.name)
    notes = {}
    for (label, address, mails_successes), jobs in groups.items():
        destination = slugify(address, 63)
        events = " --on problems,succeeded --only-with-output --include-output" * mails_successes
        for first in range(0, len(jobs), WATCHED_MAX):
            digest = zlib.crc32(ascii((label, address, mails_successes, first)).encode())
            name = f"{_mail_prefix(namespace, label)}{digest:08x}"
            words = shlex.join([name, "--update", "--destination", destination])
            watched = shlex.join(f"--job={job}" for job in jobs[first : first + WATCHED_MAX])
            notes[name] = (
                f"note: to mail {address}, put a URL like mailtos://HOST?from=...&to=... in the "
                f"file {namespace}/{destination} of the notify worker's --destinations-dir, "
                f"and run: tocsin notification create {words}{events} {watched}"
            )
    return notes


def _mail_prefix(namespace: str, label: str) -> str:
    return f"{namespace}/{slugify(label, 48)}-mail-"


def note_old_mail(client: Client, steps: Sequence[Step], namespace: str) -> None:
    prefixes = {_mail_prefix(namespace, step.job.labels[CRONTAB_LABEL]) for step in steps}
    with contextlib.suppress(ApiError):  # The import itself has succeeded.
        names = (job.name for job in client.list_jobs(namespace, "handler=notify"))
        own = {name for name in names if name[:-8] in prefixes}
        if old := " ".join(sorted(own - _mail_notes(steps, namespace).keys())):
            _output.note(f"warning: a MAILTO is gone; run: tocsin notification delete {old}")


def _note_users(users: Sequence[str]) -> None:
    if users:
        allowed = " ".join(f"--allow-user {user}" for user in users)
        _output.note(f"note: start the workers as root with `tocsin worker shell {allowed}`")
    if missing := [user for user in users if not is_user(user)]:
        _output.note(
            f"warning: this machine has no user {', '.join(missing)}; check that the workers' "
            "hosts do, and that each line has a user field"
        )


def print_plan(settings: Settings, plans: Sequence[Plan], steps: Sequence[Step]) -> None:
    """The table of jobs on stdout; each refused line, warning and decision on stderr."""
    if settings.output == "name":
        for step in steps:
            click.echo(step.job.name)
    elif settings.output in ("table", "wide") and steps:
        _output.table(
            ["LINE", "JOB", "SCHEDULE", "ZONE", "COMMAND", "ACTION"],
            [
                [
                    f"{step.source}:{step.entry.line_number}",
                    step.job.name,
                    step.entry.schedule,
                    step.entry.time_zone,
                    masked_command(step.entry.command),
                    step.action,
                ]
                for step in steps
            ],
            spare=("ZONE", "LINE", "COMMAND"),
        )
    for plan in plans:
        for problem in plan.problems:
            where = f"{plan.source_name}:{problem.line_number}"
            fix = f"; {problem.fix}" if problem.fix else ""
            _output.note(f"{where}: {problem.severity}: {problem.message}{fix}")
    remarks: dict[tuple[str, str], list[str]] = {}
    for step in steps:
        line = str(step.entry.line_number)
        if step.why:
            _output.note(f"{step.source}:{line}: refused: {step.why}")
        for remark in step.entry.notes:
            remarks.setdefault((step.source, remark), []).append(line)
    for (source, remark), lines in remarks.items():
        _output.note(f"{source}:{','.join(lines)}: {remark}")


def _summary(steps: Sequence[Step], refused: int, *, done: bool, deleted: int, retired: int) -> str:
    counts = Counter(step.action for step in steps)
    counts.update(delete=deleted, retire=retired)
    changes = [
        f"{verb} {counts[verb]}" if not done else f"{counts[verb]} {verb}d"
        for verb in ("create", "update", "delete", "retire")
        if counts[verb]
    ]
    if counts["unknown"]:
        changes.append(f"create or update {counts['unknown']}")
    said = ", ".join(changes)
    said = (said if done else f"would {said}") if changes else "no changes"
    rest = [f"{counts['no change']} unchanged"] if changes and counts["no change"] else []
    rest += [f"{refused} refused"] if refused else []
    return ", ".join([said, *rest])


def _plan_json(
    plans: Sequence[Plan], steps: Sequence[Step], gone: Sequence[str], *, done: bool
) -> dict[str, Any]:
    return {
        "applied": done,
        "jobs": [
            {
                "source": step.source,
                "line": step.entry.line_number,
                "job": step.job.name,
                "schedule": step.entry.schedule,
                "timeZone": step.entry.time_zone,
                "command": masked_command(step.entry.command),
                **({"user": step.entry.run_as} if step.entry.run_as else {}),
                "action": step.action,
                "why": step.why,
                "notes": list(step.entry.notes),
            }
            for step in steps
        ],
        "problems": [
            {
                "source": plan.source_name,
                "line": problem.line_number,
                "severity": problem.severity,
                "message": problem.message,
                "fix": problem.fix,
            }
            for plan in plans
            for problem in plan.problems
        ],
        "noLongerInFile": list(gone),
    }
