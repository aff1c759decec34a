"""The dashboard of an in-process cluster on virtual time."""

import contextlib
import html
import json
import re

import httpcore

from tests.support.api import free_address
from tests.support.team import Team
from tocsin._transport.retry import new_request_id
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

    async def dialog(self, rpc, body, **options):
        """The plan that a button's dialog shows."""
        return await self.post("/dialog", asking(rpc, body, **options))

    async def confirm(self, shown, rpc, body, **options):
        """Returns the outcome, or the new plan if the one that was shown is refused."""
        return await self.post("/dialog", confirming(shown, asking(rpc, body, **options)))

    async def press(self, markup, label, **options):
        """Does what the script does when a user presses the one such button, and confirms."""
        rpc, body = button_of(markup, label)
        answer = await self.confirm(await self.dialog(rpc, body, **options), rpc, body, **options)
        await self.cluster.advance(5)
        return json.loads(answer)


def button_of(markup, label):
    """The call and the request of the one button with this label."""
    button = rf"""data-rpc="(\S*)" data-body='([^']*)'[^>]*>{label}</button>"""
    ((rpc, body),) = re.findall(button, markup)
    return rpc, json.loads(body)


def asking(rpc, body, **options):
    """What an open dialog posts to get its plan."""
    return {"rpc": rpc, "body": body, "options": options, "requestId": new_request_id()}


def confirming(shown, asked):
    return asked | {"digest": re.search(r'data-digest="(\w+)"', shown)[1]}


@contextlib.asynccontextmanager
async def dashboard(monkeypatch, now):
    """Yields the cluster and the dashboard's URL."""
    monkeypatch.setattr(Alarms, "active", lambda *_, **__: [])  # a stopped clock raises one
    async with Cluster.embedded(now=now) as cluster:
        monkeypatch.setattr(backend, "open_channel", lambda to, ca: cluster._embedded.wire.dial(to))
        address = free_address()
        async with serving(Settings(endpoints=cluster.client.nodes, listen=address)):
            yield cluster, f"http://{address}"
