"""Gets a link that logs in once from the dashboard of a node on this machine."""

import contextlib
import http.client
import json
import time
from collections.abc import Callable
from pathlib import Path

from tocsin._transport import credentials

START_S = 60.0
POLL_S = 0.1


def login_link(address: str, credential_file: Path, *, check: Callable[[], None]) -> str:
    """Waits for the dashboard and asks it for the link. `check` raises to end the wait."""
    token = credentials.read(credential_file).token
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    deadline = time.monotonic() + START_S
    while time.monotonic() < deadline:
        check()
        with contextlib.closing(http.client.HTTPConnection(address, timeout=START_S)) as connection:
            try:
                connection.request("POST", "/login/link", "{}", headers)
                return str(json.load(connection.getresponse())["url"])
            except ConnectionRefusedError:
                time.sleep(POLL_S)
            except OSError, http.client.HTTPException, ValueError, KeyError:
                break
    return f"no login link from {address}; --verbose shows its log"
