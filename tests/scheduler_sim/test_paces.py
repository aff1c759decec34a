"""Paced workers: what they cost, how they get runs, and how they return after a failover."""

import asyncio
import contextlib
import random
from collections import Counter
from datetime import timedelta
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import pytest

from tests.scheduler_sim import network
from tests.scheduler_sim.checks import CHECKS, NothingIsLeftOver
from tests.scheduler_sim.pacing import crowded, paced, without_parking, without_standbys
from tests.scheduler_sim.simulation import play
from tests.scheduler_sim.workers import WorkerProcess
from tocsin._transport.link import Link
from tocsin.errors import ApiError
from tocsin.schedule import Cron
from tocsin.types import Job, Notify, OverlapPolicy, RetryPolicy
from tocsin.worker._link import _dial_policy
from tocsin.worker._link._session import Session
from tocsin_node.core.store.state import State
from tocsin_node.leader import incidents
from tocsin_node.leader.dispatch import crowd, dispatcher, paces, standbys, window
from tocsin_node.leader.dispatch.due_times import Preparation
from tocsin_node.leader.dispatch.picking import Picker
from tocsin_node.leader.leases import Leases
from tocsin_node.service.workers.stream import SessionStream


def run(script, *, interval_s=30, return_s=5):
    with paced(interval_s=interval_s, return_s=return_s), without_standbys():
        play(1, script=script, checks=[each for each in CHECKS if each is not NothingIsLeftOver])


def call(sim, request):
    async def outcome():
        try:
            return await request
        except ApiError as error:
            return error

    task = sim.endpoint.loop.spawn(outcome())
    assert sim.run_until(task.done)
    return task.result()


def create(sim, name="a", queue="green", **fields):
    once, overlap = RetryPolicy(max_attempts=1), OverlapPolicy.ALLOW
    job = Job(
        name=f"default/{name}",
        handler="one",
        queue=queue,
        retry_policy=once,
        overlap_policy=overlap,
        **fields,
    )
    assert isinstance(call(sim, sim.client.create_job(job)), Job)


def trigger(sim):
    """Returns the start of a new run, and how long it took."""
    began, count = sim.world.now, len(sim.history.starts)
    call(sim, sim.client.trigger("default/a"))
    assert sim.run_until(lambda: len(sim.history.starts) > count)
    return sim.history.starts[-1], sim.world.now - began


def fleet(sim, count, *, own_hosts=False):
    hosts = [f"h{index}" if own_hosts else None for index in range(count)]
    workers = [WorkerProcess(sim, ("green",), slots=4, host=host) for host in hosts]
    sim.run_for(4)
    return workers


def sessions(sim):
    return sim.cluster.leader.group.dispatcher.sessions


