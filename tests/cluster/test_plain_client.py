"""The plain gRPC client of docs/reference/api.md follows the leader through a kill."""

import os
import re
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import PATIENCE_S, ProcessCluster
from tocsin._transport.cluster_file import endpoints

PAGE = Path(__file__).resolve().parents[2] / "docs" / "reference" / "api.md"


async def test_the_client_of_the_page_is_at_the_leader_before_and_after_a_kill(
    three: ProcessCluster,
) -> None:
    (program,) = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    shipped = "127.0.0.1:7102,127.0.0.1:7202,127.0.0.1:7302"
    assert shipped in program
    addresses = endpoints(str(three.scratch.config)).api.values()
    program = program.replace(shipped, ",".join(addresses))

    def run() -> str:
        done = subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "GRPC_VERBOSITY": "ERROR"},
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    async with three.client() as client:
        leader = await three.leader(client)
        assert run() == "default/plain\n"
        three.scratch.kill(leader)
        # While the others elect; the same request, which is answered as it was.
        assert run() == "default/plain\n"
        assert [job.name async for job in client.list_jobs()] == ["default/plain"]
