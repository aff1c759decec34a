"""A small OpenID Connect provider on loopback, and a cluster that trusts it."""

import base64
import contextlib
import hashlib
import json
import secrets
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import pytest
from joserfc import jwk, jws

from tests.support.web_cluster import web_cluster
from tocsin._transport.credentials import new_token, token_hash
from tocsin.access import AccessPolicy, Binding

TEAMS = Binding("teams", "corp", ("editor:{namespace}",), group="team-{namespace}")


def new_key():
    return jwk.ECKey.generate_key("P-256", auto_kid=True)


class Issuer(ThreadingHTTPServer):
    def __init__(self, tls=None):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
            self.url = self.url.replace("http", "https")
        self.user_info = {}
        self.key = new_key()
        self.discovery = {}  # overrides
        self.requests, self.codes, self.issued = [], {}, []
        self.status = 200
        self.keys_type = "application/json"  # A request that does not accept it gets 406.
        self.responding = threading.Event()
        self.responding.set()

    def handle_error(self, request, client_address):
        """A caller may have given up."""

    def token(self, key=None, header=(), **claims):
        """A claim that is None is left out."""
        key, now = key or self.key, time.time_ns() // 10**9
        usual = {"iss": self.url, "aud": "tocsin", "sub": "ann-1", "iat": now, "exp": now + 300}
        usual |= {"email": "ann@example.com", "groups": ["team-red"]}
        payload = json.dumps({k: v for k, v in (usual | claims).items() if v is not None})
        header = {"alg": "ES256", "kid": key.kid, **dict(header)}
        registry = jws.JWSRegistry(algorithms=[header["alg"]], strict_check_header=False)
        self.issued.append(jws.serialize_compact(header, payload, key, registry=registry))
        return self.issued[-1]

    def authorize(self, url, **claims):
        """What a browser would do. Returns the callback's URL."""
        query, code = dict(parse_qsl(urlsplit(url).query)), secrets.token_hex()
        self.codes[code] = query, claims
        return f"{query['redirect_uri']}?code={code}&state={query['state']}"

    def answer(self, path, form):
        if path == "/keys":
            return {"keys": [self.key.as_dict(private=False)]}
        if path == "/me":
            return self.user_info
        if path == "/job-token":
            return {"value": self.token(aud=form["audience"], **JOB)}
        if path == "/device":  # It requires PKCE, as Keycloak can, and the user agrees at once.
            if form.get("code_challenge_method") != "S256":
                return {"error": "invalid_request"}
            self.codes[code := secrets.token_hex()] = {"nonce": None, **form}, {}
            return {"device_code": code, "user_code": "ABCD", "verification_uri": self.url}
        if path == "/token":
            query, claims = self.codes.pop(form.get("code") or form["device_code"], ({}, {}))
            proof = base64.urlsafe_b64encode(
                hashlib.sha256(form["code_verifier"].encode()).digest()
            )
            if query.get("code_challenge") != proof.decode().rstrip("="):
                return {"error": "invalid_grant"}
            return {"id_token": self.token(**{"nonce": query["nonce"], **claims})}
        return {
            "issuer": self.url,
            "jwks_uri": f"{self.url}/keys",
            "authorization_endpoint": f"{self.url}/authorize",
            "userinfo_endpoint": f"{self.url}/me",
            "token_endpoint": f"{self.url}/token",
            "device_authorization_endpoint": f"{self.url}/device",
        } | self.discovery

    def settings(self):
        return f"""issuers:
  - {{name: corp, url: "{self.url}", audience: tocsin, private: true, contact: "<b>help</b> desk"}}
  - name: ci
    url: {self.url}
    audience: deploys
    workload: true
    session: 1h
    require: {{repository_owner: acme}}
"""


JOB = {"sub": "job", "email": None, "repository_owner": "acme", "repository": "acme/red"}


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url, issuer = urlsplit(self.path), self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        issuer.requests.append(url.path)
        issuer.responding.wait()
        answer = issuer.answer(url.path, dict(parse_qsl(body or url.query)))
        if url.path == "/keys" and issuer.keys_type not in self.headers["Accept"]:
            self.send_response(406)
        else:
            self.send_response(400 if "error" in answer else issuer.status)
        self.end_headers()
        self.wfile.write(json.dumps(answer).encode())

    def do_POST(self):
        self.do_GET()

    def log_message(self, *arguments):
        pass


@contextlib.contextmanager
def running_issuer(tls=None):
    with Issuer(tls) as found:
        threading.Thread(target=found.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield found
        finally:
            found.responding.set()
            found.shutdown()


@pytest.fixture
def issuer():
    with running_issuer() as found:
        yield found


@pytest.fixture
async def site(tmp_path, issuer):
    async with web_cluster(tmp_path, secured=True, more=issuer.settings()) as found:
        await bind(found.teams, TEAMS)
        yield found


async def bind(teams, *bindings):
    return await teams.admin.apply_access(AccessPolicy(bindings=bindings))


async def sign_in(teams, id_token, node=None, **fields):
    secret = new_token()
    fields |= {"id_token": id_token, "sha256": token_hash(secret).hex()}
    session = (await teams.holder("", node).call("SignIn", **fields)).session
    user = teams.holder(secret, node, session.id)
    user.session = session
    return user
