"""Blocking calls to an OpenID Connect provider, for `tocsin login`, the dashboard and the nodes.

Tocsin is a public client: it proves itself with PKCE and has no client secret. Nothing here
verifies a token, which only the leader does. Errors never quote one.
"""

import base64
import hashlib
import http.client
import json
import re
import secrets
import ssl
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlencode, urlsplit

lazy import msgspec

from tocsin._transport.addresses import is_loopback, join_address
from tocsin._transport.credentials import Credentials
from tocsin._transport.tls import client_context
from tocsin.errors import ConfigError, NotAllowed, Unavailable

TIMEOUT_S = 5.0
RESPONSE_BYTES_MAX = 1024 * 1024
ACCESS_TOKEN_BYTES_MAX = 16 * 1024
DEVICE_WAIT_MAX_S = 1800
DEVICE_INTERVAL_MAX_S = 60

_URL = re.compile(r"[!-~]{1,2000}")


@dataclass(frozen=True)
class App:
    """Tocsin's registration at a provider. The audience is also the client ID."""

    name: str
    url: str
    audience: str
    scopes: Sequence[str] = ("openid",)
    workload: bool = False
    ca: str = ""  # further authorities to trust, in PEM


@dataclass(frozen=True, repr=False)
class Tokens:
    """The result of a sign-in. The access token lets the leader ask for further claims."""

    id_token: str
    access_token: str = ""


def apps_of(credentials: Credentials) -> list[App]:
    """The issuers of a credential or connection file. Raises ConfigError."""
    try:
        apps = msgspec.convert(credentials.issuers, list[App])
    except msgspec.ValidationError as error:
        raise ConfigError(f"the file's issuers are invalid: {quoted(error)}") from None
    if not all(is_secure_url(each.url) for each in apps):
        raise ConfigError("the file's issuers are invalid: each needs an https:// URL")
    if not all(each.ca.isascii() for each in apps):
        raise ConfigError("the file's issuers are invalid: ca must hold certificates in PEM")
    return apps


def is_secure_url(url: object) -> bool:
    """Whether it uses HTTPS, or HTTP on loopback, and names no user."""
    if not (isinstance(url, str) and _URL.fullmatch(url)):
        return False
    try:
        parts = urlsplit(url)
        if not parts.hostname or parts.port == 0 or "@" in parts.netloc:
            return False
    except ValueError:
        return False
    return parts.scheme == "https" or (parts.scheme == "http" and _is_local(url))


def is_access_token(value: object) -> bool:
    """Whether it is within the limit, and can be sent in a header."""
    fits = isinstance(value, str) and len(value) <= ACCESS_TOKEN_BYTES_MAX
    return fits and re.fullmatch(r"[!-~]+", str(value)) is not None


def nonce_of(secret: str) -> str:
    """Whoever steals an ID token sees this nonce, but cannot sign in without the secret."""
    return hashlib.sha256(secret.encode()).hexdigest()


@dataclass(frozen=True, repr=False)
class CodeFlow:
    """The secrets of one sign-in through a browser."""

    state: str = field(default_factory=secrets.token_urlsafe)
    verifier: str = field(default_factory=secrets.token_urlsafe)
    nonce_secret: str = field(default_factory=secrets.token_urlsafe)

    def has_state(self, callback: Mapping[str, str]) -> bool:
        return secrets.compare_digest(callback.get("state", "").encode(), self.state.encode())


class Provider:
    """A provider, as its discovery document describes it. Creating one fetches that document.

    Methods raise Unavailable if the provider does not work, and NotAllowed if it refuses.

    Args:
        ca_file: the authorities to trust instead of the system's.
    """

    def __init__(self, app: App, ca_file: str | None = None) -> None:
        self._app, self._ca_file = app, ca_file
        self._document = self._get(app.url.rstrip("/") + "/.well-known/openid-configuration")
        if (named := self._document.get("issuer")) != app.url:
            raise _unavailable(f"{app.url} calls itself {quoted(named)}; they must match exactly")

    def keys(self) -> dict[str, Any]:
        return self._get(self.endpoint("jwks_uri"))

    def user_info(self, access_token: str) -> dict[str, Any]:
        return self._get(self.endpoint("userinfo_endpoint"), access_token)

    def endpoint(self, name: str) -> str:
        url = self._document.get(name)
        if not is_secure_url(url) or (_is_local(str(url)) and not _is_local(self._app.url)):
            raise _unavailable(f"{self._app.url} publishes no usable {name}")
        return str(url)

    def authorization_url(self, flow: CodeFlow, redirect_uri: str) -> str:
        query = {
            "response_type": "code",
            "client_id": self._app.audience,
            "redirect_uri": redirect_uri,
            "scope": " ".join(self._app.scopes),
            "state": flow.state,
            "nonce": nonce_of(flow.nonce_secret),
            **_pkce_challenge(flow.verifier),
        }
        url = self.endpoint("authorization_endpoint")
        return f"{url}{'&' if '?' in url else '?'}{urlencode(query)}"

    def redeem(self, flow: CodeFlow, redirect_uri: str, callback: Mapping[str, str]) -> Tokens:
        """Returns the tokens for the query of a callback."""
        if not flow.has_state(callback):
            raise refused("the response belongs to another sign-in; start again")
        if callback.get("iss", self._app.url) != self._app.url:
            raise refused("the response comes from another issuer")
        if "error" in callback or not callback.get("code"):
            raise _refusal(callback)
        answer = self._post(
            "token_endpoint",
            grant_type="authorization_code",
            code=callback["code"],
            redirect_uri=redirect_uri,
            code_verifier=flow.verifier,
        )
        return _tokens(answer)

    def device_flow(self, show: Callable[[str, str], None]) -> Tokens:
        """Calls `show` with a URL and a code, and returns the tokens once the user has agreed."""
        verifier, scope = secrets.token_urlsafe(), " ".join(self._app.scopes)
        begun = self._post(
            "device_authorization_endpoint", scope=scope, **_pkce_challenge(verifier)
        )
        url = begun.get("verification_uri", begun.get("verification_url"))
        if not (is_secure_url(url) and begun.get("device_code") and begun.get("user_code")):
            raise _refusal(begun)
        show(str(url), str(begun["user_code"]))
        interval_s = _seconds(begun.get("interval"), default=5, most=DEVICE_INTERVAL_MAX_S)
        wait_s = _seconds(begun.get("expires_in"), default=600, most=DEVICE_WAIT_MAX_S)
        deadline = time.monotonic() + wait_s
        while time.monotonic() < deadline:
            time.sleep(interval_s)
            try:
                answer = self._post(
                    "token_endpoint",
                    grant_type="urn:ietf:params:oauth:grant-type:device_code",
                    device_code=str(begun["device_code"]),
                    code_verifier=verifier,
                )
            except Unavailable:
                # RFC 8628, section 3.5. A longer interval that the provider asked for is kept.
                interval_s = max(interval_s, min(2 * interval_s, DEVICE_INTERVAL_MAX_S))
                if time.monotonic() + interval_s >= deadline:
                    raise
                continue
            if answer.get("error") == "slow_down":
                interval_s += 5
            elif answer.get("error") != "authorization_pending":
                return _tokens(answer)
        raise refused("the code has expired; start again")

    def _get(self, url: str, bearer: str = "") -> dict[str, Any]:
        return fetch(url, bearer=bearer, ca_file=self._ca_file, ca=self._app.ca)

    def _post(self, endpoint: str, **form: str) -> dict[str, Any]:
        form["client_id"] = self._app.audience
        return fetch(self.endpoint(endpoint), form=form, ca_file=self._ca_file, ca=self._app.ca)


