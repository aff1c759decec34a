"""The OpenID Connect issuers of a cluster file."""

from collections.abc import Callable
from typing import Annotated, Self

from pydantic import BeforeValidator, Field, model_validator

from tocsin._input.tree import Fault, Tree, join
from tocsin._transport.oidc import App, is_secure_url
from tocsin_node.config._errors import validated
from tocsin_node.config._sections import Name, Section
from tocsin_node.config._values import Bounded, duration_ms, mismatch, read_boolean

ISSUERS_MAX = 20
TEXT_MAX = 512
ITEMS_MAX = 20
ALGORITHMS = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")


def _text(value: object) -> str:
    if not (isinstance(value, str) and 0 < len(value) <= TEXT_MAX and value.isprintable()):
        raise ValueError(mismatch(value, f"1 to {TEXT_MAX} printable characters"))
    return value


def _url(value: object) -> str:
    if not is_secure_url(value) or any(each in str(value) for each in "?#"):
        raise ValueError(mismatch(value, "an https:// URL without a query; http:// on loopback"))
    return _text(value)


def _words(allowed: Callable[[str], bool], expected: str) -> BeforeValidator:
    def read(value: object) -> tuple[str, ...]:
        words = tuple(map(_text, value)) if isinstance(value, list) else ()
        if not (0 < len(words) <= ITEMS_MAX and all(map(allowed, words))):
            raise ValueError(mismatch(value, f"a list of 1 to {ITEMS_MAX} {expected}"))
        return words

    return BeforeValidator(read)


def _claims(value: object) -> dict[str, str]:
    if not (isinstance(value, dict) and 0 < len(value) <= ITEMS_MAX):
        raise ValueError(mismatch(value, f"1 to {ITEMS_MAX} claims with their values"))
    return {_text(claim): _text(wanted) for claim, wanted in value.items()}


Text = Annotated[str, BeforeValidator(_text)]
Flag = Annotated[bool, BeforeValidator(read_boolean)]


class IssuerConfig(Section):
    """One entry for each OpenID Connect provider, at most 20. Needs `auth` and the `sso` extra."""

    name: Name = Field(description="Unique name, which bindings and the Sign in button use.")
    url: Annotated[str, BeforeValidator(_url)] = Field(
        description="The exact `iss` claim of its tokens. Keys are discovered from this URL."
    )
    audience: Text = Field(
        description="The exact `aud` claim of its tokens. For people, this is the client ID."
    )
    require: Annotated[dict[str, str], BeforeValidator(_claims)] | None = Field(
        default=None,
        description="Claims with the literal values that every token must have, such as your "
        "organisation. Required unless `private` is set.",
    )
    private: Flag = Field(
        default=False, description="Declares that it signs only for your own organisation."
    )
    workload: Flag = Field(
        default=False, description="It signs for CI jobs or pods, so people are not offered it."
    )
    scopes: Annotated[tuple[str, ...], _words(lambda each: " " not in each, "scopes")] = Field(
        default=("openid", "profile", "email"), description="Scopes that a sign-in requests."
    )
    groups_claim: Text = Field(default="groups", description="The claim that lists groups.")
    name_claim: Text = Field(
        default="email",
        description="The claim with a readable name. If a token lacks it, `preferred_username` "
        "or `sub` is shown.",
    )
    algorithms: Annotated[
        tuple[str, ...], _words(ALGORITHMS.__contains__, f"of {', '.join(ALGORITHMS)}")
    ] = Field(default=ALGORITHMS, description="Accepted signature algorithms, among the defaults.")
    session_ms: Annotated[int, BeforeValidator(Bounded(duration_ms, "1m", "12h"))] = Field(
        default=12 * 3_600_000, alias="session", description="Lifetime of a session."
    )
    contact: Text = Field(
        default="an admin of this cluster", description="Whom somebody without a role should ask."
    )
    ca: Text | None = Field(
        default=None,
        description="PEM file of the authorities that sign its TLS certificate, relative to this "
        "file. By default the system's are trusted.",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        if not (self.require or self.private):
            raise ValueError(
                "some issuers sign for everybody, so list the claims that your tokens have under "
                "require, or set private: true"
            )
        if "openid" not in self.scopes:
            raise ValueError("scopes must include openid")
        return self

    @property
    def app(self) -> App:
        return App(self.name, self.url, self.audience, self.scopes, self.workload)


def read_issuers(raw: Tree, faults: list[Fault], *, secured: bool) -> tuple[IssuerConfig, ...]:
    if raw is None or raw == []:
        return ()
    if not secured:
        faults.append(Fault("issuers", "requires auth; see tocsin cluster init"))
    if not isinstance(raw, list) or len(raw) > ISSUERS_MAX:
        faults.append(Fault("issuers", mismatch(raw, f"a list of at most {ISSUERS_MAX} issuers")))
        return ()
    found: list[IssuerConfig] = []
    for number, item in enumerate(raw):
        path = join("issuers", number)
        if (new := validated(IssuerConfig, item, path, faults)) is None:
            continue
        if any(new.name == e.name or (new.url, new.audience) == (e.url, e.audience) for e in found):
            faults.append(Fault(path, "an earlier issuer has this name, or this url and audience"))
        found.append(new)
    return tuple(found)
