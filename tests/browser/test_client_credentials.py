"""HTTP jobs get their tokens from an independent provider, which also judges them."""

import json
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

import pytest

from tests.support.http_jobs import LOCAL
from tests.support.http_site import reply, site
from tocsin import Job, RetryPolicy
from tocsin.testing import Cluster
from tocsin.workers.http import create_http_worker
from tocsin.workers.http_payload import HttpPayload

__all__ = ["site"]

HERE = Path(__file__).parent
SECRET = "a secret: 100% +/&="


@pytest.fixture(scope="module")
def provider():
    command = ["node", HERE / "provider.mjs", HERE.parents[1] / ".tools/browser"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield next(line.split()[-1] for line in process.stdout if "listening at" in line)
        finally:
            process.kill()


@pytest.mark.parametrize("auth", ["basic", "post"])
async def test_a_token_is_fetched_shared_and_replaced(provider, site, tmp_path, auth):
    tokens, client_id = [], f"jobs:{auth}"

    def ask(endpoint, token):
        form = urllib.parse.urlencode(
            {"token": token, "client_id": client_id, "client_secret": SECRET}
        )
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"{provider}/token/{endpoint}", form.encode(), 30) as response:
            return json.loads(response.read() or "{}")

    def protected(request):
        tokens.append(request.headers["Authorization"].removeprefix("Bearer "))
        claims = ask("introspection", tokens[-1]) | {"echo": tokens[-1]}
        reply(200 if claims["active"] else 401, json.dumps(claims).encode())(request)

    async def run():
        return await cluster.client.wait_run((await cluster.client.trigger("team/a")).name, 30)

    site.default = protected
    (tmp_path / "team").mkdir()
    (tmp_path / "team/key").write_text(SECRET + "\n")
    oauth2 = {"token_url": f"{provider}/token", "client_id": client_id, "secret_name": "key"}
    payload = HttpPayload(url=site.url, oauth2=oauth2 | {"scope": "read write", "auth": auth})
    once = RetryPolicy(max_attempts=1)
    async with Cluster.embedded() as cluster:
        await cluster.serve(create_http_worker(policy=LOCAL, secrets_dir=tmp_path))
        await cluster.client.apply_job(
            Job(name="team/a", handler="http", payload=payload.to_json_bytes(), retry_policy=once)
        )
        runs = [await run(), await run()]
        ask("revocation", tokens[0])
        runs.append(await run())
        (tmp_path / "team/key").write_text("another secret")
        refused = (await run()).attempts[0].error
    expected = {"client_id": client_id, "scope": "read write", "echo": "***"}
    assert all(expected.items() <= json.loads(each.result_json["body"]).items() for each in runs)
    assert [token == tokens[0] for token in tokens] == [True, True, True, False]
    assert (refused.kind, "invalid_client" in refused.message) == ("oauth2-failed", True)
