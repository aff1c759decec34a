"""TLS on the API and metrics, and the files that a running node reloads."""

import asyncio
import shutil
import socket
import ssl
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection

import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from tests.support.api import DEADLINE_S, config, create, free_address, running, until
from tocsin import AsyncClient, Unavailable
from tocsin._transport import credentials
from tocsin._transport.addresses import split_address
from tocsin_node.raft.errors import AddressInUse
from tocsin_node.security import certs, provision, reloading
from tocsin_node.server import Server


@pytest.fixture(autouse=True)
def quick_polling(monkeypatch):
    monkeypatch.setattr(reloading, "POLL_S", 0.02)
    monkeypatch.setattr(credentials, "POLL_S", 0)


def handshake(address, files, name=credentials.SERVER_NAME):
    context = ssl.create_default_context(cafile=files.ca)
    context.load_cert_chain(files.cert, files.key)
    context.set_alpn_protocols(["h2"])
    with socket.create_connection(split_address(address), 20) as plain:
        return context.wrap_socket(plain, server_hostname=name)


async def served_certificate(address, files):
    with await asyncio.to_thread(handshake, address, files) as connection:
        return ssl.DER_cert_to_PEM_cert(connection.getpeercert(binary_form=True))


def alarms(server, kind):
    return server.group.replica.alarms.by_kind(leads=False)[kind]


def with_remote_metrics(secured):
    """Advertises a name that is not loopback, but listens on loopback only."""
    local = free_address()
    changes = {"http_address": "metrics.example:7103", "listen": {"http": local}}
    return replace(secured, nodes=(secured.nodes[0].model_copy(update=changes),)), local


@pytest.mark.slow
async def test_a_credential_file_is_all_that_a_client_needs(tmp_path):
    async with running(config(tmp_path, 3, secured=True)) as cluster:
        follower = (await cluster.followers())[0]
        await create(cluster.stubs[follower], "forwarded")
        async with AsyncClient(credentials=cluster.admin_file) as client:
            assert (await client.get_job("forwarded")).name == "default/forwarded"
            assert (await client.trigger("forwarded")).state.name == "PENDING"
            await client.backup(tmp_path / "backup")
    assert (tmp_path / "backup").stat().st_size > 0


async def test_a_client_without_tls_or_with_another_ca_is_told_why(tmp_path):
    async with running(config(tmp_path, secured=True)) as cluster:
        async with AsyncClient(cluster.stubs["n1"].address, timeout=2) as client:
            with pytest.raises(Unavailable, match="TOCSIN_CREDENTIALS"):
                await client.cluster_status()
        right = credentials.read(cluster.admin_file)
        other = certs.create(tmp_path / "other", "test", ["n1"])["n1"].ca.read_text()
        credentials.write(tmp_path / "my.cred", replace(right, ca=other))
        async with AsyncClient(credentials=tmp_path / "my.cred", timeout=2) as client:
            with pytest.raises(Unavailable, match="this cluster's CA"):
                await client.cluster_status()
            credentials.write(
                tmp_path / "my.cred", replace(right, ca=other + right.ca), replace=True
            )
            client.timeout = 20
            assert (await client.cluster_status()).leader_id == "n1"


async def test_every_listener_serves_a_renewed_certificate_without_a_restart(tmp_path):
    secured, metrics = with_remote_metrics(config(tmp_path, secured=True))
    files = certs.node_files(secured.certs_dir, "n1")
    async with running(secured) as cluster:
        server, old = cluster.servers["n1"], files.cert.read_text()
        health = health_pb2_grpc.HealthStub(cluster.stubs["n1"].channel)
        stream = health.Watch(health_pb2.HealthCheckRequest())
        await stream.read()
        provision.renew(secured.certs_dir, days=30)
        await until(lambda: server.certificates.current.pem.cert.decode() != old)
        for address in (server.node.api_address, server.node.raft_address, metrics):
            assert await served_certificate(address, files) == files.cert.read_text()
        assert not stream.done()
        expiry = server.metrics.registry.get_sample_value(
            "tocsin_certificate_expiry_timestamp_seconds", {"certificate": "node"}
        )
        assert expiry == pytest.approx(datetime.now(UTC).timestamp() + 30 * 86400, abs=600)


@pytest.mark.slow
async def test_invalid_certificates_raise_an_alarm_and_the_old_ones_stay(tmp_path):
    async with running(config(tmp_path, secured=True)) as cluster:
        server, files = cluster.servers["n1"], certs.node_files(tmp_path / "certs", "n1")
        good = certs.node_files(shutil.copytree(tmp_path / "certs", tmp_path / "good"), "n1")
        foreign = certs.create(tmp_path / "foreign", "test", ["n1"])["n1"]
        for part in ("ca", "cert", "key"):
            path, original = getattr(files, part), getattr(good, part).read_bytes()
            for content in (None, b"", original[:100], getattr(foreign, part).read_bytes()):
                path.unlink()
                if content is not None:
                    path.write_bytes(content)
                await until(lambda: alarms(server, "certificate"))
                assert (
                    await served_certificate(server.node.api_address, good) == good.cert.read_text()
                )
                path.write_bytes(original)
                await until(lambda: not alarms(server, "certificate"))


