"""What a cluster derives from a pod template: the job's lease, and warnings."""

import json
from datetime import timedelta

import pytest

from tests.support import team as teams
from tocsin import Job
from tocsin.workers.kubernetes import Options

team = teams.team
MINUTE = timedelta(minutes=1)


def template(container=None, **spec):
    return {"spec": {"containers": [{"name": "main", "image": "a", **(container or {})}], **spec}}


def pod_job(name, grace_s=None, **fields):
    payload = json.dumps(template(terminationGracePeriodSeconds=grace_s)).encode()
    return Job(name=name, handler="kubernetes", payload=payload, **fields)


async def test_the_default_lease_outlasts_a_dead_workers_pod(team):
    pods = [pod_job("usual"), pod_job("slow", 600), pod_job("endless", 10**400)]
    others = [Job(name="plain", handler="work"), pod_job("own", lease_duration=MINUTE / 2)]
    expected = {"usual": 4, "slow": 17, "endless": 60, "own": 0.5, "plain": 0.5}
    for jobs in [*pods, *others], [*others, *pods]:  # The jobs of a batch share equal settings.
        await team.client.apply_jobs(jobs)
        leases = {job.name: job.lease_duration / MINUTE async for job in team.client.list_jobs()}
        assert leases == {f"default/{name}": minutes for name, minutes in expected.items()}
    assert leases["default/slow"] * 60 > Options().orphan_timeout + 600

    team.tocsin("job apply -f -", team.tocsin("job export own").stdout)
    assert (await team.client.get_job("own")).lease_duration == MINUTE / 2


@pytest.mark.parametrize("probe", ["livenessProbe", "startupProbe", "readinessProbe"])
async def test_a_probe_that_can_stop_the_pod_gets_a_warning(team, probe):
    job = {"job": "a", "kubernetes": template({probe: {"exec": {"command": ["check"]}}})}
    printed = team.tocsin("job apply -f -", json.dumps(job)).stderr
    assert (f"if its {probe} stops container 'main'" in printed) == (probe != "readinessProbe")
