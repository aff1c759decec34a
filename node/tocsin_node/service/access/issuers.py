"""Turns an ID token into a verified identity, without blocking the event loop."""

import asyncio
import hashlib
import importlib.util
import json
import math
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tocsin._transport import oidc
from tocsin.errors import Unavailable
from tocsin_node.admission import RequestError
from tocsin_node.config import Config, IssuerConfig
from tocsin_node.core.access import GROUP, SIGNED_IN_PREFIX
from tocsin_node.core.store.sign_ins import Claims
from tocsin_node.runtime.threads import in_own_thread
from tocsin_node.security.certs import only_certificates
lazy from tocsin_node.service.access.id_tokens import IdToken, import_keys

REFETCH_S = 5.0  # the least time between two fetches from one issuer
FRESH_S = 300.0  # keys are fetched again after this long, so that a withdrawn key stops working
USABLE_S = 86_400.0  # how long cached keys are used while their issuer is down
WAIT_S = 5.0
DISPLAY_NAME_MAX = 128
NESTING_MAX = 4
USER_INFO_WAIT_S = 2.0  # shorter than a client's timeout for one try of the call
USER_INFO_THREADS_MAX = 32  # for each issuer
CA_BYTES_MAX = 64 * 1024

_Flat = dict[str, dict[str, None]]

_NO_EXTRA = "single sign-on needs an extra on this node: install '.[node,sso]' from the checkout"


@dataclass(frozen=True)
class Identity:
    """The identity in a verified ID token. Each claim maps to its values, as strings."""

    issuer: IssuerConfig
    principal: str
    display_name: str
    claims: Claims
    problem: str = ""  # why the claims of the UserInfo endpoint are missing


class Keys:
    """The signing keys and UserInfo of one issuer. At most one fetch of keys is in progress."""

    def __init__(self, issuer: IssuerConfig, folder: Path, elapsed_s: Callable[[], float]) -> None:
        self._elapsed_s = elapsed_s
        self.problem = ""  # why the last fetch failed
        self._issuer = issuer
        self._ca_file = str(folder / issuer.ca) if issuer.ca else None
        self._keys: list[Any] = []
        self._provider: oidc.Provider | None = None
        self._asking: set[asyncio.Future[dict[str, Any]]] = set()
        self._fetched = self._tried = -math.inf
        self._fetch: asyncio.Future[list[Any]] | None = None

    async def get(self, *, refetch: bool = False) -> list[Any]:
        """Returns the keys, or an empty list if the issuer has been down for too long."""
        if refetch or self._elapsed_s() - self._fetched > FRESH_S:
            if self._fetch is None and self._elapsed_s() - self._tried >= REFETCH_S:
                self._tried = self._elapsed_s()
                self._fetch = in_own_thread(self._download)
                self._fetch.add_done_callback(self._store)
            if self._fetch is not None:
                left_s = max(0.0, self._tried + WAIT_S - self._elapsed_s())
                if not (await asyncio.wait([self._fetch], timeout=left_s))[0]:
                    self.problem = f"{self._issuer.url} does not respond"
        return self._keys if self._elapsed_s() - self._fetched < USABLE_S else []

    async def user_info(self, token: IdToken, access_token: str) -> dict[str, Any]:
        """Fetches the claims of a verified token's subject. Raises Unavailable or RequestError."""
        provider = self._provider
        assert provider is not None, "its keys have verified the token"
        if not token.came_with(access_token):
            raise Unavailable("the access token belongs to another sign-in")
        if len(self._asking) >= USER_INFO_THREADS_MAX:
            raise RequestError("OVERLOADED", "too many sign-ins are waiting for the issuer; retry")
        self._asking.add(asking := in_own_thread(lambda: provider.user_info(access_token)))
        asking.add_done_callback(self._asking.discard)
        if not (await asyncio.wait([asking], timeout=USER_INFO_WAIT_S))[0]:
            raise Unavailable(f"{self._issuer.url} does not respond")
        if asking.result().get("sub") != token.claims["sub"]:
            raise Unavailable("it describes another subject")
        return asking.result()

    async def authority(self) -> str:
        """The certificates that `tocsin login` needs to reach the issuer, or ""."""
        if self._ca_file is None or self._issuer.workload:
            return ""
        return await asyncio.to_thread(_read_authority, Path(self._ca_file))

    def _download(self) -> list[Any]:
        if importlib.util.find_spec("joserfc") is None:
            raise Unavailable(_NO_EXTRA)

        provider = self._provider = oidc.Provider(self._issuer.app, self._ca_file)
        if not (keys := import_keys(provider.keys())):
            raise Unavailable(f"{self._issuer.url} publishes no usable signing key")
        return keys

    def _store(self, fetch: asyncio.Future[list[Any]]) -> None:
        self._fetch, self._tried = None, self._elapsed_s()
        try:
            self._keys, self._fetched, self.problem = fetch.result(), self._tried, ""
        except Unavailable as error:
            self.problem = error.message


