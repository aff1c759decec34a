"""No team loses an attempt when nodes fail: 600 teams, each with a real worker.

A tenth run a long attempt that cannot be retried. Others trigger a run at the moment of each fault.
"""

import asyncio
import contextlib
import os
import signal
import subprocess
import time

import pytest

from bench import _cluster, _shards, failover
from bench.fleet.company import PACED_RELEASE, running, source_of, until
from bench.fleet.haproxy import start_haproxy
from bench.fleet.trial import Trial
from tests.support.released import PREVIOUS
from tocsin.worker._link._standbys import DIALS_PER_VOTER, STICKY_ROUNDS
from tocsin_node.runtime.ports import free_ports

TEAMS = int(os.environ.get("TOCSIN_TEAMS", "600"))
SAMPLE = TEAMS // 30
FAULTS_MAX = 6  # in one test
COVERED_WAIT_S_MAX = 5  # with the election; 600 workers that return in turns need over 10 s
LEASE_S = 30
PROXY_TIMEOUT_S = 60
PROXY_STANDBYS = "workers: {proxy_standbys: true}\n"


@contextlib.asynccontextmanager
async def no_attempt_lost(company, *groups):
    trial = Trial(company, sample=SAMPLE, busy=TEAMS // 10)
    # Each worker connects to every shard, and the processes of all shards share one core.
    trial.patience_s *= len(await company.client.list_shards())
    # The timed workers get their own processes, or their waits would measure a shared event loop.
    timed, parts = set(trial.idle[: FAULTS_MAX * SAMPLE]), []
    for group in groups or [{}]:
        teams = set(group.get("teams", range(TEAMS)))
        parts += [group | {"teams": sorted(each)} for each in (teams & timed, teams - timed)]
    await trial.start(*(part | {"hosts": True} for part in parts))
    await trial.start_long_attempts()
    absences = company.absences()  # of workers that gave up a first dial in the cold start
    yield trial
    assert await trial.finish() == []
    assert trial.counts()["started"] == len(trial.busy)
    assert company.absences() == absences
    print(f"all {len(trial.busy)} long attempts succeeded")


async def worst_wait_s(trial, fault, *nodes):
    found = await trial.fail(fault, *nodes)
    assert found["waiting"] == trial.counts()["lost"] == 0
    return found["worst_s"]


async def restart(trial, node):
    company = trial.company
    wait_s = await worst_wait_s(trial, "stop", node)
    await until(f"{node} exits", lambda: node in company.scratch.dead())
    assert company.scratch.dead()[node] == 0
    await company.restart_failed()
    return wait_s


async def leader_first(company):
    """Yields each node once, in the order that causes the most changes of leader."""
    left = set(company.scratch.node_ids)
    while left:
        leader = (await company.status()).leader_id
        left.remove(node := leader if leader in left else min(left))
        yield node


@pytest.mark.parametrize("taken", [0, 0.4])
async def test_the_leader_is_killed_five_times(taken):
    waits_s = []
    async with running(TEAMS) as company, no_attempt_lost(company) as trial:
        hogs, began_s = company.take_cpu(taken), time.time()
        for _ in range(5):
            await trial.until_covered()
            waits_s.append(await worst_wait_s(trial, "kill"))
            await trial.recover()
        share = company.cpu_s(hogs) / len(hogs) / (time.time() - began_s)
    assert share == pytest.approx(taken, abs=0.05)
    assert max(waits_s) < COVERED_WAIT_S_MAX / (1 - taken)


async def test_the_leader_freezes_for_longer_than_a_lease_and_then_continues():
    async with running(TEAMS) as company, no_attempt_lost(company) as trial:
        await trial.until_covered()
        wait_s = await worst_wait_s(trial, "freeze")
        await asyncio.sleep(LEASE_S)
        company.scratch.signal(company.down.pop(), signal.SIGCONT)
        await trial.until_covered()
        await trial.until_connected()
    assert wait_s < COVERED_WAIT_S_MAX


async def test_a_rolling_restart():
    waits_s = []
    async with running(TEAMS) as company, no_attempt_lost(company) as trial:
        async for node in leader_first(company):
            await trial.until_covered()
            waits_s.append(await restart(trial, node))
        await trial.until_connected()
    assert max(waits_s) < COVERED_WAIT_S_MAX


async def test_two_of_five_nodes_are_killed_together_and_then_in_a_row():
    async with running(TEAMS, nodes=5) as company, no_attempt_lost(company) as trial:
        await trial.until_covered()
        nodes = [node async for node in leader_first(company)]
        waits_s = [await worst_wait_s(trial, "kill", *nodes[:2])]
        await trial.recover()
        await trial.until_covered()
        waits_s += [await worst_wait_s(trial, "kill") for _ in range(2)]
        await trial.until_connected()
    assert max(waits_s) < COVERED_WAIT_S_MAX


async def test_the_leader_of_each_of_two_shards_is_killed():
    waits_s = []
    async with running(TEAMS) as company:
        await _shards.grow_to(company.cluster, company.client, 2)
        async with no_attempt_lost(company) as trial:
            for teams in trial.busy, trial.idle[:SAMPLE]:
                places = await company.client.locate_namespaces(f"t{n}" for n in teams)
                assert set(places.values()) == {0, 1}
            for shard in 1, 0:
                await trial.until_covered()
                leader = (await company.client.list_shards())[shard].leader_id
                waits_s.append(await worst_wait_s(trial, "kill", leader))
                await trial.recover()
    assert max(waits_s) < COVERED_WAIT_S_MAX


async def test_haproxy_with_the_limits_and_timeouts_of_the_0_6_manual():
    async with running(TEAMS) as company:
        address = start_haproxy(company, commit=PACED_RELEASE, maxconn=3 * TEAMS)
        async with no_attempt_lost(company, {"endpoints": [address]}) as trial:
            before = trial.counts()["welcomes"]
            await asyncio.sleep(PROXY_TIMEOUT_S + 15)
            assert trial.counts()["welcomes"] == before
            files = len(os.listdir(f"/proc/{company.scratch.processes['haproxy'].pid}/fd"))
            print(f"HAProxy has {files} open files")
            for fault in "kill", "freeze":
                await worst_wait_s(trial, fault)
                await trial.recover()
    assert TEAMS <= files / 2 < 2 * TEAMS + 25, "each worker holds one or two connections"


def start_plain_haproxy(company, *lines):
    """With HAProxy's own defaults: no health checks, no timeouts and no redispatch."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    servers = [f"server {node} {api}" for node, api in company.admin.endpoints.items()]
    path = company.scratch.folder / "haproxy.cfg"
    path.write_text("\n".join(["listen api", f"bind {address}", *lines, *servers, ""]))
    company.scratch.processes["haproxy"] = subprocess.Popen(["haproxy", "-q", "-db", "-f", path])
    return address


@pytest.mark.parametrize("setup", ["manual", "defaults", "shards"])
async def test_haproxy_in_front_of_a_new_cluster(setup):
    waits_s = []
    async with running(TEAMS, settings=PROXY_STANDBYS) as company:
        shards = 2 if setup == "shards" else 1
        if shards > 1:
            await _shards.grow_to(company.cluster, company.client, shards)
        if setup == "defaults":
            address = start_plain_haproxy(company)
        else:
            address = start_haproxy(company, maxconn=5 * TEAMS * shards)
        async with no_attempt_lost(company, {"endpoints": [address]}) as trial:
            for fault in "kill", "freeze":
                await trial.until_covered()
                waits_s.append(await worst_wait_s(trial, fault))
                await trial.recover()
    assert max(waits_s) < COVERED_WAIT_S_MAX


async def until_the_search_has_ended(trial):
    """The workers first dial in bursts, all to one node, which may then limit its connections.

    Its alarm, or a dial that it turns away, would rightly change a command's exit code.
    """
    session, single_dials = 2, 2
    bursts = STICKY_ROUNDS * DIALS_PER_VOTER * len(trial.company.scratch.node_ids)
    channels = TEAMS * (session + bursts + single_dials)
    await until("the workers dial singly", lambda: trial.counts()["channels"] >= channels, 600)

    async def is_calm():
        return (await trial.company.command("cluster", "status")).returncode == 0

    await _cluster.until("the node accepts every connection", is_calm, patience_s=120)


async def test_status_and_doctor_report_a_sticky_haproxy():
    async with running(TEAMS, settings=PROXY_STANDBYS) as company:
        address = start_plain_haproxy(company, "balance source")
        async with no_attempt_lost(company, {"endpoints": [address]}) as trial:
            await trial.settle(stands_by=False)
            await until_the_search_has_ended(trial)
            status = await company.command("cluster", "status")
            doctor = await company.command("doctor")
    for result in status, doctor:
        text = " ".join(result.stdout.split())
        assert f"100% of the workers ({TEAMS} of {TEAMS}) have no standby" in text
        assert "no affinity by client address" in text
        assert result.returncode == 0, result.stdout


async def test_a_rolling_upgrade_and_back_with_workers_of_both_releases():
    new = {"teams": range(0, TEAMS, 2), "version": ""}
    old = {"teams": range(1, TEAMS, 2), "version": PREVIOUS.commit}
    hold = {"TOCSIN_HOLD_SCHEMA": str(PREVIOUS.schema)}
    async with (
        running(TEAMS, version=PREVIOUS.commit) as company,
        no_attempt_lost(company, new, old) as trial,
    ):
        for version in "", PREVIOUS.commit:
            async for node in leader_first(company):
                company.scratch.environment[node] = source_of(version) | hold
                await restart(trial, node)
                schema = (await company.client.node_diagnostics(node)).supported_schema
                assert (schema == PREVIOUS.schema) == bool(version)
            await trial.until_connected()
            await trial.until_covered()


async def test_released_workers_fail_over_no_slower_than_on_released_nodes():
    arguments = f"--against {PREVIOUS.commit} --workers-of {PREVIOUS.commit} --pairs 1 --idle 1"
    options = failover.parse_options([*arguments.split(), f"--teams={TEAMS}"])
    found = await failover.compare(options)

    [this], [other] = found["this"], found["other"]
    assert this["lost"] == 0
    for fault in options.faults:
        assert this[fault]["worst_s"] < 1.25 * other[fault]["worst_s"] + 1, fault
