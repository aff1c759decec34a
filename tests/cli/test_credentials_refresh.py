"""`tocsin credentials refresh`, and the members that new credential files list."""

import asyncio
import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from click.testing import CliRunner

from tests.support.api import free_address, until
from tests.support.web_cluster import web_cluster
from tocsin._transport import credentials
from tocsin.cli import cli
from tocsin.cli._current import Current
from tocsin_node.security import certs


@pytest.fixture
async def web(tmp_path):
    async with web_cluster(tmp_path, secured=True) as found:
        found.file = found.credential_file(await found.teams.user("viewer:red"))
        found.right = credentials.read(found.file)
        yield found


async def tocsin(*arguments):
    return await asyncio.to_thread(CliRunner().invoke, cli, list(map(str, arguments)))


def edit(path, **changes):
    credentials.write(path, replace(credentials.read(path), **changes), replace=True)


def new_ca(folder, days_ago):
    start = datetime.now(UTC) - timedelta(days=days_ago)
    return certs.create(folder / str(days_ago), str(days_ago), ["n"], now=start)["n"].ca.read_text()


async def test_a_viewer_refreshes_a_file_whose_nodes_are_all_gone(web):
    gone = free_address()
    edit(web.file, endpoints={"n1": gone}, web=(f"http://{gone}",))
    before = web.file.read_bytes()
    failed = await tocsin("credentials", "refresh", web.file, "--timeout", "200ms")
    assert (failed.exit_code, "with -e" in failed.stderr) == (5, True)
    line = "credentials", "refresh", web.file, "-e", web.right.endpoints["n1"], "-o", "json"
    assert f"removed endpoint {gone}" in (await tocsin(*line, "--dry-run")).stdout
    assert web.file.read_bytes() == before
    assert (await tocsin(*line)).exit_code == 0
    assert credentials.read(web.file) == web.right
    assert web.file.stat().st_mode & 0o777 == 0o600
    assert json.loads((await tocsin(*line)).stdout) == {"changes": []}


async def test_the_cas_follow_the_node(web, tmp_path):
    edit(web.file, ca=new_ca(tmp_path, 9) + web.right.ca)
    files = certs.node_files(web.config.certs_dir, "n1")
    files.ca.write_text(bundle := web.right.ca + new_ca(tmp_path, 0))
    await until(lambda: web.teams.server.certificates.current.pem.ca.decode() == bundle)
    assert (await tocsin("credentials", "refresh", web.file)).exit_code == 0
    assert credentials.read(web.file) == replace(web.right, ca=bundle)


async def test_no_file_changes_unless_all_connect(web):
    revoked = web.credential_file(user := await web.teams.user("viewer:red"))
    await web.client.revoke_token(user.token_id)
    edit(web.file, web=())
    before = web.file.read_bytes()
    result = await tocsin("credentials", "refresh", web.file, revoked)
    assert (result.exit_code, str(revoked) in result.stderr) == (6, True)
    for name, code in (("not a name", 2), ("other.example", 5)):
        options = "--server-name", name, "--timeout", "500ms"
        assert (await tocsin("credentials", "refresh", web.file, *options)).exit_code == code
    assert web.file.read_bytes() == before
    result = await tocsin(
        "credentials", "refresh", web.file, "--server-name", credentials.SERVER_NAME
    )
    assert result.exit_code == 0
    assert credentials.read(web.file) == replace(web.right, server_name=credentials.SERVER_NAME)


async def test_new_credentials_list_only_members(web, tmp_path):
    admin, gone, new = web.cluster.admin_file, free_address(), tmp_path / "new.cred"
    edit(admin, endpoints={"n0": gone, **web.right.endpoints}, web=(f"http://{gone}",))
    line = "token", "create", "ann", "--role", "monitor", "--file", new, "--credentials", admin
    for options in ((), ("-e", web.right.endpoints["n1"])):
        assert (await tocsin(*line, *options)).exit_code == 0
        found = credentials.read(new)
        assert list(found.endpoints.values()) == list(web.right.endpoints.values())
        assert found.web == web.right.web
        new.unlink()


CURRENT = Current({"n4": "d.example:7102"}, frozenset({"n1"}), ("https://d.example:7104",), "")
OLD = credentials.Credentials("c", {"n1": "a.example:7102"}, "", "t", ("https://a.example:7104",))


def test_the_addresses_of_proxies_are_kept():
    proxied = replace(OLD, endpoints={"lb:443": "lb:443"}, web=("https://lb",))
    assert CURRENT.with_members(proxied, keep_addresses=False) == proxied
    mixed = CURRENT.with_members(replace(OLD, web=("https://lb", *OLD.web)), keep_addresses=False)
    assert (mixed.endpoints, mixed.web) == (CURRENT.endpoints, ("https://lb", *CURRENT.web))


def test_a_node_that_is_behind_or_old_does_not_take_a_new_ca_away(tmp_path):
    old, new = new_ca(tmp_path, 9), new_ca(tmp_path, 0)
    file = replace(OLD, ca=old + new)
    assert [replace(CURRENT, ca=ca).with_ca(file).ca for ca in ("", old, new)] == [
        old + new,
        old + new,
        new,
    ]