def counting(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def fail_over(sim, *, silent):
    leader = sim.cluster.leader
    sim.cluster.change_leader(election=0.5)
    sim.cluster.kill(leader, silent=silent, restart_after=None)
    sim.run_for(0.6)


def lasting(seconds):
    async def work(sim, worker, context):
        await asyncio.sleep(seconds)

    return [work]


@pytest.mark.parametrize("seed", range(100))
def test_random_histories_with_slow_paces(seed, monkeypatch):
    if seed % 5 < 2:  # One unanswered prompt makes a crowd.
        monkeypatch.setattr(crowd, "OFFERS_PER_PASS", 1)
        monkeypatch.setattr(window, "SIZE_MIN", 1)
    kind = without_standbys() if seed % 4 < 2 else contextlib.nullcontext()
    with paced(interval_s=(1, 4, 30)[seed % 3], return_s=(0.2, 2)[seed % 2]), kind:
        play(seed)


def test_an_idle_worker_exchanges_two_frames_per_interval_and_its_timers_sleep():
    def script(sim):
        sim.run_for(5)
        with (
            counting(network.Pipe, "send") as frames,
            counting(SessionStream, "pulse") as pulses,
            counting(Session, "_stop_overdue") as wakeups,
        ):
            sim.run_for(60)
        beats = 2 * len(sim.workers)
        assert frames.call_count == 2 * beats
        assert pulses.call_count == 4 * beats
        assert wakeups.call_count <= 4 * beats
        assert [each.session.welcomes for each in sim.workers] == [1] * len(sim.workers)

    run(script)


def test_a_worker_that_does_not_read_paces_keeps_the_usual_one(monkeypatch):
    def hello(session, real=Session._hello):
        frame = real(session)
        frame.reads_pace = False
        return frame

    def script(sim):
        assert not sim.run_until(lambda: any(each.resting for each in sessions(sim)), 5)
        assert not any(each.session.home._connection.pace for each in sim.workers)

    monkeypatch.setattr(Session, "_hello", hello)
    run(script)


def test_a_fleet_that_shrinks_returns_to_the_usual_pace():
    def script(sim):
        paces.UNPACED_MAX = 100
        sim.run_for(40)
        assert not any(each.session.home._connection.pace for each in sim.workers)
        assert {each.session.welcomes for each in sim.workers} == {1}

    run(script)


@pytest.mark.parametrize("own_hosts", [False, True])
def test_twenty_silently_dead_workers_cost_a_run_only_time(own_hosts, monkeypatch):
    def script(sim):
        create(sim)
        dead = fleet(sim, 20, own_hosts=own_hosts)
        (alive,) = fleet(sim, 1)
        for worker in dead:
            worker.kill(silent=True)
        start, delay = trigger(sim)
        assert (start.worker, len(sim.history.grants)) == (alive, 1)
        assert delay < 0.5
        sim.run_for(6)
        assert len(sessions(sim).serving("green", "one")) == 1

    monkeypatch.setattr(WorkerProcess, "_replace", lambda _: None)
    run(script)


@pytest.mark.parametrize("own_hosts", [False, True])
def test_a_lone_run_wakes_at_most_two_workers(own_hosts):
    def script(sim):
        create(sim)
        fleet(sim, 10, own_hosts=own_hosts)
        with counting(SessionStream, "prompt") as prompts:
            assert trigger(sim)[1] < 0.1
            sim.run_for(1)
        assert prompts.call_count in (1, 2)

    run(script)


def test_a_crowd_waits_for_unanswered_prompts_but_only_briefly(monkeypatch):
    def script(sim):
        teams = [f"t{number}" for number in range(12)]
        workers = [WorkerProcess(sim, (team,), slots=1) for team in teams]
        for team in teams:
            create(sim, team, team)
        sim.run_for(5)
        for worker in workers[:-1]:
            worker.kill(silent=True)
        with counting(SessionStream, "prompt") as prompts, counting(Picker, "pick") as passes:
            call(sim, sim.client.trigger_many([f"default/{team}" for team in teams[:-1]]))
            sim.run_for(0.3)
            assert prompts.call_count == 4
            assert passes.call_count < 20
            call(sim, sim.client.trigger(f"default/{teams[-1]}"))
            assert sim.run_until(lambda: sim.history.starts, 0.5)
            assert sim.run_until(lambda: prompts.call_count == len(teams), 1.5)
        WorkerProcess(sim, tuple(teams), slots=4)

    monkeypatch.setattr(crowd, "OFFERS_PER_PASS", 2)
    monkeypatch.setattr(window, "SIZE_MIN", 4)
    monkeypatch.setattr(dispatcher, "AHEAD_MAX", 0)
    monkeypatch.setattr(WorkerProcess, "_replace", lambda _: None)
    run(script)


def teams_due_together(sim):
    """Returns the teams' workers, 15 s before their runs are due."""
    sim.behaviours = lasting(0)
    teams = [f"t{number}" for number in range(4)]
    workers = [WorkerProcess(sim, (team,), slots=1) for team in teams]
    sim.run_for(1)
    for team in teams:
        create(sim, team, team, schedules=[Cron("* * * * *")])
    assert sim.run_until(lambda: len(sim.history.starts) == len(teams), 70)
    sim.run_for(45)
    return workers


def test_only_the_workers_that_are_due_get_ready_and_only_a_dead_one_is_prompted(monkeypatch):
    def script(sim):
        workers = teams_due_together(sim)
        spare = WorkerProcess(sim, ("t0",), slots=1)
        sim.run_for(13.9)
        ready = [each for each in sim.workers if each.session.home.pace().ready_in is not None]
        assert ready == workers
        workers[0].kill(silent=True)
        with counting(SessionStream, "prompt") as prompts:
            assert not sim.run_until(lambda: len(sim.history.grants) > 4, 0.9)
            sim.run_for(1)
        assert {each.args[0]._session.queues for each in prompts.call_args_list} == {("t0",)}
        assert {each.worker for each in sim.history.starts[4:]} == {spare, *workers[1:]}
        assert len(sim.history.grants) == 8

    monkeypatch.setattr(WorkerProcess, "_replace", lambda _: None)
    with crowded(4):
        run(script, interval_s=3)


def test_a_new_leader_calls_the_workers_that_are_due_soon_without_spare_time(monkeypatch):
    def script(sim):
        workers = teams_due_together(sim)
        sim.run_for(12)
        fail_over(sim, silent=True)
        sim.run_for(0.5)
        assert [each for each in sim.workers if each.session.welcomes > 1] == workers
        assert len(sim.history.starts) == len(workers)

    monkeypatch.setattr(standbys, "SPARE_BUSY_MAX", 0)
    with paced(interval_s=3, return_s=5):
        play(1, script=script, checks=[each for each in CHECKS if each is not NothingIsLeftOver])


def test_a_backlog_of_calls_is_served_without_spare_time(monkeypatch):
    def script(sim):
        sim.behaviours = lasting(0)
        teams = [f"t{number}" for number in range(12)]
        for team in teams:
            WorkerProcess(sim, (team,), slots=1)
            create(sim, team, team)
        sim.run_for(35)
        fail_over(sim, silent=False)
        call(sim, sim.client.trigger_many([f"default/{team}" for team in teams]))
        assert sim.run_until(sim.cluster.leader.group.dispatcher.standbys.has_backlog, 0.2)
        assert sim.run_until(lambda: len(sim.history.starts) == len(teams), 0.6)

    monkeypatch.setattr(standbys, "SPARE_BUSY_MAX", 0)
    monkeypatch.setattr(standbys, "CALLS_TOGETHER", 2)
    with paced(interval_s=3, return_s=5), crowded(1):
        play(1, script=script, checks=[each for each in CHECKS if each is not NothingIsLeftOver])


def test_called_workers_that_return_one_by_one_share_checks_and_entries(monkeypatch):
    """Workers that do not park open new streams, which gRPC accepts in single file."""
    teams = [f"t{number}" for number in range(40)]
    greet, single_file = SessionStream._greet, asyncio.Lock()

    async def greet_in_turn(stream, frame):
        async with single_file:
            await asyncio.sleep(0.015)
        return await greet(stream, frame)

    def script(sim):
        sim.behaviours = lasting(5)
        for team in teams:
            WorkerProcess(sim, (team,), slots=1)
            create(sim, team, team)
        sim.run_for(35)
        fail_over(sim, silent=False)
        with (
            mock.patch.object(SessionStream, "_greet", greet_in_turn),
            counting(Leases, "_begin_round") as checks,
        ):
            call(sim, sim.client.trigger_many([f"default/{team}" for team in teams]))
            assert sim.run_until(lambda: len(sim.history.starts) == len(teams), 5)
        entries = {each.token for each in sim.history.starts}
        assert checks.call_count < len(teams)
        assert len(entries) < 0.75 * len(teams)

    monkeypatch.setattr(standbys, "SPARE_BUSY_MAX", 0)
    with paced(interval_s=0.5, return_s=5), crowded(2), without_parking():
        play(1, script=script, checks=())


def test_runs_go_to_the_least_loaded_worker_even_if_it_rests():
    def script(sim):
        sim.behaviours = lasting(5)
        create(sim)
        workers = fleet(sim, 6)
        assert Counter(trigger(sim)[0].worker for _ in workers) == Counter(workers)

    run(script)


@pytest.mark.parametrize("lease_s", [3, 12, 30, 300])
def test_a_healthy_lease_writes_nothing_to_the_log(lease_s):
    def script(sim):
        sim.behaviours = lasting(20)
        create(sim, lease_duration=timedelta(seconds=lease_s))
        fleet(sim, 1)
        start, _ = trigger(sim)
        sim.run_for(19)
        assert (sim.history.state.index, start.ended) == (start.token, False)

    run(script)


@pytest.mark.parametrize("silent", [False, True])
def test_workers_with_work_return_first_and_the_others_are_not_absent(silent):
    def script(sim):
        sim.behaviours = lasting(60)
        create(sim)
        fleet(sim, 6, own_hosts=True)
        long, _ = trigger(sim)
        sim.behaviours = lasting(0)
        create(sim, "tick", "red", schedules=[Cron("* * * * * *")])
        sim.run_for(10)
        fail_over(sim, silent=silent)
        ticks, counts = [], []
        for _ in range(55):
            sim.run_for(1)
            ticks.append(len(sim.history.starts))
            counts.append(len(sessions(sim)))
            assert not any(host.absent_since_ms for host in sim.history.state.roster.hosts.values())
        # Simulated workers do not search for a leader, so they wait out a silent one.
        back = 7 if silent else 1
        assert all(before < after for before, after in pairwise(ticks[back:]))
        assert counts[back] < counts[-1] == len(sim.workers)
        assert sim.history.state.runs[long.run].state == "SUCCEEDED"

    run(script, interval_s=1)


def test_an_absent_host_that_joins_again_has_time_to_open_its_session(monkeypatch):
    def script(sim):
        def host():
            return sim.history.state.roster.hosts["green", "green"]

        create(sim, "tick", "red", schedules=[Cron("*/3 * * * * *")])
        (worker,) = fleet(sim, 1)
        worker.kill(silent=False)
        assert sim.run_until(lambda: host().absent_since_ms, 120)
        leases = sim.cluster.leader.group.leases
        confirm = leases.confirm

        async def confirm_slowly():
            sessions(sim).on_hosts()  # as if another host had connected
            await asyncio.sleep(0.5)
            await confirm()

        with mock.patch.object(leases, "confirm", confirm_slowly):
            WorkerProcess(sim, ("green",), slots=4, host="green")
            assert sim.run_until(lambda: not host().absent_since_ms)
            assert not sim.run_until(lambda: host().absent_since_ms, 10)

    monkeypatch.setattr(WorkerProcess, "_replace", lambda _: None)
    run(script, interval_s=1)


def test_a_worker_with_an_imminent_run_returns_before_other_idle_ones():
    def script(sim):
        create(sim, schedules=[Cron("* * * * *")])
        first, spare = fleet(sim, 1) + fleet(sim, 1)
        sim.run_for(15)
        assert not sim.history.starts
        order = sorted(sim.workers, key=lambda w: w.session.home._connection.pace.return_after)
        assert (order[0], order[-1]) == (first, spare)

    run(script, interval_s=1)


@pytest.mark.parametrize("silent", [False, True])
def test_a_worker_returns_in_time_for_a_start_deadline(silent):
    def script(sim):
        create(sim, "tick", "red", schedules=[Cron("*/3 * * * * *")])
        create(sim, start_deadline=timedelta(seconds=15))
        for index in range(6):
            WorkerProcess(sim, ("red",), slots=4, host=f"h{index}")
        (worker,) = fleet(sim, 1)
        sim.run_for(30)
        fail_over(sim, silent=silent)
        name = call(sim, sim.client.trigger("default/a")).name
        assert sim.run_until(lambda: sim.history.state.runs[name].last_token, 20)
        assert sim.history.state.runs[name].template.start_deadline_ms == 15_000
        assert sim.run_until(lambda: any(each.run == name for each in sim.history.starts))
        assert [each.worker for each in sim.history.starts if each.run == name] == [worker]

    run(script, interval_s=1, return_s=10)


@pytest.mark.parametrize("election", [False, True])
def test_a_worker_is_missing_only_after_its_time_to_return(election, monkeypatch):
    def observe(sim, worker):
        return (
            bool(sim.history.state.roster.hosts["green", "green"].absent_since_ms),
            sim.cluster.leader.group.dispatcher.serving("green", "one") == [],
            call(sim, sim.client.drain_worker(worker.id)).reason,
        )

    def script(sim):
        create(sim, "tick", "red", schedules=[Cron("*/3 * * * * *")])
        (worker,) = fleet(sim, 1)
        sim.run_for(10)
        if election:
            fail_over(sim, silent=False)
        worker.kill(silent=False)
        sim.run_for(9)
        assert observe(sim, worker) == (False, False, "WORKER_SILENT")
        sim.run_for(25)
        assert observe(sim, worker) == (True, True, "WORKER_NOT_FOUND")

    monkeypatch.setattr(WorkerProcess, "_replace", lambda _: None)
    run(script, interval_s=1)


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_worker_whose_relay_falls_silent_gets_its_time_to_return(is_alive, monkeypatch):
    begin = SessionStream.__init__

    def begin_relayed(stream, service, requests, context):
        context.forwarded = True
        begin(stream, service, requests, context)

    def script(sim):
        create(sim, "tick", "red", schedules=[Cron("*/3 * * * * *")])
        workers = fleet(sim, 6, own_hosts=True)
        sim.run_for(15)
        last = max(workers, key=lambda each: each.session.home.pace().return_after)
        pace = last.session.home.pace()
        assert pace.return_after > 15
        patience_s = 2 * pace.interval + pace.return_after + 20
        key, roster = ("green", f"h{workers.index(last)}"), sim.history.state.roster

        def is_absent():
            return bool(roster.hosts[key].absent_since_ms)

        if is_alive:
            last.endpoint.stall()
            assert sim.run_until(lambda: is_absent() or last.session.welcomes == 2, patience_s)
            assert not is_absent()
        else:
            last.kill(silent=True)
            assert sim.run_until(is_absent, patience_s)

    monkeypatch.setattr(SessionStream, "__init__", begin_relayed)
    monkeypatch.setattr(WorkerProcess, "_replace", lambda _: None)
    run(script, interval_s=1, return_s=10)


@pytest.mark.parametrize("connected", [False, True])
def test_a_resting_worker_drains_at_once(connected):
    def script(sim):
        worker = fleet(sim, 2)[1]
        if not connected:
            fail_over(sim, silent=False)
        worker.handler_loop.call_soon(worker.worker.drain)
        assert sim.run_until(lambda: worker.dead, 0.1)

    run(script)


def test_ready_runs_and_near_timers_are_imminent_and_far_timers_are_not():
    def script(sim):
        delays = {"far": 3_600, "ready": 0, "near": 60, "nearer": 50}
        for name, seconds in delays.items():
            create(sim, name, name)
            call(sim, sim.client.trigger(f"default/{name}", delay=timedelta(seconds=seconds)))
        sim.run_for(8)
        is_imminent = sim.cluster.leader.group.dispatcher.paces.has_imminent_runs
        assert [q for q in delays if not is_imminent(SimpleNamespace(queues=[q]))] == ["far"]

    with paced(interval_s=1, return_s=1):
        play(1, script=script, checks=())


def test_a_job_is_not_blocked_while_the_fleet_returns(monkeypatch):
    def script(sim):
        create(sim, "tick", "red", schedules=[Cron("*/3 * * * * *")])
        notify = Job(name="default/ops", handler="one", queue="red", notify=Notify(["BLOCKED"]))
        call(sim, sim.client.create_job(notify))
        sim.run_for(8)
        fail_over(sim, silent=False)
        create(sim, schedules=[Cron("*/3 * * * * *")])
        assert not sim.run_until(lambda: sim.history.state.incidents.by_namespace, 15)
        assert sim.run_until(lambda: sim.history.state.incidents.by_namespace, 25)

    monkeypatch.setattr(incidents, "LASTS_MS", 1_000)
    with paced(interval_s=1, return_s=5):
        play(1, script=script, checks=())


@pytest.mark.parametrize(("lease_s", "is_patient"), [(5, False), (30, True)])
def test_a_worker_with_a_short_lease_searches_for_a_leader_even_in_a_crowd(lease_s, is_patient):
    def script(sim):
        sim.behaviours = lasting(10)
        create(sim, lease_duration=timedelta(seconds=lease_s))
        fleet(sim, 1)
        connection = trigger(sim)[0].worker.session.home._connection
        sim.run_for(3)
        assert connection.pace.return_after > 0
        assert connection._policy._is_in_crowd() is is_patient

    with mock.patch.object(paces, "_return_ms", return_value=5_000):
        run(script)


def test_a_worker_searches_for_a_leader_only_if_it_lacks_a_standby():
    def script(sim):
        connection = fleet(sim, 1)[0].session.home._connection
        assert sim.run_until(connection.standbys.are_complete)
        assert connection._policy._is_in_crowd()
        with mock.patch.dict(connection.standbys.nodes) as nodes:
            nodes.popitem()
            assert not connection._policy._is_in_crowd()

    with paced(interval_s=1, return_s=1), mock.patch.object(paces, "_return_ms", return_value=0):
        play(1, script=script, checks=[])


def session_term(connection):
    """The term of the worker's session, or 0 while it dials."""
    policy = connection._policy
    return policy.term if policy.state is _dial_policy.State.CONNECTED else 0


def test_a_called_worker_does_not_search_for_the_leader_that_called_it():
    """A search opens new connections to the other nodes once an answer is a second late."""

    def script(sim):
        connection = fleet(sim, 1)[0].session.home._connection
        assert sim.run_until(connection.standbys.are_complete)
        with counting(Link, "waiting") as watched:
            fail_over(sim, silent=False)
            assert sim.run_until(lambda: session_term(connection) > 1)
        assert connection._policy.link not in [each.args[0] for each in watched.call_args_list]

    with paced(interval_s=1, return_s=1), mock.patch.object(paces, "_return_ms", return_value=0):
        play(1, script=script, checks=[])


def test_a_worker_does_not_look_for_the_next_leader_on_the_silent_one_that_it_left():
    """Its standby there still seems to be open, and a dial on it would wait for up to 10 s."""

    def script(sim):
        connection = fleet(sim, 1)[0].session.home._connection
        assert sim.run_until(connection.standbys.are_complete)
        silent = connection._policy.link
        fail_over(sim, silent=True)
        assert sim.run_until(lambda: session_term(connection) > 1)
        (follower,) = connection.standbys.nodes.keys() - {silent, connection._policy.link}
        policy, leader = connection._policy, connection._pool.leader
        assert {policy.standby_to_ask(leader, is_first=True) for _ in range(20)} == {follower}

    with paced(interval_s=1, return_s=1):
        play(1, script=script, checks=[])


def test_a_worker_soon_gives_up_its_old_standby_when_a_vanished_leader_leads_again():
    def script(sim):
        connection = fleet(sim, 1)[0].session.home._connection
        assert sim.run_until(connection.standbys.are_complete)
        first = sim.cluster.leader
        sim.cluster.unelectable = {first.id}
        sim.cluster.change_leader(election=0.5)
        sim.cluster.kill(first, silent=True, restart_after=1)
        assert sim.run_until(lambda: session_term(connection) == 2)
        sim.run_for(2)
        sim.cluster.unelectable = sim.cluster.nodes.keys() - {first.id}
        sim.cluster.change_leader(election=0.5)
        assert sim.run_until(lambda: session_term(connection) == 3, 7)

    with paced(interval_s=1, return_s=1):
        play(1, script=script, checks=[])


def test_sessions_with_an_unused_shard_return_last_and_slowly_but_are_awaited():
    class Idle:
        reads_ready_in = False
        assigned_ms = 0, 0

        def __init__(self, number):
            self.queues = (f"t{number}",)

    replica, everyone = mock.MagicMock(), mock.MagicMock()
    replica.state.sharding.active.return_value = [0, 1]
    replica.state.links.queue_jobs = {f"t{number}": 1 for number in range(300)}
    replica.clock.elapsed_ms.return_value, everyone.__len__.return_value = 10**6, 600
    pacing, workers = paces.Paces(replica, everyone, None), list(map(Idle, range(600)))
    with mock.patch.object(paces, "_uniform", max):
        for _ in range(2):  # The first round only ranks them.
            used, *_, unused = (pacing.choose(each, has_leases=False) for each in workers)

    assert (used.return_after_ms, unused.return_after_ms) == (5_000, 41_000)
    assert used.fleet_return_ms > unused.interval_ms + unused.return_after_ms


def test_a_worker_with_the_first_turn_gets_through_to_a_slow_leader():
    greet = SessionStream._greet

    async def greet_slowly(stream, frame):
        await asyncio.sleep(5)
        return await greet(stream, frame)

    def script(sim):
        (worker,) = fleet(sim, 1)
        connection = worker.session.home._connection
        assert connection.pace.return_after == 0
        count = len(sessions(sim))
        with mock.patch.object(SessionStream, "_greet", greet_slowly):
            fail_over(sim, silent=False)
            assert sim.run_until(lambda: session_term(connection), 25)
            assert sim.run_until(lambda: len(sessions(sim)) == count, 5)
        assert not connection._policy._is_in_crowd()

    with mock.patch.object(paces, "_return_ms", return_value=0):
        run(script)


def test_a_worker_with_leases_gets_a_short_interval():
    """The leader would otherwise notice its death only after a whole interval."""

    def script(sim):
        (worker,) = fleet(sim, 1)
        session = sessions(sim).get(worker.instance_id)
        choose = sim.cluster.leader.group.dispatcher.paces.choose
        assert choose(session, has_leases=False).interval_ms > 20_000
        assert choose(session, has_leases=True).interval_ms <= 2_500

    run(script)


def paces_before_a_crowd(heartbeat_in_ms, *, is_crowded=False):
    """The paces of 2,000 idle workers that should all send a heartbeat after this time."""

    class Idle:
        reads_ready_in = True
        assigned_ms = 0, 0
        queues = ("reports",)
        instance_id = "due"

    class Everyone(list):
        def is_first(self, session):
            return True

    clock = SimpleNamespace(elapsed_ms=lambda: 10**6, now_ms=lambda: 0)
    pacing = paces.Paces(SimpleNamespace(clock=clock, state=State()), Everyone(range(2_000)), None)
    pacing.is_crowded = lambda: is_crowded
    plan = Preparation(heartbeat_in_ms, heartbeat_in_ms + 3_000, heartbeat_in_ms + 4_000)
    pacing.due_times.preparations["due"] = plan
    with mock.patch.object(paces, "_uniform", random.Random(1).uniform):
        chosen = [pacing.choose(Idle(), has_leases=False) for _ in range(2_000)]
    return chosen if is_crowded else chosen[1_500:]  # The earlier ones were ranked among few.


def test_the_first_workers_of_a_crowd_send_heartbeats_as_rarely_as_the_last():
    chosen = paces_before_a_crowd(-10_000, is_crowded=True)
    assert min(pace.interval_ms for pace in chosen) >= 15_000


def test_workers_that_get_ready_together_do_not_send_their_next_heartbeats_together():
    chosen = paces_before_a_crowd(0)
    assert {pace.ready_in_ms for pace in chosen} == {3_000}
    by_second = Counter(pace.interval_ms // 1_000 for pace in chosen)
    assert max(by_second.values()) < len(chosen) / 10
    assert 15 <= min(by_second) <= max(by_second) <= 30


def test_a_worker_learns_of_the_crowd_before_the_heartbeat_with_which_it_gets_ready():
    assert {(pace.interval_ms, pace.is_crowded) for pace in paces_before_a_crowd(9_000)} == {
        (9_000, True)
    }
    assert not any(pace.is_crowded for pace in paces_before_a_crowd(35_000))
