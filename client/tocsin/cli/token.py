"""`tocsin token` and `tocsin whoami`."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click

from tocsin._durable import make_folder, write_private
from tocsin._losses import Losses, losses_json
from tocsin._quotas import QUOTAS
from tocsin._specs.times import shown_instant
from tocsin._transport import credentials
from tocsin._transport.channel import resolve
from tocsin.access import AccessPolicy, Identity, IssuedToken, Principal, Token
from tocsin.cli import _current, _output, _plan
from tocsin.cli._files import BadInput
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._output import Column
from tocsin.cli._values import DURATION
from tocsin.client._access import generate_token
from tocsin.errors import ApiError, ConfigError, FailedPrecondition, NotFound
lazy from tocsin.client import Client


def _status(token: Token) -> str:
    until = token.reinstate_until_time
    return f"revoked; reversible until {shown_instant(until)}" if until else token.status


_COLUMNS: tuple[Column[Token], ...] = (
    Column("ID", lambda each: each.id),
    Column("PRINCIPAL", lambda each: each.principal),
    Column("STATUS", _status),
    Column("CREATED", lambda each: shown_instant(each.create_time)),
    Column("EXPIRES", lambda each: shown_instant(each.expire_time)),
    Column("SESSION OF", lambda each: each.parent_id or "-", wide=True),
)

expires_option = click.option(
    "--expires",
    type=DURATION,
    metavar="DURATION",
    help="Token lifetime, such as 90d.  [default: 90d for NAMESPACE:name, otherwise no expiry]",
)


@click.command()
@global_options
@pass_settings
def whoami(settings: Settings, /) -> None:
    """Show your principal, roles, and the grants and quotas of your namespaces.

    \b
    Examples:
      tocsin whoami
    """
    with settings.client() as client:
        found = client.whoami()
    _output.show_object(
        settings,
        lambda: as_json(found),
        name=found.principal.name,
        text=lambda: _print_identity(found),
    )


@click.group()
@global_options
def token() -> None:
    """Create, list, revoke and reactivate tokens.

    An admin manages all tokens. An owner of a namespace creates, lists and revokes those of the
    principals named NAMESPACE:name.

    \b
    Examples:
      tocsin token create ann --role operator:billing --expires 90d
      tocsin token list
    """


@token.command(short_help="Create a token and write its credential file.")
@click.argument("principal")
@click.option(
    "--role",
    "roles",
    multiple=True,
    metavar="ROLE",
    help="Role of the token: viewer:NAMESPACE, operator:NAMESPACE, editor:NAMESPACE, "
    "owner:NAMESPACE, worker:QUEUE, monitor, backup or admin. Repeatable.",
)
@expires_option
@click.option(
    "--file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="File to create.  [default: PRINCIPAL.cred, or PRINCIPAL.token with --bare]",
)
@click.option("--bare", is_flag=True, help="Write only the token, as Prometheus expects.")
@global_options
@pass_settings
def create(
    settings: Settings,
    /,
    *,
    principal: str,
    roles: tuple[str, ...],
    expires: timedelta | None,
    file: Path | None,
    bare: bool,
) -> None:
    """Create a token for PRINCIPAL and write it to a new credential file.

    The token gets exactly the given roles. All tokens of a principal share its roles, so the
    command fails if PRINCIPAL has a token with other roles. To rotate a token, create another one
    without --role, deploy it, then revoke the old one. An owner must name the principal
    NAMESPACE:name; in the default file name, the colon becomes a dash.

    \b
    Examples:
      tocsin token create ann --role operator:billing --expires 90d
      tocsin token create billing:ci --role editor:billing
      tocsin token create prometheus --role monitor --bare
    """
    if not roles:
        with settings.client() as client:
            if all(each.name != principal for each in client.get_access().principals):
                raise click.UsageError(f"{principal!r} is a new principal, so it needs --role")
    issued = generate_token(principal, expiry(expires))
    path = file or Path(f"{principal.replace(':', '-')}.{'token' if bare else 'cred'}")
    issue(settings, AccessPolicy([Principal(principal, roles)]), {path: issued}, bare=bare)


@token.command("list", short_help="List tokens.")
@click.argument("principal", required=False)
@click.option(
    "--all", "everything", is_flag=True, help="Include revoked tokens and login sessions."
)
@click.option("--suspended", is_flag=True, help="Only tokens that a restore suspended.")
@click.option("--pruned", is_flag=True, help="Only tokens that a prune revoked within 24 hours.")
@global_options
@pass_settings
def list_tokens(
    settings: Settings, /, *, principal: str | None, everything: bool, suspended: bool, pruned: bool
) -> None:
    """List all tokens, or those of PRINCIPAL. Root tokens are in the cluster file instead.

    \b
    Examples:
      tocsin token list
      tocsin token list --suspended
    """
    with settings.client() as client:
        found = [each for each in client.get_access().tokens if principal in (None, each.principal)]
    if suspended or pruned:
        found = _inactive(found, suspended=suspended, pruned=pruned)
    elif not everything:
        found = [each for each in found if each.status != "revoked" and not each.parent_id]
    found.sort(key=lambda each: (each.principal, each.create_time))
    _output.show_list(
        settings, found, _COLUMNS, to_json=as_json, name=lambda each: each.id, empty="no tokens"
    )


@token.command(short_help="Revoke a token permanently.")
@click.argument("token_id", metavar="ID")
@global_options
@pass_settings
def revoke(settings: Settings, /, *, token_id: str) -> None:
    """Revoke the token with this ID, end its login sessions and close its streams.

    \b
    Examples:
      tocsin token revoke 3f9a1c0e5b7d2486
    """
    with settings.client() as client:
        found = client.revoke_token(token_id)
    line = f"revoked token {found.id} of {found.principal}"
    _output.show_object(
        settings, lambda: as_json(found), name=found.id, text=lambda: click.echo(line)
    )


@token.command(short_help="Make suspended or recently pruned tokens valid again.")
@click.argument("names", metavar="[ID|PRINCIPAL]...", nargs=-1)
@click.option("--suspended", is_flag=True, help="Tokens that a restore suspended.")
@click.option("--pruned", is_flag=True, help="Tokens that a prune revoked within 24 hours.")
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@_plan.yes_option
@global_options
@pass_settings
def reactivate(
    settings: Settings,
    /,
    *,
    names: tuple[str, ...],
    suspended: bool,
    pruned: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Reactivate tokens that a restore suspended, or that a prune revoked within 24 hours.

    Select them by ID, by principal, or all of one kind. The command prints its plan and asks;
    without a terminal it needs --yes. A token that tocsin token revoke ended stays revoked.
    Repeating the command is safe.

    \b
    Examples:
      tocsin token reactivate --suspended
      tocsin token reactivate billing-worker 3f9a1c0e5b7d2486
      tocsin token reactivate --pruned --dry-run
    """
    if not (names or suspended or pruned):
        raise click.UsageError("specify token IDs or principals, --suspended or --pruned")
    with settings.client() as client:
        stored = client.get_access()
        named = _named(stored.tokens, names) if names else stored.tokens
        chosen = _inactive(named, suspended=suspended or not pruned, pruned=pruned or not suspended)
        changes = client.reactivate_tokens(chosen, validate_only=True)
        warnings = _reactivation_warnings(chosen, stored)
        if dry_run:
            for text in warnings:
                _output.note(f"warning: {text}")
        else:
            _plan.review(changes, yes=yes, warnings=warnings, required=True)
            changes = client.reactivate_tokens(chosen)
    show_changes(settings, changes, dry_run=dry_run)


