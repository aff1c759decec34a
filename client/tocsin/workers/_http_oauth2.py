"""OAuth2 client credentials (RFC 6749, section 4.4). Tokens exist only in the worker's memory."""

import base64
import contextlib
import hashlib
import re
import threading
import urllib.parse
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field, replace

from tocsin._platform.clock import boottime
from tocsin.errors import AttemptFailed
from tocsin.worker._capture._secrets import Secrets, namespace_of
from tocsin.workers._http_sender import (
    BASE_HEADERS,
    Request,
    Sender,
    header_url,
    retry_after,
)
from tocsin.workers._http_transport import Response
from tocsin.workers.http_payload import OAUTH2_AUTH, filled

TOKENS_MAX = 1_000
LIFETIME_S = 300.0  # if the provider states none
LIFETIME_S_MAX = 86_400.0
RENEW_EARLY_S = 60.0
SHARED_WAIT_S = 5.0  # for another attempt's token request, before this one sends its own

_TOKEN = re.compile(r"[!-~]{1,16384}")
# Providers have their own names for bearer tokens. These types need a proof or are no access token.
_NOT_BEARER = ("dpop", "mac", "pop", "n_a")


@dataclass
class _Entry:
    token: str = field(default="", repr=False)
    renew_time: float = 0.0  # on `boottime`
    fetching: threading.Lock = field(default_factory=threading.Lock)


class Tokens:
    """The most recently used tokens of one worker."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._entries: dict[Hashable, _Entry] = {}

    def entry(self, key: Hashable) -> _Entry:
        with self._lock:
            found = self._entries[key] = self._entries.pop(key, _Entry())
            if len(self._entries) > TOKENS_MAX:
                del self._entries[next(iter(self._entries))]
            return found


class Authorizer:
    """Adds a token to the trusted requests of one attempt."""

    def __init__(self, sender: Sender, secrets: Secrets, tokens: Tokens) -> None:
        self._sender = sender
        self._settings = sender.payload.oauth2
        self._token_url = filled(self._settings["token_url"], sender.secrets, in_url=True)
        self._secrets = secrets
        self._tokens = tokens

    def send(self, request: Request) -> Response:
        """Sends a request, and once more with a new token if a cached one gets a 401."""
        if not request.is_trusted:
            return self._sender.send(request)
        response, was_cached = self._send_once(request)
        if response.status == 401 and was_cached:
            self._sender.log_resend(request, "a cached token got a 401")
            response, _ = self._send_once(request)
        return response

    def _send_once(self, request: Request) -> tuple[Response, bool]:
        entry, token, was_cached = self.log_in()
        headers = {**request.headers, "Authorization": f"Bearer {token}"}
        response = self._sender.send(replace(request, headers=headers))
        if response.status == 401 and entry.token == token:
            entry.renew_time = 0.0
        return response, was_cached

    def log_in(self) -> tuple[_Entry, str, bool]:
        """Gives the sender a valid token. Returns its entry, itself and whether it was cached."""
        namespace = namespace_of(self._sender.context)
        secret = self._secrets.get(namespace, self._settings["secret_name"])
        digest = hashlib.sha256(f"{self._token_url} {secret}".encode()).digest()
        entry = self._tokens.entry((namespace, digest, *sorted(self._settings.items())))
        with self._turn(entry):
            was_cached, token = boottime() < entry.renew_time, entry.token
            if not was_cached:
                began = boottime()
                token, lifetime_s = self._fetch(secret)
                entry.token = token
                entry.renew_time = began + lifetime_s - min(RENEW_EARLY_S, lifetime_s / 2)
        self._sender.hide(secret, token)
        self._sender.secrets["token"] = token
        return entry, token, was_cached

    @contextlib.contextmanager
    def _turn(self, entry: _Entry) -> Iterator[None]:
        """Lets a burst of attempts share one token request, without depending on one that hangs."""
        deadline = boottime() + min(SHARED_WAIT_S, self._sender.remaining_s() / 2)
        with contextlib.ExitStack() as held:
            while entry.renew_time <= boottime() < deadline:
                self._sender.context.check()
                if entry.fetching.acquire(timeout=0.1):
                    held.callback(entry.fetching.release)
                    break
            yield

    def _fetch(self, secret: str) -> tuple[str, float]:
        """Returns a token and its lifetime in seconds. It follows no redirect."""
        request = self._token_request(secret)
        response = self._sender.send(request)
        fields = response.json if isinstance(response.json, dict) else {}
        token = fields.get("access_token")
        if response.status // 100 != 2 or not (isinstance(token, str) and _TOKEN.fullmatch(token)):
            problem = self._refusal(request, response, fields)
        elif str(fields.get("token_type")).lower() in _NOT_BEARER:
            problem = "the token_type is not Bearer"
        else:
            return token, _lifetime_s(fields.get("expires_in"))
        raise AttemptFailed(
            f"cannot get a token: {self._sender.name(request)} returned {response.status}: "
            + problem,
            kind="oauth2-failed",
            retry_after=retry_after(response),
        )

    def _refusal(self, request: Request, response: Response, fields: dict[str, object]) -> str:
        """Why a response has no token. The whole body is not shown, because it could hold one."""
        if response.status // 100 == 3 and (location := header_url(response, "location")):
            target = self._sender.target(request, location)
            return f"a redirect to {target}, which is not followed; check token_url"
        reasons = [str(fields[key]) for key in ("error", "error_description") if key in fields]
        if response.status >= 400:  # Frameworks and gateways have their own error formats.
            reasons += [v for v in map(fields.get, ("detail", "message")) if isinstance(v, str)]
        reason, code = self._sender.excerpt(request, ": ".join(reasons)), fields.get("error")
        is_refused = response.status in (400, 401, 403, 422) or code == "invalid_client"
        if is_refused and code not in ("invalid_scope", "invalid_target"):
            used = self._settings.get("auth", "basic")
            others = " or ".join(f"auth={each}" for each in OAUTH2_AUTH if each != used)
            return f"{reason and reason + '; '}check the credentials, or try {others}"
        return reason or "no valid access_token"

    def _token_request(self, secret: str) -> Request:
        settings = self._settings
        form = {"grant_type": "client_credentials"}
        form |= {
            key.removeprefix("form."): value
            for key, value in settings.items()
            if key in ("scope", "audience", "resource") or key.startswith("form.")
        }
        headers = BASE_HEADERS | {
            "Accept": "application/json",
            "Content-Type": "application/x-www-form-urlencoded",
        }
        pair = [settings["client_id"], secret]
        if settings.get("auth") != "basic-raw":  # Some providers do not decode, despite the RFC.
            pair = [urllib.parse.quote_plus(each) for each in pair]
        basic = base64.b64encode(":".join(pair).encode()).decode()
        self._sender.hide(secret, basic)
        if settings.get("auth") == "post":
            form |= {"client_id": settings["client_id"], "client_secret": secret}
        else:
            headers["Authorization"] = f"Basic {basic}"
        return Request("POST", self._token_url, headers, urllib.parse.urlencode(form).encode())


def _lifetime_s(stated: object) -> float:
    """Reads `expires_in`, which some providers send as text."""
    try:
        return min(LIFETIME_S_MAX, max(0.0, float(str(stated))))
    except ValueError:
        return LIFETIME_S
