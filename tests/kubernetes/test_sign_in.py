"""A node trusts the API server as an issuer, as docs/operations/sso.md describes."""

from tests.kubernetes.attempts import MAIN
from tests.kubernetes.control_plane import NAMESPACE, until
from tests.support.api import refusal
from tests.support.issuer import bind, sign_in
from tests.support.web_cluster import web_cluster
from tocsin.access import Binding

RBAC = "rbac.authorization.k8s.io"
ISSUERS = """\
issuers:
  - name: pods
    url: https://127.0.0.1:{plane.port}
    ca: {plane.certificate}
    audience: tocsin
    workload: true
    private: true
"""


async def test_a_pod_signs_in_with_its_projected_token(plane, tmp_path, request):
    role = {"kind": "ClusterRole", "name": "system:service-account-issuer-discovery"}
    plane.create(
        {
            "apiVersion": f"{RBAC}/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": "public-keys"},
            "roleRef": role,
            "subjects": [{"kind": "Group", "name": "system:unauthenticated"}],
        }
    )
    until(lambda: plane.request("GET", "/openid/v1/jwks", anonymous=True)[0] == 200)
    request.addfinalizer(plane.clear)
    metadata = {"name": "signing-in", "namespace": NAMESPACE}
    spec = {"serviceAccountName": "tocsin-job", "containers": [MAIN]}
    pod = plane.create({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})

    def token(*audiences):
        return plane.token(NAMESPACE, "tocsin-job", audiences, pod)

    more = ISSUERS.format(plane=plane)
    async with web_cluster(tmp_path, secured=True, web=False, more=more) as site:
        claims = {"kubernetes.io.namespace": "{namespace}"}
        await bind(site.teams, Binding("pods", "pods", ["editor:{namespace}"], claims=claims))
        user = await sign_in(site.teams, token("tocsin"))
        assert list((await user.call("WhoAmI")).principal.roles) == [f"editor:{NAMESPACE}"]
        # Without audiences, it is the token that every pod gets for the API server.
        error = await refusal(sign_in(site.teams, token()))
        assert error.detail["check"] == "audience"
        error = await refusal(sign_in(site.teams, token("tocsin", "vault")))
        assert "azp" in error.message