def _inactive(tokens: Sequence[Token], *, suspended: bool, pruned: bool) -> list[Token]:
    return [
        each
        for each in tokens
        if (suspended and each.status == "suspended") or (pruned and each.reinstate_until_time)
    ]


def _named(tokens: Sequence[Token], names: Sequence[str]) -> list[Token]:
    """The tokens with these IDs or principals. Fails if a name has none that can be valid."""
    found: dict[str, Token] = {}
    for name in names:
        own = [t for t in tokens if name in (t.id, t.principal) and not t.parent_id]
        if not own:  # The name is not repeated, in case it is a secret.
            message = f"argument {names.index(name) + 1} is no token's ID or principal"
            raise NotFound(message, reason="TOKEN_NOT_FOUND", hint="see tocsin token list --all")
        if all(t.status in ("revoked", "expired") and not t.reinstate_until_time for t in own):
            raise FailedPrecondition(
                f"token {own[-1].id} of {own[-1].principal} is {own[-1].status} for good",
                hint="create another with tocsin token create",
            )
        found |= {each.id: each for each in own}
    return list(found.values())


def _reactivation_warnings(chosen: Sequence[Token], stored: AccessPolicy) -> list[str]:
    warnings = []
    if any(each.status == "suspended" for each in chosen):
        warnings.append(
            "revocations and role changes made after the backup are lost; revoke those tokens"
            " again first, with tocsin token revoke ID"
        )
    if len(prunes := {each.reinstate_until_time for each in chosen} - {None}) > 1:
        warnings.append(
            f"this undoes {len(prunes)} separate prunes; see tocsin token list --pruned"
        )
    if {each.principal for each in chosen} - {each.name for each in stored.principals}:
        warnings.append(
            "pruned grants and quotas do not come back; apply your access file, or see tocsin"
            " access plan"
        )
    return warnings


def show_changes(
    settings: Settings,
    changes: Sequence[str],
    *,
    dry_run: bool = False,
    losses: Losses | None = None,
) -> None:
    text = "\n".join(map(_output.safe, changes)) or "no changes"
    data = {"changes": changes, **({} if losses is None else {"losses": losses_json(losses)})}
    _output.show_object(settings, lambda: data, name="", text=lambda: click.echo(text))
    if dry_run:
        _output.note("dry run: nothing was changed")
    elif str(losses or ""):
        _output.note(f"deleted {losses}")


def expiry(lifetime: timedelta | None) -> datetime | None:
    try:
        return None if lifetime is None else (datetime.now(UTC) + lifetime).replace(microsecond=0)
    except OverflowError:
        raise click.UsageError("--expires is too far in the future") from None


