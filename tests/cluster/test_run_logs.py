"""A large log through real worker, node and web processes."""

import hashlib
import json
import random
import re
from pathlib import Path

import httpcore

from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tests.support.folders import lose_folder
from tests.support.web_cluster import with_web
from tocsin import Job
from tocsin_node.config import parse
from tocsin_node.verify.scratch import Scratch

SIZE = 50_000_000


def peak_bytes(pid):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1024


def web_pid(node_pid):
    children = " ".join(f.read_text() for f in Path(f"/proc/{node_pid}/task").glob("*/children"))
    (pid,) = (
        p for p in children.split() if "tocsin_node.web" in Path(f"/proc/{p}/cmdline").read_text()
    )
    return pid


async def digest_of(client, run):
    digest = hashlib.sha256()
    async for chunk in client.read_log(run, follow=True):
        digest.update(bytes(chunk))
    return digest.digest()


async def test_50_mb_arrive_exactly_in_bounded_memory_and_survive_a_node(tmp_path):
    # With an `@`, random bytes can look like a connection string, whose password is masked.
    data = random.Random(1).randbytes(SIZE).replace(b"@", b"A")
    (tmp_path / "output").write_bytes(data)
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS.replace("3s", "30s"))
    scratch.config.write_text(with_web(scratch.config.read_text()))
    config = parse(scratch.config.read_text(), path=scratch.config, env={})
    cluster, urls = ProcessCluster(scratch), config.web_urls()

    async def web_is_up():
        try:
            return all(
                httpcore.request("GET", f"{url}/healthz").status == 200 for url in urls.values()
            )
        except httpcore.ConnectError:
            return False

    async def run_of(size):
        payload = json.dumps({"command": f"head -c {size} {tmp_path}/output"}).encode()
        await client.create_job(Job(name=f"j{size}", handler="shell", payload=payload))
        run = (await client.trigger(f"j{size}")).name
        assert await digest_of(client, run) == hashlib.sha256(data[:size]).digest()
        return run

    try:
        cluster.start()
        pids = {"worker": scratch.start_worker("w1", slots=1)}
        async with cluster.client() as client:
            client.timeout = PATIENCE_S
            await cluster.until("the web processes serve", web_is_up)
            await run_of(20_000)  # loads the code
            pids |= {node: web_pid(scratch.processes[node].pid) for node in urls}
            before = {name: peak_bytes(pid) for name, pid in pids.items()}
            run = await run_of(SIZE)
            download = httpcore.request("GET", f"{urls['n2']}/v1/logs?run={run}").content
            assert hashlib.sha256(download).digest() == hashlib.sha256(data).digest()
            growth = {name: peak_bytes(pid) - before[name] for name, pid in pids.items()}
            print("growth of peak memory:", growth)
            assert max(growth.values()) < SIZE / 2

            lost = next(n for n in urls if any(config.node_data_dir(n).glob(f"logs/*/end-{SIZE}")))
            scratch.kill(lost)
            lose_folder(config.node_data_dir(lost))
            assert await digest_of(client, run) == hashlib.sha256(data).digest()
    finally:
        scratch.stop()
