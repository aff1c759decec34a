"""TLS on the API, and the files that a running node reloads."""

from tests.support.api import config, create, running
from tocsin import AsyncClient


async def test_a_credential_file_is_all_that_a_client_needs(tmp_path):
    async with running(config(tmp_path, 3, secured=True)) as cluster:
        follower = (await cluster.followers())[0]
        await create(cluster.stubs[follower], "forwarded")
        async with AsyncClient(credentials=cluster.admin_file) as client:
            assert (await client.get_job("forwarded")).name == "default/forwarded"
