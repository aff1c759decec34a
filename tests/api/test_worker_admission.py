"""A leader that cannot serve every worker refuses newcomers, and keeps those that work."""

import grpc
import pytest
from google.rpc import error_details_pb2, status_pb2

from tests.support.access import end_of, greeting, teams  # noqa: F401
from tests.support.api import until
from tocsin.v1 import worker_pb2
from tocsin_node.core import shares
from tocsin_node.runtime.slicing import SharedSlice
from tocsin_node.service.workers import admission, stream

APPLIED = worker_pb2.COMPLETION_OUTCOME_APPLIED


@pytest.fixture
def busy(teams, monkeypatch):  # noqa: F811
    """A cluster whose leader is too busy for a third unpaced worker."""
    monkeypatch.setattr(admission, "UNPACED_MIN", 2)
    for name in "QUIET_PULSES_MAX", "SILENT_PULSES_MAX":  # these workers send no heartbeats
        monkeypatch.setattr(stream, name, 1_000)
    teams.server.admission.busy = lambda: 1.0
    return teams


async def refused_ms(user, queue, name, **hello):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await user.call("Session", hello=greeting(queue, instance_id=name, **hello))
    assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    details = caught.value.trailing_metadata()["grpc-status-details-bin"]
    retry = error_details_pb2.RetryInfo()
    assert any(each.Unpack(retry) for each in status_pb2.Status.FromString(details).details)
    return retry.retry_delay.ToMilliseconds()


def falls_behind(monkeypatch, behind_ms=1_000):
    monkeypatch.setattr(SharedSlice, "full_for_ms", lambda _: behind_ms)


async def idle_workers(user, count):
    return [await user.work("idle", instance_id=f"idle-{n}") for n in range(count)]


async def working(user, team):
    await user.create(f"{team}/job")
    await user.trigger(f"{team}/job")
    session = await user.work(team, instance_id=team)
    return session, await session.lease()


async def test_the_delay_is_jittered_and_grows_with_the_refused(busy, monkeypatch):
    monkeypatch.setattr(admission, "RETRIES_PER_S", 1)
    _held = await idle_workers(busy.root, 2)

    delays = [await refused_ms(busy.root, "red", f"new-{n}") for n in range(60)]

    assert 1_000 <= delays[0] <= 2_000
    assert all(20_000 <= each <= 40_000 for each in delays[-5:])
    assert len(set(delays[-5:])) > 1
    assert len(await busy.admin.list_workers()) == 2


async def test_load_refuses_neither_a_paced_worker_nor_one_that_reconnects(busy):
    _held = await idle_workers(busy.root, 2)

    assert (await busy.root.work("red", reads_pace=True)).welcome.term
    assert (await busy.root.work("idle", instance_id="idle-0")).welcome.term


@pytest.mark.parametrize("limit", [2, 100])
async def test_a_worker_with_leases_is_always_admitted(busy, limit):
    sessions = busy.server.group.replica.local_limits[shares.WORKER_SESSIONS]
    sessions.limit = limit
    session, lease = await working(busy.root, "red")
    session.stream.cancel()
    await until(lambda: not sessions.held.total)
    _held = await idle_workers(busy.root, 2)
    await refused_ms(busy.root, "idle", "not-the-holder", held=[lease])

    again = await busy.root.work("red", instance_id="red", held=[lease])

    assert [each.lease for each in again.welcome.kept] == [lease]


async def test_a_principal_at_its_limit_leaves_room_for_others(busy, monkeypatch):
    monkeypatch.setattr(admission, "PER_PRINCIPAL_MAX", 1)
    one, other = await busy.user("worker:red"), await busy.user("worker:red")
    _held = await one.work("red")

    await refused_ms(one, "red", "second", reads_pace=True)

    assert (await other.work("red")).welcome.term


async def test_workers_with_runs_pass_a_crowd_that_is_connecting(busy, monkeypatch):
    monkeypatch.setattr(admission, "OPENING_MAX", 0)
    await busy.root.create("red/job")
    await busy.root.trigger("red/job")

    await refused_ms(busy.root, "blue", "idle", reads_pace=True)

    await until(lambda: busy.server.group.dispatcher.paces._imminent)
    assert (await busy.root.work("red", reads_pace=True)).welcome.term


async def test_only_an_idle_worker_yields_to_a_queue_with_runs(busy, monkeypatch):
    monkeypatch.setattr(admission, "IDLE_AFTER_MS", -1)
    await busy.policy("green", ["green"])
    red, red_lease = await working(busy.root, "red")
    [idle] = await idle_workers(busy.root, 1)
    for team in "blue", "green":
        await busy.root.create(f"{team}/job")
        await busy.root.trigger(f"{team}/job")
    await refused_ms(busy.root, "other", "unneeded")
    await until(lambda: "green" in busy.server.group.dispatcher.paces._imminent)

    blue = await busy.root.work("blue", instance_id="blue")

    assert (await blue.lease()).run.startswith("blue/job/")
    assert await end_of(idle.stream) == "OVERLOADED"
    falls_behind(monkeypatch)
    await refused_ms(busy.root, "green", "green")
    assert await red.report(seq=1, items=[{"lease": red_lease, "result": b""}]) == APPLIED


