"""`tocsin login`, `tocsin logout` and `tocsin session`: single sign-on."""

import os
import tempfile
from dataclasses import replace
from pathlib import Path

import click

from tocsin._durable import make_folder
from tocsin._specs.times import shown_instant
from tocsin._transport import credentials as files
from tocsin._transport import oidc
from tocsin.access import SignInSession
from tocsin.cli import _output, _sign_in
from tocsin.cli._files import READABLE_FILE, BadInput
from tocsin.cli._json import as_json
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._output import Column
from tocsin.errors import ApiError, ConfigError, NotFound

_COLUMNS: tuple[Column[SignInSession], ...] = (
    Column("ID", lambda each: each.id),
    Column("NAME", lambda each: each.display_name),
    Column("ISSUER", lambda each: each.issuer),
    Column("ROLES", lambda each: ", ".join(role for b in each.bindings for role in b.roles)),
    Column("EXPIRES", lambda each: shown_instant(each.expire_time)),
    Column("PRINCIPAL", lambda each: each.principal, wide=True),
)

_file_option = click.option(
    "--file",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="The session's credential file.  [default: ~/.config/tocsin/login.cred]",
)


@click.command(short_help="Sign in with single sign-on.")
@click.argument("connection", metavar="[CONNECTION_FILE]", type=READABLE_FILE, required=False)
@click.option("--issuer", metavar="NAME", help="The provider to use, if there are several.")
@click.option("--device", is_flag=True, help="Show a code to enter in a browser on any device.")
@click.option(
    "--port",
    type=click.IntRange(1, 65535),
    metavar="PORT",
    help="Loopback port to which the browser returns.  [default: any free one]",
)
@click.option("--id-token-file", metavar="FILE", help="A workload's ID token, or - for stdin.")
@click.option("--github-actions", is_flag=True, help="Use the ID token of this GitHub Actions job.")
@_file_option
@global_options
@pass_settings
def login(
    settings: Settings,
    /,
    *,
    connection: Path | None,
    issuer: str | None,
    device: bool,
    port: int | None,
    id_token_file: str | None,
    github_actions: bool,
    file: Path | None,
) -> None:
    """Sign in through your organisation's provider, and save a credential for later commands.

    An admin makes CONNECTION_FILE with tocsin credentials connection. Later sign-ins do not need
    it. The command opens a browser, or shows a code if this machine has none.

    \b
    Examples:
      tocsin login connection.json
      tocsin login --device
      tocsin login connection.json --id-token-file /var/run/secrets/tocsin/token
    """
    if sum((device, port is not None, id_token_file is not None, github_actions)) > 1:
        raise click.UsageError(
            "use only one of --device, --port, --id-token-file, --github-actions"
        )
    path = file or files.login_path()
    if connection is None and not path.is_file():
        raise click.UsageError(
            "the first sign-in needs CONNECTION_FILE; an admin makes it with tocsin credentials"
            " connection"
        )
    if path.is_file() and _holds_other_token(path):
        raise BadInput(f"{path} exists, and tocsin login did not write it; choose another --file")
    known = replace(files.read(connection or path), token="")
    if not (apps := oidc.apps_of(known)):
        raise BadInput("that file lists no issuers; make one with tocsin credentials connection")
    nonce_secret = ""
    if id_token_file is not None:
        tokens = oidc.Tokens(_sign_in.from_file(id_token_file))
    elif github_actions:
        tokens = oidc.Tokens(_sign_in.from_github(_sign_in.choose(apps, issuer, workload=True)))
    elif device or not (port or _sign_in.has_browser()):
        tokens = _sign_in.through_device(_sign_in.choose(apps, issuer, workload=False))
    else:
        app, flow = _sign_in.choose(apps, issuer, workload=False), oidc.CodeFlow()
        tokens, nonce_secret = _sign_in.through_browser(app, flow, port or 0), flow.nonce_secret
    with tempfile.TemporaryDirectory() as folder:  # The connection file may have been a pipe.
        files.write(copy := Path(folder, "connection.json"), known)
        with replace(settings, credentials=str(copy)).client() as client:
            issued = client.sign_in(
                tokens.id_token, nonce_secret=nonce_secret, access_token=tokens.access_token
            )
    try:
        make_folder(path.parent, 0o700)
    except OSError as error:
        raise BadInput(f"cannot create {path.parent}: {error.strerror}") from None
    files.write(path, replace(known, token=issued.secret), replace=True)
    with replace(settings, credentials=str(path)).client() as client:
        found = client.whoami()
    name = found.session.display_name if found.session else found.principal.name
    line = f"signed in to {known.cluster_id} as {name}, with {', '.join(found.principal.roles)}"
    _output.show_object(
        settings,
        lambda: as_json(found) | {"file": str(path)},
        name=found.principal.name,
        text=lambda: click.echo(_output.safe(f"{line}, until {shown_instant(found.expire_time)}")),
    )
    if (other := os.environ.get(files.VARIABLE)) and Path(other).resolve() != path.resolve():
        _output.note(f"warning: commands use ${files.VARIABLE} instead, until you unset it")