def fetch(
    url: str,
    *,
    form: Mapping[str, str] | None = None,
    bearer: str = "",
    ca_file: str | None = None,
    ca: str = "",
) -> dict[str, Any]:
    """Returns a JSON object; for a form, also an OAuth error. It follows no redirect."""
    # Kubernetes serves its keys only as the second type.
    headers = {"Accept": "application/json, application/jwk-set+json", "User-Agent": "tocsin"}
    if bearer:
        headers["Authorization"] = f"Bearer {bearer}"
    body, shown = None if form is None else urlencode(form).encode(), url.partition("?")[0]
    deadline, content = time.monotonic() + TIMEOUT_S, b""
    try:
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.ProxyHandler({} if _is_local(url) else None))
        if url.startswith("http:"):
            opener.add_handler(urllib.request.HTTPHandler())
        else:
            context = client_context(ca_file)
            if ca:
                context.load_verify_locations(cadata=ca)
            opener.add_handler(urllib.request.HTTPSHandler(context=context))
        request = urllib.request.Request(url, body, headers)  # noqa: S310 - only HTTP has a handler
        with opener.open(request, timeout=TIMEOUT_S) as response:
            while chunk := response.read1(65536):
                content += chunk
                if len(content) > RESPONSE_BYTES_MAX or time.monotonic() > deadline:
                    raise _unavailable(f"{shown} responds with too much, or too slowly")
    except (OSError, http.client.HTTPException, ValueError) as error:
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        failure = _unavailable(f"cannot reach {shown}: {quoted(cause)}")
        if isinstance(cause, ssl.SSLCertVerificationError):
            failure.hint = (
                "if the provider has a private authority, get a new connection file from an admin, "
                "or set SSL_CERT_FILE to the authority's certificate"
            )
        raise failure from None
    if response.status != 200 and not (form and response.status in (400, 401, 403)):
        raise _unavailable(f"{shown} returned HTTP status {response.status}")
    try:
        document = json.loads(content)
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise _unavailable(f"{shown} did not return a JSON object")
    return document


def quoted(value: object, length: int = 200) -> str:
    """Untrusted text, made safe for a message or a log."""
    return "".join(each if each.isprintable() else "?" for each in str(value)[:length])


def refused(message: str) -> NotAllowed:
    return NotAllowed(message, reason="SIGN_IN_REFUSED")


def _pkce_challenge(verifier: str) -> dict[str, str]:
    digest = base64.urlsafe_b64encode(hashlib.sha256(verifier.encode()).digest())
    return {"code_challenge": digest.decode().rstrip("="), "code_challenge_method": "S256"}


def _tokens(answer: Mapping[str, Any]) -> Tokens:
    token = answer.get("id_token")
    if not (isinstance(token, str) and token.isascii()):
        raise _refusal(answer)
    access_token = answer.get("access_token", "")
    return Tokens(token, access_token if is_access_token(access_token) else "")


def _refusal(answer: Mapping[str, Any]) -> NotAllowed:
    parts = [quoted(answer[key]) for key in ("error", "error_description") if answer.get(key)]
    return refused(f"the provider refused the sign-in: {': '.join(parts) or 'it sent no ID token'}")


def _seconds(value: object, *, default: int, most: int) -> int:
    return min(max(value, 1), most) if isinstance(value, int) else default


def _is_local(url: str) -> bool:
    return is_loopback(join_address(urlsplit(url).hostname or "", 0))


def _unavailable(message: str) -> Unavailable:
    return Unavailable(message, reason="ISSUER_UNAVAILABLE")
