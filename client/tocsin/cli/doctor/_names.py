"""Finds the jobs that an import before 0.11.0 named after their arguments.

A report is often pasted into a ticket, so all of its findings mask such a name if it may hold a
secret. The other names are only counted, because their advice must remain a command that works.
"""

import json
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from tocsin import _scripts
from tocsin._imports.job_files import NAME_CHARS_MAX
from tocsin._job_masking import MASK, masked_command, masked_payload
from tocsin._specs.job_documents import namespace_of
from tocsin.cli.doctor._checks import Finding, Level
from tocsin.crontab._names import Name, prefix_in, program_slug, slugify
from tocsin.schedule import Cron
from tocsin.types import Job
lazy from tocsin.client import Client

CHECK = "secrets"

_CELERY = "celery"  # the handler, and the value of the label
_SECRET_WORD = re.compile(r"pass(?:w|\b)|pwd|secret|token|apikey|\bkey\b|\bauth", re.IGNORECASE)
_WORD = re.compile("[a-z0-9]+")
_BARE_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*(?<![._-])")
_RENAME = {
    _scripts.CRONTAB_LABEL: "edit the line (a space at its end is enough), and repeat the import "
    "with --prune; if that keeps or retires the old job, delete it with tocsin job delete",
    _scripts.IMPORT_LABEL: "delete the job and its file, repeat the import, and apply the new file",
}


@dataclass(frozen=True)
class OldName:
    """A job whose name has arguments.

    Attributes:
        label: The key of the label that finds it.
        masked: The name without its namespace and arguments.
    """

    job: Job
    label: str
    masked: str
    may_hold_secret: bool


def old_names(client: Client) -> list[OldName]:
    found = [
        *map(_of_crontab, client.list_jobs("", f"handler={_scripts.HANDLER}")),
        *map(_of_celery, client.list_jobs("", f"handler={_CELERY}")),
    ]
    return [each for each in found if each is not None]


def _of_crontab(job: Job) -> OldName | None:
    label, name = job.labels.get(_scripts.CRONTAB_LABEL), Name.of(job.name)
    if label is None or not name.hashes_line:
        return None
    prefix = prefix_in(job.name, label)
    words = name.words.removeprefix(f"{prefix}-")
    members = _scripts.read(job.payload) or {}
    command = members.get("command", "")
    line = f"{command} {members.get('stdin') or ''}"
    program = program_slug(command) if command else words.partition("-")[0]
    has_password = masked_command(line) != line  # The hash then confirms a guess.
    if words == program and not has_password:
        return None
    # The caller may not read the command, or someone has taken a password out of it.
    has_other_words = not set(words.split("-")) <= set(slugify(line, len(line)).split("-"))
    may_hold_secret = has_password or has_other_words or bool(_SECRET_WORD.search(line))
    shown = [prefix, program, MASK] if command else [prefix, MASK]
    return OldName(job, _scripts.CRONTAB_LABEL, "-".join(filter(None, shown)), may_hold_secret)


def _of_celery(job: Job) -> OldName | None:
    """Celery calls an entry that has no name `task(first argument, ...)`."""
    if job.labels.get(_scripts.IMPORT_LABEL) != _CELERY or not (call := _call(job)):
        return None
    task, words = call
    name = job.name.rpartition("/")[2]
    before, _, rest = name.partition(f"{task}-")
    own = _WORD.findall(rest)
    if own and len(name) == NAME_CHARS_MAX:  # It was cut, perhaps inside a word.
        has_arguments = any(each.startswith(own[0]) for each in words)
    else:
        has_arguments = bool(own) and set(own) == words
    if not has_arguments:
        return None
    has_password = masked_payload(job.handler, job.payload) != job.payload
    may_hold_secret = has_password or bool(_SECRET_WORD.search(rest))
    return OldName(job, _scripts.IMPORT_LABEL, f"{before}{task}-{MASK}", may_hold_secret)


def _call(job: Job) -> tuple[str, set[str]] | None:
    """A job's task, and the words of its arguments."""
    try:
        call = json.loads(job.payload)
        arguments = repr([call.get("args", []), call.get("kwargs", {})])
        return call["task"].lower(), set(_WORD.findall(arguments.lower()))
    except ValueError, LookupError, TypeError, AttributeError:
        return None


def findings(found: Iterable[OldName]) -> Iterator[Finding]:
    others: Counter[tuple[str, str, str]] = Counter()
    for each in found:
        namespace, source = namespace_of(each.job.name), each.job.labels[each.label]
        if not each.may_hold_secret:
            others[namespace, each.label, source] += 1
            continue
        times = ", ".join(one.expr for one in each.job.schedules if isinstance(one, Cron))
        message = (
            f"the name of this job{f' ({times})' if times else ''} may hold a secret, which "
            f"viewers and alerts get; to see it, run: {_listing(namespace, each.label, source)}"
        )
        fix = f"change the secret; to rename the job, {_RENAME[each.label]}"
        yield Finding(CHECK, f"{namespace}/{each.masked}", message, Level.WARNING, fix)
    for (namespace, label, source), count in others.items():
        message = (
            f"jobs from {source} have arguments in their names ({count} in all); check them for "
            f"secrets: {_listing(namespace, label, source)}"
        )
        yield Finding(CHECK, namespace, message, Level.NOTE, f"to rename one, {_RENAME[label]}")


def _listing(namespace: str, label: str, source: str) -> str:
    terms = shlex.quote(f"namespace={namespace} label.{label}={source}")
    return f"tocsin job list --filter {terms}"


def without_secrets(report: Iterable[Finding], found: Iterable[OldName]) -> Iterator[Finding]:
    shown = {each.job.name.partition("/")[2]: each.masked for each in found if each.may_hold_secret}

    def masked(text: str) -> str:
        return _BARE_NAME.sub(lambda name: shown.get(name[0], name[0]), text)

    for each in report:
        yield replace(
            each, subject=masked(each.subject), message=masked(each.message), fix=masked(each.fix)
        )