def _holds_other_token(path: Path) -> bool:
    """Only a file that lists issuers comes from a sign-in. Raises ConfigError for other files."""
    try:
        return path.stat().st_size > 0 and not files.read(path).issuers
    except ConfigError:
        if path == files.login_path():
            return False  # It is damaged, so nothing is lost by replacing it.
        raise


@click.command(short_help="End the session that tocsin login opened.")
@_file_option
@global_options
@pass_settings
def logout(settings: Settings, /, *, file: Path | None) -> None:
    """End your session and remove its token from the saved file. The provider is not told.

    \b
    Examples:
      tocsin logout
    """
    path = file or files.login_path()
    known = files.read(path) if path.is_file() else None
    if known is None or not known.token:
        _output.note("not signed in")
        return
    if not known.issuers:
        raise BadInput(f"tocsin login did not write {path}; use tocsin token revoke")
    try:
        with replace(settings, credentials=str(path)).client() as client:
            client.close_session()
    except ApiError as error:
        if error.reason == "SHARDS_BEHIND":
            files.write(path, replace(known, token=""), replace=True)
            raise
        if error.reason != "UNAUTHENTICATED":
            _output.note(f"warning: the session stays valid until it expires: {error.message}")
    files.write(path, replace(known, token=""), replace=True)
    _output.note(f"signed out of {known.cluster_id}")


@click.group()
@global_options
def session() -> None:
    """List and end the sessions of single sign-on. Needs the admin role.

    \b
    Examples:
      tocsin session list
      tocsin session end ann@example.com
    """


@session.command("list", short_help="List who is signed in.")
@global_options
@pass_settings
def list_sessions(settings: Settings, /) -> None:
    """List the active sessions of people and workloads.

    \b
    Examples:
      tocsin session list -o wide
    """
    with settings.client() as client:
        found = sorted(client.list_sessions(), key=lambda e: (e.display_name, e.create_time))
    _output.show_list(
        settings, found, _COLUMNS, to_json=as_json, name=lambda each: each.id, empty="no sessions"
    )


@session.command(short_help="End sessions at once.")
@click.argument("who", metavar="[ID|PRINCIPAL|NAME]", default="")
@click.option("--issuer", metavar="NAME", default="", help="Only the sessions of this issuer.")
@global_options
@pass_settings
def end(settings: Settings, /, *, who: str, issuer: str) -> None:
    """End one session, all of somebody's, or all of an issuer's, and close their streams.

    They can sign in again, unless you also remove their access at the provider.

    \b
    Examples:
      tocsin session end ann@example.com
      tocsin session end --issuer github
    """
    if not (who or issuer):
        raise click.UsageError("specify a session's ID, a principal, a name or --issuer")
    with settings.client() as client:
        if not any(
            who in ("", each.id, each.principal, each.display_name) and issuer in ("", each.issuer)
            for each in client.list_sessions()
        ):
            hint = "see tocsin session list"
            raise NotFound("no active session matches", reason="TOKEN_NOT_FOUND", hint=hint)
        count = client.end_sessions(who, issuer=issuer)
    _output.show_object(
        settings,
        lambda: {"count": count},
        name=str(count),
        text=lambda: click.echo(f"sessions ended: {count}"),
    )
