"""`tocsin token` and `tocsin whoami`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import click

from tocsin._private_file import write_private
from tocsin._quotas import QUOTAS
from tocsin._specs.times import shown_instant
from tocsin._transport import credentials
from tocsin._transport.channel import resolve
from tocsin.access import AccessPolicy, Identity, IssuedToken, Principal, Token
from tocsin.cli import _output
from tocsin.cli._files import BadInput
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._output import Column
from tocsin.cli._values import DURATION
from tocsin.client._access import generate_token
from tocsin.errors import ApiError

_COLUMNS: tuple[Column[Token], ...] = (
    Column("ID", lambda each: each.id),
    Column("PRINCIPAL", lambda each: each.principal),
    Column("STATUS", lambda each: each.status),
    Column("CREATED", lambda each: shown_instant(each.create_time)),
    Column("EXPIRES", lambda each: shown_instant(each.expire_time)),
    Column("SESSION OF", lambda each: each.parent_id or "-", wide=True),
)

expires_option = click.option(
    "--expires",
    type=DURATION,
    metavar="DURATION",
    help="Token lifetime, such as 90d.  [default: no expiry]",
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
    """Create, list and revoke tokens. Needs the admin role.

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
    help="Role to add to the principal: viewer:NAMESPACE, operator:NAMESPACE, editor:NAMESPACE, "
    "worker:QUEUE, monitor, backup or admin. Repeatable.",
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

    All tokens of a principal share its roles. To rotate a token, create another one without
    --role, deploy it, then revoke the old one.

    \b
    Examples:
      tocsin token create ann --role operator:billing --expires 90d
      tocsin token create prometheus --role monitor --bare
    """
    if not roles:
        with settings.client() as client:
            if all(each.name != principal for each in client.get_access().principals):
                raise click.UsageError(f"{principal!r} is a new principal, so it needs --role")
    issued = generate_token(principal, expiry(expires))
    path = file or Path(f"{principal}.{'token' if bare else 'cred'}")
    issue(settings, AccessPolicy([Principal(principal, roles)]), {path: issued}, bare=bare)


@token.command("list", short_help="List tokens.")
@click.argument("principal", required=False)
@click.option(
    "--all", "everything", is_flag=True, help="Include revoked tokens and login sessions."
)
@global_options
@pass_settings
def list_tokens(settings: Settings, /, *, principal: str | None, everything: bool) -> None:
    """List all tokens, or those of PRINCIPAL. Root tokens are in the cluster file instead.

    \b
    Examples:
      tocsin token list
    """
    with settings.client() as client:
        found = [each for each in client.get_access().tokens if principal in (None, each.principal)]
    if not everything:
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
) -> None:
    """Merges a policy with new tokens. Files are written first, so no valid token is ever lost."""
    policy = replace(policy, tokens=[each.token for each in files.values()])
    written: list[Path] = []
    with settings.client() as client:
        client.apply_access(policy, merge=True, validate_only=True)
        nodes = resolve(settings.target, settings.credentials)
        assert nodes.credentials is not None, "only a secured cluster accepts tokens"
        own = replace(nodes.credentials.current(), endpoints=dict(nodes))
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
        {
            "id": each.token.id,
            "principal": each.token.principal,
            "sha256": each.token.sha256,
            "file": str(path),
        }
        for path, each in files.items()
    ]
    lines = [*changes, *(f"wrote {path}" for path in files)]
    _output.show_object(
        settings,
        lambda: {"changes": changes, "tokens": tokens},
        name=" ".join(each["id"] for each in tokens),
        text=lambda: click.echo("\n".join(map(_output.safe, lines))),
    )


def _write(path: Path, text: str) -> None:
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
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
