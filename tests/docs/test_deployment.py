"""The set-up and renewal commands of the manual, on real processes."""

from tests.support.deployment import HOSTS, Deployment
from tocsin import Job
from tocsin._transport import credentials
from tocsin_node.verify.scratch import Scratch


async def test_the_manual_sets_up_a_cluster_and_renews_it(tmp_path):
    scratch = Scratch(tmp_path, HOSTS, None)
    cluster = Deployment(scratch)
    try:
        cluster.follow("deploy.md", "scp -r")
        cluster.start()
        await cluster.until_all_log("ready: api")
        cluster.follow("certificates.md", "certs renew")
        await cluster.until_all_log("reloaded the certificates")
        scratch.start(
            "w1", ["-m", "tocsin", "worker", "shell", "--credentials", str(cluster.admin_file)]
        )
        async with cluster.client() as client:
            await client.create_job(Job(name="j", handler="shell", payload=b'{"command": "true"}'))
            run = await client.trigger("j")

            async def succeeded():
                return (await client.get_run(run.name)).state.name == "SUCCEEDED"

            await cluster.until("the run succeeds", succeeded)
        assert "n3" in cluster.follow("deploy.md", "export TOCSIN_CREDENTIALS")
    finally:
        scratch.stop()
    token = credentials.read(cluster.admin_file).token.encode()
    holders = [
        path for path in tmp_path.rglob("*") if path.is_file() and token in path.read_bytes()
    ]
    assert holders == [cluster.admin_file]
