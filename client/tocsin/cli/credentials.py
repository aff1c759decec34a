"""`tocsin credentials`: keeps credential files up to date."""

import tempfile
from dataclasses import asdict, replace
from pathlib import Path

import click

from tocsin._transport import credentials as files
from tocsin._transport.channel import Nodes, resolve
from tocsin._transport.credentials import Credentials
from tocsin.cli import _current, _output
from tocsin.cli._files import READABLE_FILE, BadInput
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli.token import shareable, show_changes
from tocsin.errors import ApiError, DeadlineExceeded, FailedPrecondition, Unavailable


@click.group()
@global_options
def credentials() -> None:
    """Keep credential files up to date.

    \b
    Examples:
      tocsin credentials refresh workers.cred
    """


@credentials.command(short_help="Update the endpoints and CAs in credential files.")
@click.argument("paths", metavar="FILE...", type=READABLE_FILE, nargs=-1, required=True)
@click.option(
    "--server-name",
    metavar="NAME",
    help="TLS name to send and verify, for a proxy that routes by host name. '' removes it.",
)
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@global_options
@pass_settings
def refresh(
    settings: Settings, /, *, paths: tuple[Path, ...], server_name: str | None, dry_run: bool
) -> None:
    """Write the cluster's current members, shards, web addresses and CAs into each FILE.

    Each FILE connects with its own token, which needs no role and stays the same. If none of its
    endpoints exists any more, pass a current one with -e. No file is changed unless all of them
    can connect with their new content. Running clients and workers pick up the change.

    \b
    Examples:
      tocsin credentials refresh billing-editor.cred billing-worker.cred
      tocsin credentials refresh ann.cred -e d.example:7102
    """
    if server_name and not files.is_server_name(server_name):
        raise BadInput("--server-name: expected a host name of at most 253 characters")
    if irregular := [path for path in paths if not path.is_file()]:
        raise BadInput(f"{irregular[0]} is not a regular file, so it cannot be updated")
    old, new = {path: files.read(path) for path in paths}, {}
    for path, content in old.items():
        named = content if server_name is None else replace(content, server_name=server_name)
        try:
            new[path] = _refreshed(settings, path, named)
        except ApiError:
            _output.note(f"cannot refresh {path}; no file was changed")
            raise
    changes = []
    for path, content in new.items():
        changes += [f"{path}: {text}" for text in _differences(old[path], content)]
        if content != old[path] and not dry_run:
            files.write(path.resolve(), content, replace=True)
    show_changes(settings, changes, dry_run=dry_run)


@credentials.command(short_help="Print the file from which tocsin login starts.")
@global_options
@pass_settings
def connection(settings: Settings, /) -> None:
    """Print a connection file: the cluster's addresses, CAs and issuers. It has no secret.

    \b
    Examples:
      tocsin credentials connection > connection.json
    """
    with settings.client() as client:
        issuers = [asdict(each) for each in client.list_issuers()]
    if not issuers:
        raise FailedPrecondition("the cluster file lists no issuers, so nobody can sign in")
    for each in issuers:
        del each["problem"]
    click.echo(
        files.dumps(replace(shareable(settings), token="", issuers=tuple(issuers))), nl=False
    )


def _refreshed(settings: Settings, path: Path, old: Credentials) -> Credentials:
    given = dict(resolve(settings.target, path)) if settings.target else None
    try:
        current = _ask(replace(old, endpoints=given or resolve(None, path)), settings.timeout_s)
    except (Unavailable, DeadlineExceeded) as error:
        error.hint = f"{error.hint}; if the file's nodes were replaced, pass a current one with -e"
        raise
    new = current.with_ca(current.with_members(old, keep_addresses=False))
    if given and not current.lists_nodes(old):
        new = replace(new, endpoints=given)
    if new != old:
        try:
            _ask(new, settings.timeout_s)
        except Unavailable, DeadlineExceeded:
            # The advertised names may resolve only inside a container network.
            _output.note(f"warning: {path} keeps its addresses: the new ones cannot be reached")
            new = current.with_ca(old)
            _ask(replace(new, endpoints=given or resolve(None, path)), settings.timeout_s)
    return new


def _ask(content: Credentials, timeout_s: float) -> _current.Current:
    """Connects as a program with this credential file and no other setting would."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "trial.cred")
        files.write(path, content)
        file = files.CredentialFile(path)
        nodes = Nodes(content.endpoints, cluster_id=content.cluster_id, credentials=file)
        return _current.ask(nodes, timeout_s)


def _differences(old: Credentials, new: Credentials) -> list[str]:
    found = []
    for label, before, after in (
        ("endpoint", old.endpoints.values(), new.endpoints.values()),
        ("web address", old.web, new.web),
    ):
        found += [f"removed {label} {each}" for each in before if each not in after]
        found += [f"added {label} {each}" for each in after if each not in before]
    if new.shards != old.shards:
        found.append("updated the shards' addresses")
    if new.ca != old.ca:
        found.append("updated the CAs")
    if new.server_name != old.server_name:
        found.append(f"server name {new.server_name or 'removed'}")
    return found
