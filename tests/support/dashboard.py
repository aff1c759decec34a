"""The dashboard of an in-process cluster on virtual time."""

import contextlib
import html
import json
import re

import httpcore

from tests.support.api import free_address
from tests.support.team import Team
from tocsin.testing import Cluster
from tocsin_node.runtime.alarms import Alarms
from tocsin_node.web import backend
from tocsin_node.web.serving import serving
from tocsin_node.web.settings import Settings

FOREVER_S = 30 * 86_400  # how long a hung handler sleeps, in cluster time


class Pages(Team):
    """A cluster and its dashboard, read without a browser."""

    def __init__(self, cluster, url):
        super().__init__(cluster)
        self.url = url

    async def page(self, path, status=200):
        async with httpcore.AsyncConnectionPool() as pool:
            response = await pool.request("GET", self.url + path)
        assert response.status == status, response.content[-1500:]
        return html.unescape(response.content.decode())

    async def post(self, path, body, status=200):
        headers = {"Content-Type": "application/json", "X-Tocsin-Request": "1"}
        async with httpcore.AsyncConnectionPool() as pool:
            content = json.dumps(body).encode()
            response = await pool.request("POST", self.url + path, headers=headers, content=content)
        assert response.status == status, response.content[-1500:]
        return html.unescape(response.content.decode())

    async def press(self, markup, label, **fields):
        """Does what the script does when a user presses the one such button, and confirms."""
        button = rf"""(?:data-plan|data-rpc="(\S*)") data-body='([^']*)'.*>{label}</button>"""
        ((rpc, body),) = re.findall(button, markup)
        if not rpc:
            return await self.press(await self.post("/undone/plan", json.loads(body)), "Confirm")
        answer = await self.post(f"/v1/{rpc}", json.loads(body) | fields)
        await self.cluster.advance(5)
        return json.loads(answer)


@contextlib.asynccontextmanager
async def dashboard(monkeypatch, now):
    """Yields the cluster and the dashboard's URL."""
    monkeypatch.setattr(Alarms, "active", lambda *_, **__: [])  # a stopped clock raises one
    async with Cluster.embedded(now=now) as cluster:
        monkeypatch.setattr(backend, "open_channel", lambda to, ca: cluster._embedded.wire.dial(to))
        address = free_address()
        async with serving(Settings(endpoints=cluster.client.nodes, listen=address)):
            yield cluster, f"http://{address}"
