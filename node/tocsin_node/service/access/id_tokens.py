"""Verifies the OpenID Connect ID tokens that users present for single sign-on.

This is the only module that needs the `sso` extra. Call its functions in a thread, so that they do
not block the event loop.
"""

import base64
import contextlib
import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any

from joserfc import jwk, jws
from joserfc.errors import JoseError

from tocsin._transport.oidc import nonce_of, quoted
from tocsin_node.admission import RequestError
from tocsin_node.config import IssuerConfig

LEEWAY_S = 60
KEYS_MAX = 100
RSA_BITS_MIN = 2048
HEADER_BYTES_MAX = 8192  # large, as some providers put a certificate chain in a token's header

_MALFORMED = (JoseError, ValueError, TypeError, LookupError, AttributeError, RecursionError)


def import_keys(document: Mapping[str, Any]) -> list[jwk.Key]:
    """The signing keys of a key set. Symmetric, weak and unreadable ones are left out."""
    keys: list[jwk.Key] = []
    listed = document.get("keys")
    for each in listed[:KEYS_MAX] if isinstance(listed, list) else ():
        with contextlib.suppress(*_MALFORMED):
            # An RSA key's modulus `n` is in base64, which holds 6 bits per character.
            is_strong = each["kty"] == "EC" or len(each["n"]) * 6 >= RSA_BITS_MIN
            if each["kty"] in ("RSA", "EC") and is_strong and each.get("use", "sig") == "sig":
                keys.append(jwk.import_key(each))
    return keys


class IdToken:
    """A parsed ID token whose issuer, audience and algorithm are allowed.

    The constructor does not check the signature or the times; `is_signed_by` and `check` do.
    Failures raise RequestError, whose message never quotes the token.
    """

    def __init__(self, text: str, issuers: Sequence[IssuerConfig]) -> None:
        self._registry = jws.JWSRegistry(strict_check_header=False)
        self._registry.max_header_length = HEADER_BYTES_MAX
        self._registry.max_signature_length = HEADER_BYTES_MAX
        try:
            self._signed = jws.extract_compact(text.encode(), registry=self._registry)
            self._header = self._signed.headers()
            algorithm = self._header["alg"]
            self.claims: dict[str, Any] = {**json.loads(self._signed.payload)}
        except _MALFORMED:
            raise _refused("format", "it is not a signed JSON Web Token") from None
        self.issuer = self._choose(issuers)
        if algorithm not in self.issuer.algorithms:
            allowed = ", ".join(self.issuer.algorithms)
            raise _refused("algorithm", f"its algorithm is {quoted(algorithm)}, not {allowed}")
        self._registry.allowed = self.issuer.algorithms

    def is_signed_by(self, keys: Sequence[jwk.Key]) -> bool:
        """Whether one of `keys` signed the token. Keys and key URLs in its header are ignored."""
        for key in keys:
            if self._header.get("kid") in (None, key.kid) or key.kid is None:
                with contextlib.suppress(*_MALFORMED):
                    if jws.validate_compact(self._signed, key, registry=self._registry):
                        return True
        return False

    def came_with(self, access_token: str) -> bool:
        """Whether the access token matches `at_hash`, a claim that issuers may leave out."""
        digest = hashlib.new(f"sha{self._header['alg'][-3:]}", access_token.encode()).digest()
        half = base64.urlsafe_b64encode(digest[: len(digest) // 2]).decode().rstrip("=")
        return self.claims.get("at_hash") in (None, half)

    def wrong_signature(self) -> RequestError:
        return _refused("signature", f"its signature matches no key of {self.issuer.url}")

    def check(self, now_s: float, nonce_secret: str) -> None:
        """Checks the times, the subject and the nonce."""
        claims = self.claims
        times = [claims.get("exp"), claims.get("iat"), claims.get("nbf", 0)]
        numbers = [each for each in times if isinstance(each, int | float) and abs(each) < 2**53]
        if len(numbers) < len(times):
            raise _refused("time", "its exp, iat or nbf claim is missing or not a time")
        if (late_s := now_s - numbers[0]) > LEEWAY_S:
            raise _refused("time", f"it expired {late_s:.0f} s ago")
        if (early_s := max(numbers[1:]) - now_s) > LEEWAY_S:
            raise _refused("time", f"it is not valid for another {early_s:.0f} s; check the clocks")
        if not (isinstance(claims.get("sub"), str) and claims["sub"]):
            raise _refused("subject", "it has no subject")
        if "events" in claims:
            raise _refused("format", "it reports an event, such as a logout")
        if (claims.get("nonce") or "") != (nonce_secret and nonce_of(nonce_secret)):
            raise _refused("nonce", "its nonce belongs to another sign-in")

    def _choose(self, issuers: Sequence[IssuerConfig]) -> IssuerConfig:
        url, named = self.claims.get("iss"), self.claims.get("aud")
        same = [each for each in issuers if each.url == url]
        if not same:
            why = f"its issuer {quoted(url)} is not in the cluster file"
            if near := [e.url for e in issuers if e.url.rstrip("/") == str(url).rstrip("/")]:
                why += f", which has {near[0]}; they must match exactly"
            raise _refused("issuer", why)
        audiences = named if isinstance(named, list) else [named]
        for each in same:
            # A token with several audiences may have been issued to any of them, so its authorized
            # party (azp) must be this cluster.
            is_ours = len(audiences) == 1 or self.claims.get("azp") == each.audience
            if each.audience in audiences and is_ours:
                return each
        if listed := [each.audience for each in same if each.audience in audiences]:
            why = f"it has several audiences, so its azp claim must be {' or '.join(listed)}"
            raise _refused("audience", f"{why}; request a token for that audience alone")
        expected = " or ".join(each.audience for each in same)
        raise _refused("audience", f"its audience is {quoted(named)}, not {expected}")


def _refused(check: str, why: str) -> RequestError:
    message = f"the ID token was refused: {why}"
    return RequestError("SIGN_IN_REFUSED", message, detail={"check": check})
