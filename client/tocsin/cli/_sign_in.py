"""The ways in which `tocsin login` gets an ID token."""

import os
import queue
import socketserver
import sys
import threading
import webbrowser
from collections.abc import Sequence
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qsl, urlencode, urlsplit

import click

from tocsin._transport import oidc
from tocsin.cli import _output
from tocsin.cli._files import BadInput

BROWSER_WAIT_S = 600
ID_TOKEN_BYTES_MAX = 32 * 1024
CALLBACK_PATH = "/callback"

# The empty icon keeps the browser from asking for one after the server has stopped.
_LAST_PAGE = b"""<!doctype html><title>Tocsin</title><link rel="icon" href="data:,">
<p>You can close this tab. The terminal shows the result.</p>
"""


def choose(apps: Sequence[oidc.App], name: str | None, *, workload: bool) -> oidc.App:
    fitting = [each for each in apps if each.workload == workload]
    chosen = [each for each in fitting if name in (None, each.name)]
    if len(chosen) == 1:
        return chosen[0]
    if not fitting:
        raise BadInput(f"the connection file has no issuer for {'CI' if workload else 'people'}")
    names = ", ".join(oidc.quoted(each.name) for each in fitting)
    raise click.UsageError(f"--issuer must be one of {names}")


def has_browser() -> bool:
    """Whether a browser that this process starts is likely to appear in front of the user."""
    if any(map(os.environ.get, ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"))):
        return True
    return sys.platform in ("darwin", "win32") and "SSH_CONNECTION" not in os.environ


def through_device(app: oidc.App) -> oidc.Tokens:
    return oidc.Provider(app).device_flow(
        lambda url, code: _output.note(f"Open {url} and enter the code {oidc.quoted(code)}")
    )


def through_browser(app: oidc.App, flow: oidc.CodeFlow, port: int) -> oidc.Tokens:
    provider = oidc.Provider(app)
    callbacks: queue.SimpleQueue[dict[str, str]] = queue.SimpleQueue()

    class Handler(BaseHTTPRequestHandler):
        timeout = 10

        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = dict(parse_qsl(url.query))
            if url.path != CALLBACK_PATH or not flow.has_state(query):
                self.send_error(400, "This is not the sign-in that tocsin login is waiting for")
                return
            try:
                self.send_response(200)
                self.send_header("Content-Type", "text/html")
                self.send_header("Content-Length", str(len(_LAST_PAGE)))
                self.end_headers()
                self.wfile.write(_LAST_PAGE)
            finally:
                callbacks.put(query)

        def log_message(self, format: str, *args: Any) -> None:
            """The URL holds the authorization code."""

    class Server(socketserver.ThreadingTCPServer):
        daemon_threads = True
        allow_reuse_address = os.name == "posix"  # Elsewhere it lets others take the port.

    try:
        server = Server(("127.0.0.1", port), Handler)
    except OSError as error:
        raise BadInput(f"cannot listen on port {port}: {error.strerror}") from None
    with server:
        redirect_uri = f"http://127.0.0.1:{server.server_address[1]}{CALLBACK_PATH}"
        url = provider.authorization_url(flow, redirect_uri)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            _output.note("If no browser opens, use --device, or visit this address:")
            _output.note(url)
            threading.Thread(target=webbrowser.open, args=[url], daemon=True).start()
            callback = callbacks.get(timeout=BROWSER_WAIT_S)
        except queue.Empty:
            raise oidc.refused(f"nobody signed in within {BROWSER_WAIT_S} s") from None
        finally:
            server.shutdown()
    return provider.redeem(flow, redirect_uri, callback)


def from_file(path: str) -> str:
    """Errors do not repeat the path, in case it is the token itself."""
    try:
        with click.open_file(path, "rb") as file:
            content: bytes = file.read(ID_TOKEN_BYTES_MAX + 2)
    except OSError as error:
        raise BadInput(f"--id-token-file: cannot read that file ({error.strerror})") from None
    token = content.strip()
    if not (0 < len(token) <= ID_TOKEN_BYTES_MAX and token.isascii()):
        raise BadInput(f"--id-token-file: expected a token of at most {ID_TOKEN_BYTES_MAX} bytes")
    return token.decode()


def from_github(app: oidc.App) -> str:
    url, bearer = (os.environ.get(f"ACTIONS_ID_TOKEN_REQUEST_{k}", "") for k in ("URL", "TOKEN"))
    if not (oidc.is_secure_url(url) and bearer and bearer.isprintable()):
        raise BadInput("--github-actions works only in a job with the permission id-token: write")
    url += ("&" if "?" in url else "?") + urlencode({"audience": app.audience})
    return str(oidc.fetch(url, bearer=bearer).get("value", ""))
