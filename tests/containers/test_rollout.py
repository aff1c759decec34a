"""Replaces every container of the Compose file under load, and kills the leader."""

import json
from collections import Counter
from datetime import datetime
from pathlib import Path

from tests.containers.project import NODES, UID
from tests.support.waiting import until
from tocsin_node.core.command import SCHEMA

SERVICES = (*NODES, "worker")
ONCE = "--max-attempts 1 --uncounted-drains 3"
EVERY_TIME = "--misfire all --catchup-limit 1000 --overlap allow"
# The commands keep their own record, outside the cluster.
DONE = "echo $TOCSIN_RUN >> /out/done"
OVERRIDE = "services: {worker: {volumes: ['./out:/out']}}"


def test_a_rollout_and_a_killed_leader_lose_nothing_and_fail_no_run(project):
    project.run(f'mkdir out; echo "{OVERRIDE}" > compose.override.yaml; ./compose-up.sh')
    out = project.deploy / "out"
    assert out.stat().st_uid == UID
    wait = "mktemp /out/XXXXXX.started; until [ -e /out/end ]; do sleep 0.2; done"
    project.run(f"""
        tocsin job create tick --every 1s {ONCE} {EVERY_TIME} --command '{DONE}'
        tocsin job create slow --every 5s {ONCE} {EVERY_TIME} --command 'sleep 4; {DONE}'
        tocsin job create triggered {ONCE} --overlap allow --command '{DONE}'
        tocsin job create long {ONCE} --overlap allow --command '{wait}; {DONE}'
        tocsin job trigger long --request-id 1
        tocsin job trigger long --request-id 2
    """)
    program = project.command(f"exec python {Path(__file__).with_name('load.py')} > accepted")
    load = project.engine.start(program, "load.log")
    until(lambda: len(list(out.glob("*.started"))) == 2)

    project.engine.start("podman logs --follow deploy-worker-1", "first-worker.log")
    before = {service: project.container(service)["Id"] for service in SERVICES}
    project.run(f"echo TOCSIN_HOLD_SCHEMA={SCHEMA} >> .env; echo TOCSIN_LOG_FORMAT=json >> .env")
    project.run("./compose-up.sh")
    assert all(project.container(service)["Id"] != before[service] for service in SERVICES)
    events = project.engine.run("podman events --stream=false --filter event=died --format json")
    died = [json.loads(line) for line in events.stdout.splitlines()]
    assert [(each["ID"], each.get("ContainerExitCode", 0)) for each in died] == [
        (before[service], 0) for service in SERVICES
    ]

    def long_runs():
        shown = project.run("tocsin run get long/manual-1; tocsin run get long/manual-2").stdout
        return shown + (project.engine.folder / "first-worker.log").read_text()

    until(lambda: len(list(out.glob("*.started"))) == 4, logs=long_runs)

    leader = project.run("tocsin cluster status -o name", check=False).stdout.strip()
    project.engine.run(f"kill -9 {project.container(leader)['State']['Pid']}")
    until(lambda: project.container(leader)["RestartCount"] == 1)
    until(lambda: project.succeeds("tocsin cluster status"))

    project.run("touch stop out/end; tocsin job pause --schedule-only tick slow")
    assert load.wait(60) == 0, (project.engine.folder / "load.log").read_text()

    def finished_runs():
        runs = project.json("tocsin run list --limit 0")
        return all("endTime" in run for run in runs) and runs

    runs = until(finished_runs)
    assert [run for run in runs if run["state"] != "RUN_STATE_SUCCEEDED"] == []
    names = {run["name"] for run in runs}
    accepted = set((project.deploy / "accepted").read_text().split())
    assert len(accepted) > 20
    assert accepted <= names
    assert Counter((out / "done").read_text().split()) == Counter(names)
    # The long runs outlived the nodes' rollout and the kill. Only the worker's drain stopped them.
    for number in (1, 2):
        attempts = project.json(f"tocsin run get long/manual-{number}")["attempts"]
        assert [each.get("error", {}).get("kind") for each in attempts] == ["draining", None]
    print(project.run("tocsin job audit").stdout)
    ticks = sorted(name for name in names if "/tick/" in name)
    first, last = (datetime.fromisoformat(ticks[end].rpartition("/")[2]) for end in (0, -1))
    assert len(ticks) == (last - first).total_seconds() + 1
