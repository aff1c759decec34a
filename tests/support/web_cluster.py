"""Nodes and their web servers on the test's event loop, with HTTP calls and workers."""

import asyncio
import contextlib
import json
import os
import re
import sys
from dataclasses import replace
from pathlib import Path

import httpcore

from tests.support import access, api
from tests.support.stored_logs import keys_in
from tocsin import AsyncClient
from tocsin._transport import credentials
from tocsin_node.config import parse
from tocsin_node.security.provision import secure_in_place
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings


def with_web(text):
    return re.sub(r'api: "[^"]+"', lambda found: f'{found[0]}, web: "{api.free_address()}"', text)


class WebCluster:
    def __init__(self, cluster, client, teams=None):
        self.cluster, self.client, self.teams = cluster, client, teams
        self.config = cluster.config
        self.folder = self.config.path.parent
        self.token = credentials.read(cluster.admin_file).token if teams else ""
        self.apps = {}
        self.servers = {node: contextlib.AsyncExitStack() for node in self.config.web_urls()}

    async def start_web(self, node):
        server = serving(Settings.of_node(self.config, node))
        self.apps[node] = await self.servers[node].enter_async_context(server)

    async def stop_web(self, node):
        await self.servers[node].aclose()

    def logs_on(self, node):
        """A path for each log, which exists only if the log has a folder."""
        folder = self.config.node_data_dir(node) / "logs"
        return [folder / key for key in keys_in(folder)]

    @contextlib.asynccontextmanager
    async def open(self, path, body=None, *, node="n1", token=None, headers=()):
        sent = {"Content-Type": "application/json", **dict(headers)}
        if token := self.token if token is None else token:
            sent["Authorization"] = f"Bearer {token}"
        content = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        method, url = "GET" if body is None else "POST", self.config.node(node).web_url + path
        async with (
            asyncio.timeout(api.DEADLINE_S),
            httpcore.AsyncConnectionPool() as pool,
            pool.stream(method, url, headers=sent, content=content) as response,
        ):
            yield response

    async def http(self, path, body=None, **options):
        async with self.open(path, body, **options) as response:
            await response.aread()
            return response

    async def read(self, run, **options):
        return b"".join([bytes(chunk) async for chunk in self.client.read_log(run, **options)])

    def credential_file(self, user):
        path = self.folder / f"{user.token_id}.cred"
        admin = credentials.read(self.cluster.admin_file)
        credentials.write(path, replace(admin, token=user.secret), replace=True)
        return path

    async def shell(self, script, stdout=asyncio.subprocess.PIPE, within=90, **variables):
        """Runs a script in the cluster's folder. Returns its exit code, stdout and stderr."""
        env = {key: value for key, value in os.environ.items() if not key.startswith("TOCSIN_")}
        env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{env['PATH']}"
        process = await asyncio.create_subprocess_exec(
            *("bash", "-ec", script),
            cwd=self.folder,
            env=env | {"no_proxy": "*"} | variables,
            stdout=stdout,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
        try:
            output = await asyncio.wait_for(process.communicate(), within)
        finally:
            if process.returncode is None:
                os.killpg(process.pid, 9)
                await process.wait()
        return process.returncode, *output


@contextlib.asynccontextmanager
async def web_cluster(folder, nodes=1, *, secured=False, web=True, more=""):
    path, text = folder / "cluster.yaml", api.config_text(nodes)
    path.write_text(with_web(text) if web else text)
    if secured:
        secure_in_place(path)
    path.write_text(path.read_text() + more)
    config = parse(path.read_text(), path=path, env={})
    async with contextlib.AsyncExitStack() as stack:
        enter = stack.enter_async_context
        if secured:
            teams = await enter(access.secured(config))
            found = WebCluster(teams.cluster, teams.admin, teams)
        else:
            found = WebCluster(await enter(api.running(config)), await enter(AsyncClient(path)))
        for node, server in found.servers.items():
            await enter(server)
            await found.start_web(node)
        yield found


@contextlib.asynccontextmanager
async def working(worker):
    stop = asyncio.Event()
    task = asyncio.create_task(worker.serve(stop))
    try:
        yield worker
    finally:
        worker.abort()
        stop.set()
        await task


async def events_of(response):
    """Yields the name, id and decoded data of each server-sent event."""
    rest = b""
    async for part in response.stream:
        *blocks, rest = (rest + part).split(b"\n\n")
        for block in blocks:
            if block != b":":
                fields = dict(line.split(": ", 1) for line in block.decode().split("\n"))
                yield fields.get("event"), fields.get("id"), json.loads(fields["data"])
