"""The image, as Kubernetes and OpenShift run it."""

import pytest

from tests.support.containers import IMAGE, LOCKED_DOWN, NETWORK
from tests.support.waiting import until


@pytest.mark.parametrize("uid", [10001, 1000680000])
def test_a_job_runs_as_any_user_with_a_read_only_root_and_no_capabilities(engine, uid):
    run = f"podman run --detach --network {NETWORK} --user {uid}:0 {LOCKED_DOWN} --tmpfs /tmp"
    # podman would add the user to /etc/passwd, which Docker does not.
    run += " --passwd=false"
    engine.run(f"""
        tocsin cluster init prod n1=n1
        chown -R {uid} prod/n1
        {run} --name n1 -p 127.0.0.1:7102:7102 \\
          -v ./prod/n1:/etc/tocsin:ro -v data:/var/lib/tocsin {IMAGE} \\
          node --node n1 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin --new-cluster
    """)
    engine.env |= {"TOCSIN_CREDENTIALS": "prod/admin.cred", "TOCSIN_ENDPOINTS": "localhost:7102"}
    until(lambda: engine.run("tocsin cluster status", check=False).returncode == 0)
    engine.run(f"""
        tocsin token create workers --role worker:default --file worker/default.cred
        chown -R {uid} worker
        {run} --name worker -v ./worker:/etc/worker:ro \\
          {IMAGE} worker shell --credentials /etc/worker/default.cred -e n1:7102
        tocsin job create who --command 'id -u; grep CapBnd /proc/self/status; ! touch /var/tmp/x'
    """)
    name = engine.run("tocsin job trigger who --wait -o name").stdout.strip()
    output = engine.run(f"tocsin logs {name}").stdout
    assert output.split()[:3] == [str(uid), "CapBnd:", "0" * 16]
    assert "Read-only file system" in output
    engine.run("podman stop worker n1")
    assert [engine.inspect(each)["State"]["ExitCode"] for each in ("worker", "n1")] == [0, 0]
