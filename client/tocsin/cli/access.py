"""`tocsin access`: onboarding, grants, quotas and the access log."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import timedelta
from itertools import islice
from pathlib import Path
from typing import Any

import click
import yaml

from tocsin._quotas import COUNT_MAX, PRIORITY_MAX, QUOTAS, Quota, parse_bytes
from tocsin._specs.access_file import access_document, read_access
from tocsin._specs.errors import SpecError
from tocsin._specs.times import shown_instant
from tocsin.access import AccessEvent, AccessPolicy, NamespacePolicy, Principal
from tocsin.cli import _output
from tocsin.cli._files import BadInput, read_text
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Function, Settings, global_options, pass_settings
from tocsin.cli.token import expires_option, expiry, issue
from tocsin.client._access import generate_token

LOG_TAIL = 100


def _policy_options(function: Function) -> Function:
    """Options named after the fields of NamespacePolicy."""
    for option in (
        click.option(
            "--max-priority",
            type=click.IntRange(0, PRIORITY_MAX),
            metavar="N",
            help="Fire and dispatch jobs with a higher priority at this one.",
        ),
        *map(_quota_option, reversed(QUOTAS)),
        click.option(
            "--fence-prefix",
            "fence_prefixes",
            multiple=True,
            metavar="PREFIX",
            help="Grant the fences whose names begin with this. Repeatable.",
        ),
        click.option(
            "--queue", "queues", multiple=True, metavar="NAME", help="Queue to grant. Repeatable."
        ),
    ):
        function = option(function)
    return function


def _quota_option(quota: Quota) -> Callable[[Function], Function]:
    return click.option(
        "--" + quota.field.replace("_", "-"),
        type=_byte_quota if quota.in_bytes else click.IntRange(1, COUNT_MAX),
        metavar="SIZE" if quota.in_bytes else "N",
        callback=lambda ctx, param, value: value or 0,
        help=quota.help,
    )


def _byte_quota(text: str) -> int:
    if size := parse_bytes(text):
        return size
    raise ValueError("must be at least 1B; to remove a quota, use `tocsin access apply`")


@click.group()
@global_options
def access() -> None:
    """Manage teams, roles, grants and quotas, and read the access log. Needs the admin role.

    \b
    Examples:
      tocsin access onboard billing
      tocsin access apply -f access.yaml
    """


@access.command(short_help="Give a team a namespace, a queue and credentials.")
@click.argument("team")
@_policy_options
@expires_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    default=".",
    metavar="DIR",
    help="Where to write the credential files.  [default: the current directory]",
)
@global_options
@pass_settings
def onboard(
    settings: Settings,
    /,
    *,
    team: str,
    queues: tuple[str, ...],
    expires: timedelta | None,
    directory: Path,
    **fields: Any,
) -> None:
    """Grant a queue to the namespace TEAM, and write TEAM-editor.cred and TEAM-worker.cred.

    The queue is named TEAM unless you pass --queue. Teams that share a queue can run code on each
    other's workers.

    \b
    Examples:
      tocsin access onboard billing
      tocsin access onboard search --max-jobs 500 --dir credentials
    """
    queues = queues or (team,)
    principals = [
        Principal(f"{team}-editor", [f"editor:{team}"]),
        Principal(f"{team}-worker", [f"worker:{queue}" for queue in queues]),
    ]
    files = {
        directory / f"{each.name}.cred": generate_token(each.name, expiry(expires))
        for each in principals
    }
    issue(settings, AccessPolicy(principals, [NamespacePolicy(team, queues, **fields)]), files)
    _output.note(
        f"Name the team's jobs {team}/NAME. Its jobs and workers need --queue {queues[0]}."
    )


@access.command(short_help="Grant queues or fences to a namespace, or set its quotas.")
@click.argument("namespace")
@_policy_options
@global_options
@pass_settings
def grant(settings: Settings, /, *, namespace: str, **fields: Any) -> None:
    """Add grants to NAMESPACE, or set its quotas. To remove either, use `tocsin access apply`.

    \b
    Examples:
      tocsin access grant billing --queue reports
      tocsin access grant billing --max-jobs 1000 --max-pending-runs 5000
    """
    if not any(fields.values()) and fields["max_priority"] is None:
        raise click.UsageError("specify a queue, a fence prefix, a quota or a priority cap")
    with settings.client() as client:
        policy = AccessPolicy(namespaces=[NamespacePolicy(namespace, **fields)])
        _show_changes(settings, client.apply_access(policy, merge=True))


@access.command(short_help="Apply roles, grants and token hashes from a file.")
@click.option("-f", "--file", required=True, metavar="FILE", help="Access file, or - for stdin.")
@click.option(
    "--prune", is_flag=True, help="Remove or revoke everything that the file does not list."
)
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@global_options
@pass_settings
def apply(settings: Settings, /, *, file: str, prune: bool, dry_run: bool) -> None:
    """Replace the namespace policies and principals in a file, and add its tokens.

    A grant, quota or role that a listed namespace or principal omits is removed. The file is
    applied completely or not at all. A revoked token stays revoked.

    \b
    Examples:
      tocsin access apply -f access.yaml
      tocsin access apply -f access.yaml --prune --dry-run
    """
    try:
        policy = read_access(
            read_text(file), file, lambda text: _output.note(f"warning: {_output.safe(text)}")
        )
    except SpecError as error:
        raise BadInput(_output.safe(str(error))) from error
    with settings.client() as client:
        _show_changes(settings, client.apply_access(policy, prune=prune, validate_only=dry_run))
    if dry_run:
        _output.note("dry run: nothing was changed")


@access.command(short_help="Print the current settings as an access file.")
@global_options
@pass_settings
def export(settings: Settings, /) -> None:
    """Print all namespace policies, principals and the hashes of active tokens.

    Keep a current copy: after a restore, tokens work again only once it is applied.

    \b
    Examples:
      tocsin access export > access.yaml
    """
    with settings.client() as client:
        policy = client.get_access()
    _show_file(settings, policy)
    if suspended := sum(each.status == "suspended" for each in policy.tokens):
        _output.note(f"left out {suspended} suspended tokens; see tocsin token list -o yaml")


@access.command(short_help="Print the grants that existing jobs lack.")
@global_options
@pass_settings
def plan(settings: Settings, /) -> None:
    """Print an access file with the grants that existing jobs, runs and fences lack.

    Review and apply it before you enable authentication, so that no run has to wait.

    \b
    Examples:
      tocsin access plan > grants.yaml
    """
    with settings.client() as client:
        _show_file(settings, client.plan_access())


@access.command(short_help="Show who changed what.")
@click.option(
    "--after",
    type=Whole(0),
    metavar="SEQUENCE",
    help=f"Show all events after this one; 0 for all.  [default: the last {LOG_TAIL}]",
)
@click.option("--admin", is_flag=True, help="Show only changes to access or the cluster itself.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events.")
@global_options
@pass_settings
def log(settings: Settings, /, *, after: int | None, admin: bool, follow: bool) -> None:
    """Print the access log, oldest first. With -o json, each event is one line.

    Where events have been evicted, a note on stderr and the field `followsGap` report it.

    \b
    Examples:
      tocsin access log --admin
      tocsin access log --after 0 --follow -o json
    """
    with settings.client() as client:
        if after is None:
            newest = client.access_log(newest_first=True, administrative_only=admin)
            after = min((each.sequence for each in islice(newest, LOG_TAIL)), default=1) - 1
        for event in client.access_log(after=after, administrative_only=admin, follow=follow):
            if event.follows_gap:
                _output.note(f"gap: events after {after} and before {event.sequence} were evicted")
            after = event.sequence
            _show_event(settings, event)


def _show_event(settings: Settings, event: AccessEvent) -> None:
    line = (
        f"{event.sequence}  {shown_instant(event.time)}  {event.principal} ({event.token_id})  "
        f"{event.action}  {event.target}"
    )
    _output.stream_object(settings, lambda: as_json(event), name=str(event.sequence), line=line)


def _show_changes(settings: Settings, changes: Iterable[str]) -> None:
    text = "\n".join(map(_output.safe, changes)) or "no changes"
    _output.show_object(
        settings, lambda: {"changes": changes}, name="", text=lambda: click.echo(text)
    )


def _show_file(settings: Settings, policy: AccessPolicy) -> None:
    document = access_document(policy)
    _output.show_object(
        settings,
        lambda: document,
        name=" ".join(document["namespaces"]),
        text=lambda: click.echo(yaml.safe_dump(document, sort_keys=False), nl=False),
    )