class Issuers:
    """Verifies ID tokens from the issuers (identity providers) in this node's cluster file."""

    def __init__(self, config: Config, elapsed_s: Callable[[], float]) -> None:
        self.configured = config.issuers
        self._keys = {
            each.name: Keys(each, config.path.parent, elapsed_s) for each in config.issuers
        }
        # One thread is enough, because verifying a token does no I/O and so cannot hang.
        self._thread = ThreadPoolExecutor(1, "id-tokens")

    def close(self) -> None:
        self._thread.shutdown(wait=False)

    async def problem(self, name: str) -> str:
        """Why this node cannot fetch an issuer's keys, or ""."""
        await self._keys[name].get(refetch=True)
        return self._keys[name].problem

    async def authority(self, name: str) -> str:
        return await self._keys[name].authority()

    async def verify(
        self, text: str, nonce_secret: str, now_s: float, access_token: str = ""
    ) -> Identity:
        """Verifies an ID token and returns its identity. Raises RequestError."""
        if not self.configured:
            raise RequestError("AUTH_DISABLED", "the leader's cluster file lists no issuers")
        run = asyncio.get_running_loop().run_in_executor
        token = await run(self._thread, self._read, text)
        keys = self._keys[token.issuer.name]
        # If no cached key signed the token, fetch the keys again, as the issuer may have a new one.
        for refetch in (False, True):
            known = await keys.get(refetch=refetch)
            if await run(self._thread, token.is_signed_by, known):
                token.check(now_s, nonce_secret)
                return await self._identity(token, access_token)
        if keys.problem:
            message = f"cannot get the keys of issuer {token.issuer.name}: {keys.problem}"
            raise RequestError("ISSUER_UNAVAILABLE", message)
        raise token.wrong_signature()

    async def _identity(self, token: IdToken, access_token: str) -> Identity:
        """If UserInfo fails, the ID token alone decides, because it may be enough for a role."""
        run, issuer = asyncio.get_running_loop().run_in_executor, token.issuer
        claims, problem = await run(self._thread, _flattened, token.claims), ""
        is_complete = issuer.groups_claim in claims and issuer.name_claim in claims
        if access_token and not (is_complete or issuer.workload):
            try:
                more = await self._keys[issuer.name].user_info(token, access_token)
                claims = await run(self._thread, _merged, claims, more)
            except Unavailable as error:
                problem = error.message
        return await run(self._thread, _identify, token, claims, problem)

    def _read(self, text: str) -> IdToken:
        try:
            return IdToken(text, self.configured)
        except ImportError:
            raise RequestError("ISSUER_UNAVAILABLE", _NO_EXTRA) from None


def _read_authority(path: Path) -> str:
    try:
        fits = path.stat().st_size <= CA_BYTES_MAX
        return only_certificates(path.read_bytes()).decode() if fits else ""
    except OSError, ValueError:
        return ""  # Fetching the keys reports the problem.


def _merged(claims: _Flat, user_info: Mapping[str, Any]) -> _Flat:
    """The ID token's claims win. An address and its `email_verified` come from one source."""
    more = _flattened(user_info)
    if "email" in claims or "email_verified" in claims:
        more = {name: v for name, v in more.items() if name not in ("email", "email_verified")}
    return more | claims


def _identify(token: IdToken, claims: _Flat, problem: str) -> Identity:
    issuer = token.issuer
    names = (*claims.get(issuer.name_claim, ()), *claims.get("preferred_username", ()))
    display_name = oidc.quoted(next(filter(None, names), token.claims["sub"]), DISPLAY_NAME_MAX)
    if "false" in claims.get("email_verified", ()):
        # Anyone can claim an unverified address, so it must not give roles.
        claims.pop("email", None)
    for claim, value in (issuer.require or {}).items():
        if value not in claims.get(claim, ()):
            message = f"the ID token was refused: its claim {claim} lacks the required value"
            raise RequestError("SIGN_IN_REFUSED", message, detail={"check": "require"})
    if f"_claim_names.{issuer.groups_claim}" in claims or "true" in claims.get("hasgroups", ()):
        raise RequestError(
            "SIGN_IN_REFUSED",
            "your groups did not fit into the ID token, so your roles are unknown; ask "
            f"{issuer.contact} to have the provider send only the groups that Tocsin uses",
            detail={"check": "groups"},
        )
    claims[GROUP] = claims.get(issuer.groups_claim, {})
    digest = hashlib.sha256(json.dumps([issuer.url, token.claims["sub"]]).encode()).hexdigest()
    return Identity(issuer, SIGNED_IN_PREFIX + digest[:32], display_name, claims, problem)


def _flattened(claims: Mapping[str, Any], depth: int = 0) -> dict[str, dict[str, None]]:
    """Flattens nested claims to dotted names. On a clash, the claim that is not nested wins."""
    nested: dict[str, dict[str, None]] = {}
    own: dict[str, dict[str, None]] = {}
    for name, value in claims.items():
        if not isinstance(value, dict):
            items = value if isinstance(value, list) else [value]
            own[name] = {
                each if isinstance(each, str) else json.dumps(each): None
                for each in items
                if isinstance(each, str | int)
            }
        elif depth < NESTING_MAX:
            nested |= {f"{name}.{key}": v for key, v in _flattened(value, depth + 1).items()}
    return nested | own
