"""A polling HTTP job outlives its worker."""

from datetime import timedelta

from tests.support.cluster import PATIENCE_S, running
from tests.support.http_site import reply, site
from tocsin import Job

__all__ = ["site"]


async def test_the_next_worker_resumes_the_polling_of_a_killed_one(tmp_path, site):
    site.answers = {"/": reply(202, Location="/status"), "/status": reply(202)}
    payload = Job.json(url=site.url, method="POST", poll_until=200, poll_interval_s=0.1)
    job = Job(name="polls", handler="http", payload=payload, lease_duration=timedelta(seconds=6))

    async def is_polling():
        return any(path == "/status" for _, path, *_ in site.requests)

    with running(tmp_path, 1) as cluster:
        scratch = cluster.scratch
        command = ["-m", "tocsin", "-c", str(scratch.config)]
        worker = [*command, "worker", "http", "--allow-network", "127.0.0.1/32"]
        async with cluster.client() as client:
            client.timeout = PATIENCE_S
            await client.apply_job(job)
            run = await client.trigger("polls")
            scratch.start("first", worker)
            await cluster.until("the status URL is polled", is_polling)
            scratch.kill("first")
            site.answers["/status"] = reply(200, b"done")
            scratch.start("second", worker)
            ended = await run.wait(timeout=PATIENCE_S)
    assert (ended.result_json["body"], ended.attempt_count) == ("done", 2)
    assert [method for method, *_ in site.requests].count("POST") == 1