@pytest.mark.parametrize(("age", "days", "expected"), [(79, 100, 0), (81, 100, 1), (3000, 3650, 2)])
async def test_the_expiry_alarm_starts_at_80_percent_and_renewal_clears_it(
    tmp_path, age, days, expected
):
    plain = config(tmp_path)
    certs.create(plain.certs_dir, "test", ["n1"], days=days, now=datetime.now(UTC) - timedelta(age))
    async with running(plain) as cluster, AsyncClient(plain.nodes[0].api_address) as client:
        status = await client.cluster_status()
        assert sum("tocsin certs renew" in alarm for alarm in status.alarms) == expected
        provision.renew(plain.certs_dir, days=100)
        await until(lambda: not alarms(cluster.servers["n1"], "certificate"))


async def test_root_admins_follow_the_cluster_file(tmp_path):
    secured = config(tmp_path, secured=True)
    text, (old,) = secured.path.read_text(), secured.auth.admins
    token = credentials.new_token()
    async with running(secured) as cluster:
        server = cluster.servers["n1"]
        for broken in ("", "{", text.partition("auth:")[0], text.replace(old, token)):
            secured.path.write_text(broken)
            await until(lambda: alarms(server, "root_admins"))
            assert token[:16] not in alarms(server, "root_admins")[0]
            assert server.root_admins.hashes == secured.auth.hashes
            secured.path.write_text(text)
            await until(lambda: not alarms(server, "root_admins"))
        digest = credentials.token_hash(token)
        secured.path.write_text(text.replace(old, credentials.format_hash(digest)) + "typo: 1\n")
        await until(lambda: server.root_admins.hashes == {digest})


async def test_metrics_beyond_loopback_need_tls_and_a_token(tmp_path):
    secured, address = with_remote_metrics(config(tmp_path, secured=True))

    def scrape(token, *, tls=True):
        with closing(HTTPConnection(address, timeout=20)) as connection:
            if tls:
                connection.sock = handshake(
                    address, certs.node_files(secured.certs_dir, "n1"), "127.0.0.1"
                )
            headers = {"Authorization": f"Bearer {token}"} if token else {}
            connection.request("GET", "/metrics", headers=headers)
            with connection.getresponse() as response:
                return response.status, b"tocsin_jobs" in response.read()

    async with running(secured) as cluster:
        admin = credentials.read(cluster.admin_file).token
        with socket.create_connection(split_address(address)):  # never starts its handshake
            assert await asyncio.to_thread(scrape, admin) == (200, True)
        for token in ("", credentials.new_token()):
            assert await asyncio.to_thread(scrape, token) == (401, False)
        with pytest.raises(ConnectionError):
            await asyncio.to_thread(scrape, admin, tls=False)


async def test_a_metrics_port_in_use_is_a_clear_error(tmp_path):
    secured, address = with_remote_metrics(config(tmp_path, secured=True))
    with socket.create_server(split_address(address)), pytest.raises(AddressInUse, match="metrics"):
        await Server(secured, "n1", on_fatal=pytest.fail).start()


async def test_the_server_name_of_a_credential_file_is_sent_and_verified(tmp_path):
    secured, hellos = config(tmp_path, secured=True), []

    async def record(reader, writer):
        with closing(writer):
            header = await reader.readexactly(5)
            hellos.append(await reader.readexactly(int.from_bytes(header[3:])))

    async with (
        running(secured) as cluster,
        await asyncio.start_server(record, "127.0.0.1", 0) as proxy,
    ):
        path, named = tmp_path / "my.cred", {"server_name": "cron.example"}
        credentials.write(path, replace(credentials.read(cluster.admin_file), **named))
        address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        async with AsyncClient(address, credentials=path, timeout=DEADLINE_S) as client:
            asking = asyncio.create_task(client.cluster_status())
            await until(lambda: hellos)
            asking.cancel()
            await asyncio.wait([asking])
        assert b"cron.example" in hellos[0]

        async with AsyncClient(credentials=path, timeout=DEADLINE_S) as client:
            with pytest.raises(Unavailable, match="lacks the server name"):
                await client.cluster_status("n1")
        certificates = cluster.servers["n1"].certificates
        old, web = certificates.current, secured.web.model_copy(update={"hosts": ("cron.example",)})
        provision.renew(secured.certs_dir, days=30, config=replace(secured, web=web))
        await until(lambda: certificates.current is not old)
        async with AsyncClient(credentials=path, timeout=DEADLINE_S) as client:
            assert (await client.cluster_status()).node_id == "n1"