async def test_the_alarm_and_metric_last_while_workers_wait(busy, monkeypatch):
    async def shown():
        [metric] = await busy.server.admission.metrics()
        alarms = (await busy.admin.cluster_status()).alarms
        return metric.samples[0].value, any("refusing workers" in each for each in alarms)

    _held = await idle_workers(busy.root, 2)
    await refused_ms(busy.root, "red", "late")
    assert await shown() == (1, False)
    monkeypatch.setattr(admission, "ALARM_AFTER_MS", 0)
    assert await shown() == (1, True)

    busy.server.admission.busy = lambda: 0.1
    _late = await busy.root.work("red", instance_id="late")

    assert await shown() == (0, False)


async def test_the_status_counts_each_visible_worker_once(busy):
    _held = [
        await busy.root.work("w", instance_id=str(n), queues=queues, reads_pace=True)
        for n, queues in enumerate((["red"], ["red"], ["red", "blue"], ["other"]))
    ]
    user = await busy.user("worker:red", "worker:blue")

    assert (await user.call("GetStatus")).worker_count == 3
    assert (await busy.root.call("GetStatus")).worker_count == 4


async def test_a_leader_that_keeps_lagging_sends_away_only_idle_unpaced_workers(busy, monkeypatch):
    monkeypatch.setattr(admission, "IDLE_AFTER_MS", -1)
    red, lease = await working(busy.root, "red")
    [idle] = await idle_workers(busy.root, 1)
    _paced = await busy.root.work("idle", instance_id="paced", reads_pace=True)
    sessions = busy.server.group.dispatcher.sessions

    def shed(behind_ms):
        falls_behind(monkeypatch, behind_ms)
        busy.server.admission.shed()

    shed(1_000)  # too few sessions to be the cause
    monkeypatch.setattr(admission, "UNPACED_MIN", 0)
    shed(100)
    assert len(sessions) == 3

    shed(1_000)

    assert len(sessions) == 2
    assert await end_of(idle.stream) == "OVERLOADED"
    assert await red.report(seq=1, items=[{"lease": lease, "result": b""}]) == APPLIED


async def test_a_leader_too_slow_for_the_usual_number_of_older_workers_keeps_fewer(
    busy, monkeypatch
):
    monkeypatch.setattr(admission, "IDLE_AFTER_MS", -1)
    monkeypatch.setattr(admission, "UNPACED_MIN_BEHIND", 1)
    _held = await idle_workers(busy.root, 2)
    sessions = busy.server.group.dispatcher.sessions
    falls_behind(monkeypatch)

    for _ in range(2):
        busy.server.admission.shed()
        assert len(sessions) == 1

    falls_behind(monkeypatch, 0)
    await refused_ms(busy.root, "idle", "late")  # it would fall behind again
    monkeypatch.setattr(admission, "RECOVERY_MS", 0)
    _late = await busy.root.work("idle", instance_id="late")
    assert len(sessions) == 2


async def full_workers(cluster, count, *, spare_runs):
    """Identical workers of queue red, whose slots are all in use, and some more runs."""
    user, state = cluster.root, cluster.server.group.replica.state
    await user.create("red/job", overlap_policy="OVERLAP_POLICY_ALLOW")
    for _ in range(10 * count + spare_runs):
        await user.trigger("red/job")
    sessions = [await user.work("red", instance_id=f"full-{n}") for n in range(count)]
    await until(lambda: len(state.leases) == 10 * count)
    return sessions


async def test_an_older_worker_is_admitted_for_runs_that_the_others_cannot_take(busy, monkeypatch):
    _held = await full_workers(busy, 2, spare_runs=1)
    await refused_ms(busy.root, "red", "other-handler", handlers=["other"])
    falls_behind(monkeypatch)
    await refused_ms(busy.root, "red", "third")
    falls_behind(monkeypatch, 0)

    third = await busy.root.work("red", instance_id="third")

    assert (await third.lease()).run.startswith("red/job/")
    await refused_ms(busy.root, "red", "fourth")


@pytest.mark.parametrize("is_paused", [False, True])
async def test_full_workers_are_no_reason_to_admit_one_without_runs_to_start(busy, is_paused):
    _held = await full_workers(busy, 2, spare_runs=int(is_paused))
    if is_paused:
        await busy.admin.pause_queue("red")

    await refused_ms(busy.root, "red", "third")


async def test_a_refused_host_counts_for_each_host_and_is_admitted_for_its_child(busy):
    state = busy.server.group.replica.state
    fan_out = {"features": ["fan-out"]}
    first = await busy.root.work("red", instance_id="h1", host="h1", **fan_out)
    _held = await idle_workers(busy.root, 1)
    await refused_ms(busy.root, "red", "h2", host="h2", **fan_out)
    await busy.root.create("red/job", each_host={})

    parent = await busy.root.trigger("red/job")

    lease = await first.lease()
    assert await first.report(seq=1, items=[{"lease": lease, "result": b""}]) == APPLIED
    assert state.runs[parent].end_time_ms is None
    second = await busy.root.work("red", instance_id="h2", host="h2", **fan_out)
    assert (await second.lease()).run == f"{parent}@h2"


async def test_a_worker_for_a_short_start_deadline_passes_a_crowd(busy, monkeypatch):
    monkeypatch.setattr(admission, "OPENING_MAX", 0)
    await busy.root.create("red/job", start_deadline={"seconds": 30})
    await busy.root.create("blue/job", start_deadline={"seconds": 3_600})

    await refused_ms(busy.root, "blue", "blue", reads_pace=True)
    assert (await busy.root.work("red", reads_pace=True)).welcome.term

    await busy.admin.delete_job("red/job")
    await refused_ms(busy.root, "red", "late", handlers=["other"], reads_pace=True)