def issue(
    settings: Settings,
    policy: AccessPolicy,
    files: Mapping[Path, IssuedToken],
    *,
    bare: bool = False,
    reuse: bool = False,
) -> None:
    """Merges a policy with new tokens. Files are written first, so no valid token is ever lost.

    Args:
        reuse: Keep each file that already has a valid token of its principal.
    """
    written: list[Path] = []
    with settings.client() as client:
        kept = _already_issued(client, files) if reuse else {}
        every = {path: kept.get(path, each.token) for path, each in files.items()}
        files = {path: each for path, each in files.items() if path not in kept}
        policy = replace(policy, tokens=[each.token for each in files.values()])
        client.apply_access(policy, merge=True, validate_only=True)
        own = replace(shareable(settings, warns=not bare), issuers=())
        try:
            for path, issued in files.items():
                whole = credentials.dumps(replace(own, token=issued.secret))
                _write(path, f"{issued.secret}\n" if bare else whole)
                written.append(path)
            changes = client.apply_access(policy, merge=True)
        except (BadInput, ApiError) as error:
            for path in written:
                if isinstance(error, ApiError) and error.may_have_taken_effect:
                    _output.note(f"kept {path}; test it with tocsin whoami")
                else:
                    path.unlink()
            raise
    tokens = [
        {"id": each.id, "principal": each.principal, "sha256": each.sha256, "file": str(path)}
        for path, each in every.items()
    ]
    lines = [*changes, *(f"{'kept' if path in kept else 'wrote'} {path}" for path in every)]
    _output.show_object(
        settings,
        lambda: {"changes": changes, "tokens": tokens},
        name=" ".join(each["id"] for each in tokens),
        text=lambda: click.echo("\n".join(map(_output.safe, lines))),
    )


def _already_issued(client: Client, files: Mapping[Path, IssuedToken]) -> dict[Path, Token]:
    """The valid token in each file that exists. Raises BadInput for a file that has none."""
    existing = [path for path in files if path.exists()]
    known = {each.sha256: each for each in client.get_access().tokens} if existing else {}
    found: dict[Path, Token] = {}
    for path in existing:
        principal, token = files[path].token.principal, None
        with contextlib.suppress(ConfigError):
            token = known.get(credentials.token_hash(credentials.read(path).token).hex())
        if token is None or token.principal != principal:
            problem = f"it has no token of {principal} in this cluster"
        elif token.status == "suspended" or token.reinstate_until_time:
            problem = f"its token is {token.status} (see tocsin token reactivate)"
        elif token.status != "active":
            problem = f"its token is {token.status}"
        else:
            found[path] = token
            continue
        raise BadInput(f"{path} exists, but {problem}; move it away to get a new one")
    return found


def shareable(settings: Settings, *, warns: bool = True) -> credentials.Credentials:
    """The caller's credentials, with the endpoints that it used and without former members."""
    nodes = resolve(settings.target, settings.credentials)
    assert nodes.credentials is not None, "only a secured cluster accepts tokens"
    current, own = _current.ask(nodes, settings.timeout_s), nodes.credentials.current()
    web = current.with_members(own, keep_addresses=True).web
    used = replace(own, endpoints=dict(nodes), shards={})
    if warns and current.is_forwarded(used):
        _output.note(
            f"warning: the credentials name only {', '.join(used.endpoints.values())}, which works "
            "only on this machine. Elsewhere, as in a pod, name the cluster's Service or its "
            f"members: export TOCSIN_ENDPOINTS={','.join(current.endpoints.values())}"
        )
    return replace(current.with_members(used, keep_addresses=True), web=web)


def _write(path: Path, text: str) -> None:
    try:
        make_folder(path.parent, 0o700)
        write_private(path, text.encode())
    except OSError as error:
        raise BadInput(f"cannot create {path}: {error.strerror}") from error


def _print_identity(found: Identity) -> None:
    if not found.token_id:
        click.echo("This cluster has no authentication: every caller is an admin.")
        return
    pairs = [
        ("Principal", found.principal.name),
        ("Roles", ", ".join(found.principal.roles) or "none"),
        ("Token", found.token_id),
        ("Expires", shown_instant(found.expire_time) if found.expire_time else "never"),
    ]
    if found.session is not None:
        pairs.insert(1, ("Name", f"{found.session.display_name} (issuer {found.session.issuer})"))
        pairs += [(f"Binding {e.binding}", ", ".join(e.roles)) for e in found.session.bindings]
    for policy in found.namespaces:
        parts = {
            "queues": ", ".join(policy.queues) or "none",
            "fence prefixes": ", ".join(policy.fence_prefixes),
            **{f"{quota.label} quota": getattr(policy, quota.field) for quota in QUOTAS},
            "priority cap": "" if policy.max_priority is None else str(policy.max_priority),
        }
        text = "; ".join(f"{label} {value}" for label, value in parts.items() if value)
        pairs.append((f"Namespace {policy.name}", text))
    _output.fields(pairs)
