"""Cluster time through the API: what status tells of it, and whom nobody may trust."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest

from tests.support.api import ServerCluster, Stubs, config, refusal, running, until
from tocsin.v1 import cluster_pb2, job_pb2, run_pb2
from tocsin_node.clock import HostClock
from tocsin_node.config import Config
from tocsin_node.core import schemas
from tocsin_node.core.command import SCHEMA
from tocsin_node.schedule import tzdata_version
from tocsin_node.server import Server

HOUR_MS = 3_600_000


class WrongClock(HostClock):
    """A host whose wall clock a test can set."""

    def __init__(self) -> None:
        self.off_ms = 0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.off_ms


@asynccontextmanager
async def running_with(parsed: Config, offsets_ms: dict[str, int]) -> AsyncIterator[ServerCluster]:
    """A cluster whose wall clocks are wrong from the start."""

    def make(node_id: str) -> Server:
        clock = WrongClock()
        clock.off_ms = offsets_ms[node_id]
        return Server(parsed, node_id, on_fatal=cluster.fatal.append, clock=clock)

    cluster = ServerCluster(parsed)
    try:
        for node_id in parsed.node_ids:
            server = cluster.servers[node_id] = make(node_id)
            await server.start()
            cluster.stubs[node_id] = Stubs(server.node.api_address)
        await cluster.upgraded()
        yield cluster
    finally:
        await cluster.stop()


async def test_a_node_alone_knows_the_time_without_ceremony(one: Stubs) -> None:
    told = await one.cluster.GetStatus(cluster_pb2.GetStatusRequest())
    assert told.clock_source == "majority"
    assert told.tzdata_version == tzdata_version()
    assert list(told.alarms) == []
    (member,) = told.members
    assert member.tzdata_version == tzdata_version()
    assert list(member.unfit_reasons) == []
    assert abs(member.clock_skew.ToMilliseconds()) < 1_000


async def test_who_may_not_be_trusted_is_refused_by_reason(one: Stubs) -> None:
    refused = await refusal(one.cluster.TrustClock(cluster_pb2.TrustClockRequest(node_id="n9")))
    assert (refused.reason, refused.resource) == ("NODE_NOT_FOUND", "n9")
    refused = await refusal(one.cluster.TrustClock(cluster_pb2.TrustClockRequest(node_id="n1")))
    assert refused.reason == "CLOCK_KNOWN"
    assert "n1" in refused.message


async def test_a_leader_whose_wall_clock_is_set_hands_over_and_time_goes_on(
    tmp_path: Path,
) -> None:
    async with running(config(tmp_path, 3)) as cluster:
        old = await cluster.leader()
        before_ms = cluster.servers[old].group.replica.clock.now_ms()
        clocks: dict[str, WrongClock] = {}
        for node_id, server in cluster.servers.items():
            clocks[node_id] = WrongClock()
            server.group.replica.clock.host = clocks[node_id]
        clocks[old].off_ms = 6 * HOUR_MS
        await until(lambda: old not in set(cluster.serving()) and any(cluster.serving()))
        new = await cluster.leader()
        clock = cluster.servers[new].group.replica.clock
        assert clock.source == "continued"
        assert before_ms <= clock.now_ms() < before_ms + HOUR_MS
        await until(lambda: abs(clock.skew_ms(old) or 0) > HOUR_MS)  # it asks once a second
        told = await cluster.stubs[new].cluster.GetStatus(cluster_pb2.GetStatusRequest())
        skews = {member.id: member.clock_skew.ToMilliseconds() for member in told.members}
        assert [node for node in skews if abs(skews[node]) > HOUR_MS] == [old]
        assert [alarm for alarm in told.alarms if not alarm.startswith(f"node {old}:")] == []
        # The base is in the log, and with it on every node.
        states = [server.group.replica.state for server in cluster.servers.values()]
        await until(lambda: all(state.base == states[0].base for state in states))
        assert states[0].base is not None
        assert states[0].base.source == "continued"


@pytest.mark.parametrize(("cluster_id", "days"), [("dev", 3), ("test", 0)])
async def test_only_a_development_node_follows_a_jump_by_itself(tmp_path, cluster_id, days):
    async with running(replace(config(tmp_path), cluster_id=cluster_id)) as cluster:
        clock = cluster.servers[await cluster.leader()].group.replica.clock
        before_ms, clock.host = clock.now_ms(), WrongClock()
        clock.host.off_ms = 72 * HOUR_MS
        await until(lambda: clock.stepped_ms or clock.awaits_confirmation)
        assert round((clock.now_ms() - before_ms) / (24 * HOUR_MS)) == days


async def test_while_the_time_is_not_known_jobs_cannot_be_planned_and_the_rest_goes_on(
    tmp_path: Path,
) -> None:
    parsed = config(tmp_path, 3)
    offsets_ms = dict(zip(parsed.node_ids, (0, 60_000, -60_000), strict=True))
    async with running_with(parsed, offsets_ms) as cluster:
        leader = await cluster.leader()
        stubs = cluster.stubs[leader]
        told = await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest())
        assert told.clock_source == "none"
        assert "cluster time is not known" in told.alarms[0]
        job = job_pb2.Job(name="default/j", handler="h")
        create = job_pb2.CreateJobRequest(job=job, request_id="r1")
        refused = await refusal(stubs.jobs.CreateJob(create))
        assert refused.reason == "CLOCK_UNKNOWN"
        await stubs.jobs.ListJobs(job_pb2.ListJobsRequest(parent="default"))
        await stubs.cluster.TrustClock(cluster_pb2.TrustClockRequest(node_id=leader))
        await stubs.jobs.CreateJob(create)
        told = await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest())
        assert (told.clock_source, told.trusted_node) == ("trusted", leader)


@pytest.mark.parametrize("is_provisional", [True, False])
async def test_an_outage_does_not_shorten_a_delay_that_is_set_while_the_time_is_unknown(
    tmp_path, monkeypatch, is_provisional
):
    if not is_provisional:
        monkeypatch.setattr(schemas, "PROVISIONAL_TIME", SCHEMA + 1)
    parsed, name, delay = config(tmp_path, 3), "default/j", timedelta(hours=1)
    async with running(parsed) as cluster:
        stubs = cluster.stubs[await cluster.leader()]
        job = job_pb2.Job(name=name, handler="h")
        await stubs.jobs.CreateJob(job_pb2.CreateJobRequest(job=job, request_id="create"))
    outage_ms = 6 * HOUR_MS
    offsets_ms = {"n1": outage_ms - HOUR_MS, "n2": outage_ms, "n3": outage_ms + HOUR_MS}
    if is_provisional:
        offsets_ms["n1"] = outage_ms + 9 * HOUR_MS  # Not even the median is right.
    async with running_with(parsed, offsets_ms) as cluster:
        leader = await cluster.leader()
        stubs, clock = cluster.stubs[leader], cluster.servers[leader].group.replica.clock
        await until(lambda: None not in map(clock.skew_ms, offsets_ms))
        expected_ms = HostClock().wall_ms() + outage_ms + HOUR_MS

        single = job_pb2.TriggerJobLaterRequest(name=name, request_id="single", delay=delay)
        batch = job_pb2.TriggerJobsRequest(request_id="batch")
        batch.triggers.add(name=name, key="k", delay=delay)
        batch.triggers.add(name=name, delay=timedelta())
        first = (await stubs.jobs.TriggerJobLater(single)).run
        keyed, at_once = (each.run for each in (await stubs.jobs.TriggerJobs(batch)).results)
        assert at_once.due_time == at_once.create_time
        move = run_pb2.RescheduleRunRequest(name=at_once.name, request_id="move", delay=delay)
        moved = (await stubs.runs.RescheduleRun(move)).run

        await stubs.cluster.TrustClock(cluster_pb2.TrustClockRequest(node_id="n2"))
        reads = [run_pb2.GetRunRequest(name=run.name) for run in (first, keyed, moved)]
        first, keyed, moved = [(await stubs.runs.GetRun(each)).run for each in reads]
        errors_ms = [run.due_time.ToMilliseconds() - expected_ms for run in (first, keyed, moved)]
        assert [round(each / 60_000) for each in errors_ms] == [0, 0, 0]
        assert (await stubs.jobs.TriggerJobLater(single)).run.due_time == first.due_time
        assert (await stubs.runs.RescheduleRun(move)).run.due_time == moved.due_time


async def test_the_age_of_a_trigger_does_not_count_back_from_provisional_time(tmp_path):
    parsed, name = config(tmp_path, 3), "default/j"
    timer = job_pb2.TriggerJobLaterRequest(name=name, key="k", request_id="due")
    timer.delay.FromMilliseconds(1)
    async with running(parsed) as cluster:
        stubs = cluster.stubs[await cluster.leader()]
        job = job_pb2.Job(name=name, handler="h")
        await stubs.jobs.CreateJob(job_pb2.CreateJobRequest(job=job, request_id="create"))
        due = (await stubs.jobs.TriggerJobLater(timer)).run
    offsets_ms = {"n1": 5 * HOUR_MS, "n2": 6 * HOUR_MS, "n3": 7 * HOUR_MS}
    async with running_with(parsed, offsets_ms) as cluster:
        stubs = cluster.stubs[await cluster.leader()]
        timer.request_id = "set-during-the-outage"
        timer.delay.FromMilliseconds(24 * HOUR_MS)
        timer.age.FromMilliseconds(3 * HOUR_MS)
        assert (await stubs.jobs.TriggerJobLater(timer)).run.name != due.name
        kept = (await stubs.runs.GetRun(run_pb2.GetRunRequest(name=due.name))).run
        assert kept.state == run_pb2.RUN_STATE_PENDING
