"""Teams that exist only through single sign-on: no token or binding names their namespace."""

from unittest import mock

from tests.support.issuer import TEAMS
from tocsin.access import AccessPolicy, Principal
from tocsin_node.core.access import GROUP
from tocsin_node.service.access import issuers, sign_ins

ISSUER = issuers.IssuerConfig(
    name=TEAMS.issuer, url="https://issuer.invalid", audience="tocsin", private=True
)


class _Issuers:
    """Stands in for the provider, which needs threads and sockets. An ID token is a group."""

    configured = (ISSUER,)

    def __init__(self, config, elapsed_s):
        pass

    def close(self):
        pass

    async def verify(self, group, *_):
        return issuers.Identity(ISSUER, f"oidc:{ISSUER.name}:{group}", group, {GROUP: [group]})


def provider():
    return mock.patch.object(sign_ins, "Issuers", _Issuers)


async def replace_token(admin, team):
    """Takes the role from a team's token, and returns the token of a sign-in session."""
    await admin.apply_access(AccessPolicy([Principal(f"{team}-editor", [])], bindings=[TEAMS]))
    return (await admin.sign_in(f"team-{team}")).secret
