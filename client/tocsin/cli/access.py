"""`tocsin access`: onboarding, grants, quotas and the access log."""

import difflib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple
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
from tocsin.cli import _output, _plan, _queue_workers
from tocsin.cli._files import BadInput, read_text
from tocsin.cli._json import as_json
from tocsin.cli._lazy import LazyGroup
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Function, Settings, global_options, pass_settings
from tocsin.cli._paging_route import route_advice
from tocsin.cli.token import expires_option, expiry, issue, show_changes
from tocsin.client._access import generate_token, team_of
lazy from tocsin.client import Client

LOG_TAIL = 100
_NUMBERING = "-_.0123456789"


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


@click.group(
    cls=LazyGroup, lazy={"offboard": ("tocsin.cli.offboard", "Remove a team's access and jobs.")}
)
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
@_plan.yes_option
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
    yes: bool,
    **fields: Any,
) -> None:
    """Grant a queue to the namespace TEAM, and write TEAM-editor.cred and TEAM-worker.cred.

    The queue is named TEAM unless you pass --queue. Teams that share a queue can run code on each
    other's workers, so the command asks on a terminal if another namespace has the queue.
    Repeating the command is safe: it keeps the files that have a valid token. It also prints the
    team's Alertmanager route for central paging.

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
    policy = AccessPolicy(principals, [NamespacePolicy(team, queues, **fields)])
    with settings.client() as client:
        _review(client, policy, yes=yes, merge=True)
    issue(settings, policy, files, reuse=True)
    advice = f"With these credentials, a job NAME means {team}/NAME"
    if len(queues) == 1:
        _output.note(f"{advice}, and jobs and workers use the queue {queues[0]}.")
    else:
        _output.note(f"{advice}. Its jobs and workers need a queue, such as --queue {queues[0]}.")
    for line in route_advice(team).split("\n"):
        _output.note(line)


@access.command(short_help="Grant queues or fences to a namespace, or set its quotas.")
@click.argument("namespace")
@_policy_options
@click.option(
    "--worker",
    "workers",
    multiple=True,
    metavar="PRINCIPAL",
    help="Also let this principal serve the queues, with the tokens that it has. Repeatable.",
)
@click.option(
    "--release-runs",
    is_flag=True,
    help="Let the waiting runs from before the namespace's offboarding start.",
)
@_plan.yes_option
@global_options
@pass_settings
def grant(
    settings: Settings,
    /,
    *,
    namespace: str,
    workers: tuple[str, ...],
    release_runs: bool,
    yes: bool,
    **fields: Any,
) -> None:
    """Add grants to NAMESPACE, or set its quotas. To remove either, use `tocsin access apply`.

    If another namespace has one of the queues, the command prints its plan and asks on a terminal.

    \b
    Examples:
      tocsin access grant billing --queue reports --worker billing-worker
      tocsin access grant billing --max-jobs 1000 --max-pending-runs 5000
    """
    if workers and not fields["queues"]:
        raise click.UsageError("--worker needs --queue")
    if not (release_runs or any(fields.values())) and fields["max_priority"] is None:
        raise click.UsageError("specify a queue, a fence prefix, a quota or a priority cap")
    with settings.client() as client:
        principals = _queue_workers.with_queues(client, workers, fields["queues"])
        policy = AccessPolicy(principals, [NamespacePolicy(namespace, **fields)])
        stored = _review(client, policy, yes=yes, merge=True)
        changes = client.apply_access(policy, merge=True, release_runs=release_runs)
    show_changes(settings, changes)
    for note in _queue_workers.notes(stored, namespace, fields["queues"], workers):
        _output.note(note)
    if release_runs and f"namespace {namespace}: earlier runs released" in changes:
        _output.note(
            "warning: withheld runs now start even if the team cancels or replaces them by key, or "
            f"already has; as an admin, review tocsin run list {namespace}/ and cancel them by name"
        )
    known = {"default", *(each.name for each in stored.namespaces)}
    if namespace not in known:
        # A numbered sibling, such as team-2 beside team-1, is deliberate.
        others = [each for each in known if each.rstrip(_NUMBERING) != namespace.rstrip(_NUMBERING)]
        if meant := difflib.get_close_matches(namespace, others, n=1, cutoff=0.8):
            _output.note(f"warning: namespace {namespace} is new; did you mean {meant[0]}?")
        elif not fields["queues"]:
            _output.note(f"warning: namespace {namespace} is new, and has no queue yet")


@access.command(short_help="Apply roles, grants and token hashes from a file.")
@click.option("-f", "--file", required=True, metavar="FILE", help="Access file, or - for stdin.")
@click.option(
    "--prune",
    is_flag=True,
    help="Remove or revoke all that the file does not list, except what owners manage.",
)
@click.option(
    "--reinstate",
    is_flag=True,
    help="Reinstate listed tokens, and history, that a prune took within 24 hours.",
)
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@_plan.yes_option
@global_options
@pass_settings
def apply(
    settings: Settings, /, *, file: str, prune: bool, reinstate: bool, dry_run: bool, yes: bool
) -> None:
    """Replace the namespace policies, principals and bindings in a file, and add its tokens.

    A grant, quota or role that a listed namespace or principal omits is removed. The file is
    applied completely or not at all. A revoked token stays revoked, unless --reinstate applies.
    With --prune, or if a queue becomes shared, the command prints its plan and asks on a terminal.

    \b
    Examples:
      tocsin access apply -f access.yaml
      tocsin access apply -f access.yaml --prune --dry-run
      tocsin access apply -f current.yaml --reinstate
    """
    try:
        policy = read_access(
            read_text(file), file, lambda text: _output.note(f"warning: {_output.safe(text)}")
        )
    except SpecError as error:
        raise BadInput(_output.safe(str(error))) from error
    with settings.client() as client:
        stored = _review(client, policy, yes=yes, dry_run=dry_run, prune=prune, reinstate=reinstate)
        changes = client.apply_access(
            policy, prune=prune, reinstate=reinstate, validate_only=dry_run
        )
    listed = {each.id for each in policy.tokens}
    for each in stored.tokens:
        reversible = each.reinstate_until_time is not None
        if each.id in listed and each.status == "revoked" and not (reinstate and reversible):
            remedy = "; --reinstate undoes its prune" if reversible else ""
            _output.note(f"warning: token {each.id} of {each.principal} stays revoked{remedy}")
    show_changes(settings, changes, dry_run=dry_run)


def _review(
    client: Client,
    policy: AccessPolicy,
    *,
    yes: bool,
    dry_run: bool = False,
    merge: bool = False,
    prune: bool = False,
    reinstate: bool = False,
) -> AccessPolicy:
    """Asks before a prune, or before a queue becomes shared. Returns the stored settings."""
    stored = client.get_access()
    warnings = list(_sharing_warnings(stored, policy, merge=merge, prune=prune))
    if not merge and (emptied := ", ".join(_emptied(stored, policy, prune=prune))):
        _output.note(
            f"warning: removing every grant and quota counts as offboarding: {emptied}; to undo "
            "it, apply the earlier file with --reinstate within 24 hours, before the team's tokens "
            "or bindings change"
        )
    if not (prune or warnings):
        return stored
    steps = client.apply_access(
        policy, merge=merge, prune=prune, reinstate=reinstate, validate_only=True
    )
    if prune:
        warnings += _prune_warnings(client, stored, policy)
    if dry_run:
        for text in warnings:
            _output.note(f"warning: {text}")
    else:
        _plan.review(steps, yes=yes, warnings=warnings)
    return stored


def _emptied(stored: AccessPolicy, policy: AccessPolicy, *, prune: bool) -> Iterator[str]:
    def is_empty(each: NamespacePolicy) -> bool:
        return not any(astuple(each)[1:]) and each.max_priority is None

    listed = {each.name: is_empty(each) for each in policy.namespaces}
    for old in stored.namespaces:
        # Without access control, losing only quotas is not an offboarding.
        was_granted = old.queues or ((stored.tokens or stored.bindings) and not is_empty(old))
        if was_granted and listed.get(old.name, prune and old.name != "default"):
            yield old.name


def _sharing_warnings(
    stored: AccessPolicy, policy: AccessPolicy, *, merge: bool, prune: bool
) -> Iterator[str]:
    before = {each.name: set(each.queues) for each in stored.namespaces}
    # A pruned namespace has its initial grants.
    after = {"default": {"default"}} if prune else dict(before)
    for each in policy.namespaces:
        after[each.name] = {*each.queues, *(before.get(each.name, ()) if merge else ())}
    holders: dict[str, list[str]] = {}
    for name, queues in sorted(after.items()):
        for queue in queues:
            holders.setdefault(queue, []).append(name)
    for queue, names in sorted(holders.items()):
        if len(names) > 1 and any(queue not in before.get(name, ()) for name in names):
            yield (
                f"queue {queue} will be shared by the namespaces {', '.join(names)}: each can run"
                " code on its workers, and those workers can read the runs of each"
            )


def _prune_warnings(client: Client, stored: AccessPolicy, policy: AccessPolicy) -> Sequence[str]:
    listed = {each.id for each in policy.tokens}
    ended = {
        each.id
        for each in stored.tokens
        if each.status in ("active", "suspended")
        and not (each.parent_id or each.id in listed or team_of(each.principal))
    }
    if not ended:
        return []
    undo = "for 24 hours, tocsin token reactivate --pruned undoes that"
    warnings = [f"tokens revoked: {len(ended)}; their workers exit; {undo}"]
    if client.whoami().token_id in ended:
        warnings.append("this revokes the token that you are using")
    return warnings


@access.command(short_help="Print the current settings as an access file.")
@global_options
@pass_settings
def export(settings: Settings, /) -> None:
    """Print all namespace policies, principals and bindings, and the hashes of active tokens.

    Suspended tokens are left out. A copy that is newer than a backup brings back later tokens
    and grants after a restore.

    \b
    Examples:
      tocsin access export > access.yaml
    """
    with settings.client() as client:
        policy = client.get_access()
    _show_file(settings, policy)
    if suspended := sum(each.status == "suspended" for each in policy.tokens):
        _output.note(
            f"warning: left out {suspended} suspended tokens; run tocsin token reactivate"
            " --suspended, and export again"
        )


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
    who = f"{event.display_name} {event.principal}".lstrip()
    line = (
        f"{event.sequence}  {shown_instant(event.time)}  {who} ({event.token_id})  "
        f"{event.action}  {event.target}"
    )
    if event.run:
        line += f"  by run: {event.run}"
    if event.note:
        line += f"  note: {event.note}"
    _output.stream_object(settings, lambda: as_json(event), name=str(event.sequence), line=line)


def _show_file(settings: Settings, policy: AccessPolicy) -> None:
    document = access_document(policy)
    _output.show_object(
        settings,
        lambda: document,
        name=" ".join(document["namespaces"]),
        text=lambda: click.echo(yaml.safe_dump(document, sort_keys=False), nl=False),
    )
