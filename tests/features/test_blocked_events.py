"""Each cause that blocks jobs sends one `blocked` and one `unblocked`, on three nodes."""

from datetime import timedelta

import pytest

from tocsin import Cron, EventKind, Every, Job, Notify, RetryPolicy, Worker
from tocsin.testing import Cluster
from tocsin_node.leader import incidents
from tocsin_node.leader.blocked import diagnosis, findings

BOTH = ("BLOCKED", "UNBLOCKED")
BLOCKED, UNBLOCKED = map(EventKind, BOTH)
ONCE = RetryPolicy(max_attempts=1)
MINUTELY = [Every(timedelta(minutes=1))]


class Site:
    """A cluster whose subscriptions are delivered to a Python handler."""

    def __init__(self, cluster):
        self.cluster, self.client, self.advance = cluster, cluster.client, cluster.advance
        self.events, self.broken = {}, set()

    async def start(self):
        async def receive(ctx):
            self.events.setdefault(ctx.job, []).append(ctx.event)

        sender = Worker(queues=["messages"])
        sender.add_handler("receive", receive)
        await self.cluster.serve(sender)

    async def subscribe(self, name="default/ops", events=BOTH, **options):
        notify = Notify(events, **options)
        await self.client.apply_job(
            Job(name=name, handler="receive", queue="messages", notify=notify)
        )

    async def worker(self, *handlers, queues=("default",)):
        async def work(ctx):
            if ctx.job in self.broken:
                raise RuntimeError("broken")

        worker = Worker(queues=list(queues), slots=8)
        for name in handlers or ["work"]:
            worker.add_handler(name, work)
        await self.cluster.serve(worker)
        return worker

    async def stop(self, worker):
        worker.abort()
        await self.advance(1)

    async def job(self, name, handler="work", **options):
        await self.client.apply_job(Job(name=name, handler=handler, retry_policy=ONCE, **options))

    async def change_leader(self):
        await self.cluster.start_node(await self.cluster.kill_leader())

    def kinds(self, name="default/ops"):
        return [event.kind for event in self.events.get(name, ())]

    def incidents(self, name="default/ops"):
        return [event.incident for event in self.events.get(name, ()) if event.kind is BLOCKED]


@pytest.fixture
async def site():
    async with Cluster.embedded(nodes=3, now="2027-03-01T00:00:30Z") as cluster:
        site = Site(cluster)
        await site.start()
        await site.subscribe()
        yield site


@pytest.mark.slow
async def test_pauses_delay_blocked_until_they_end(site):
    await site.subscribe("admin/all", (*BOTH, "ALERT_RAISED"), all_namespaces=True)
    await site.job("a", schedules=MINUTELY, must_succeed_within=timedelta(minutes=1))
    await site.client.pause_job("admin/all", hold=False)
    until = site.cluster.now + timedelta(minutes=4)
    await site.client.pause_queue("default", until=until, silent=True)
    await site.advance(230)
    assert site.events == {}
    await site.advance(120)
    assert (site.kinds(), site.kinds("admin/all")) == ([BLOCKED], [])
    await site.client.resume_job("admin/all")
    await site.advance(120)
    assert sorted(site.kinds("admin/all")) == [EventKind.ALERT_RAISED, BLOCKED]


async def dead_worker(site):
    """It served two queues, and shared one of them with a worker that stays."""
    await site.worker("other")
    served = {"queues": ("default", "reports")}
    worker = await site.worker("work", "later", **served)
    await site.job("a", schedules=MINUTELY)
    await site.job("b", "later", schedules=[Cron("3 * * * *")])
    await site.job("c", queue="reports", schedules=[Cron("@daily")])
    await site.advance(25)
    await site.stop(worker)
    jobs = "default/a", "default/b", "default/c"
    return ("no_worker", jobs), lambda: site.worker("work", "later", **served)


async def unknown_handler(site):
    await site.worker()
    await site.job("a", "wrok")
    await site.job("b")
    await site.client.trigger("a")
    return ("no_worker", ("default/a",)), lambda: site.worker("wrok")


async def failed_upstream_time(site):
    await site.worker()
    site.broken.add("default/ingest")
    daily = [Cron("1 0 * * *")]
    await site.job("ingest", schedules=daily)
    await site.job("orders", schedules=daily, needs=["ingest"])
    await site.job("report", schedules=daily, needs=["orders"])
    await site.job("publish", after=["ingest"])
    await site.advance(30)

    async def fix():
        site.broken.clear()
        await site.client.retry_runs(["default/ingest/20270301T000100Z"])

    return ("needs_unmet", ("default/orders", "default/publish", "default/report")), fix


async def paused_queue(site):
    await site.worker()
    await site.job("a", schedules=[Cron("@daily")])
    await site.client.pause_queue("default", "back soon")
    return ("queue_paused", ("default/a",)), lambda: site.client.resume_queue("default")


async def held_job(site):
    await site.worker()
    await site.job("first", schedules=MINUTELY)
    await site.job("a", after=["first"])
    await site.client.pause_job("a", hold=True)
    await site.advance(30)
    return ("held", ("default/a",)), lambda: site.client.resume_job("a")


CAUSES = dead_worker, unknown_handler, failed_upstream_time, paused_queue, held_job


@pytest.mark.parametrize("changes_leader", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("cause", CAUSES)
async def test_a_cause_sends_one_event_at_its_start_and_one_at_its_end(site, cause, changes_leader):
    async def wait(seconds):
        if changes_leader:
            await site.change_leader()
        await site.advance(seconds)

    await site.subscribe("default/plain", (EventKind.DEAD_LETTER, EventKind.RECOVERED))
    expected, fix = await cause(site)
    await site.advance(50)
    assert site.kinds() == []
    await wait(75)
    assert site.kinds() == [BLOCKED]
    await wait(200)
    assert site.kinds() == [BLOCKED]
    await fix()
    await wait(40)
    assert site.kinds() == [BLOCKED, UNBLOCKED]
    await wait(100)

    began, ended = site.events["default/ops"]
    assert began.incident == ended.incident
    assert (began.incident.kind, began.incident.jobs) == expected
    assert began.incident.job_count == len(expected[1])
    assert timedelta(seconds=60) <= began.time - began.incident.since_time < timedelta(seconds=70)
    assert not {BLOCKED, UNBLOCKED} & set(site.kinds("default/plain"))


async def test_an_event_has_the_diagnosis_of_the_overview_also_as_text(site):
    await failed_upstream_time(site)
    await site.advance(70)
    (event,) = site.events["default/ops"]
    (problem,) = (await site.client.get_job("report")).problems
    told = event.incident
    assert (told.subject, told.message, told.fix) == (
        problem.subject,
        problem.message,
        str(problem.advice),
    )
    assert (told.blocked_by, told.run_count) == (problem.blocked_by, 2)
    assert (event.job, event.error_kind) == ("default/orders", "blocked")
    assert event.error_message.splitlines() == [
        "Blocked: default/orders, default/publish, default/report",
        "Cause: default/ingest at 2027-03-01T00:01:00Z failed",
        f"To fix it: {problem.advice}",
    ]


async def test_unblocked_does_not_claim_a_repair_if_the_runs_were_cancelled(site):
    await failed_upstream_time(site)
    await site.client.delete_job("publish")
    await site.advance(70)
    await site.client.cancel_runs([f"default/{job}/20270301T000100Z" for job in ("orders",)])
    await site.client.cancel_runs(["default/report/20270301T000100Z"])
    await site.advance(30)
    assert site.kinds() == [BLOCKED, UNBLOCKED]
    unblocked = site.events["default/ops"][1]
    assert "has not been retried" in unblocked.error_message
    jobs = [await site.client.get_job(name) for name in unblocked.incident.jobs]
    assert unblocked.undone_count == sum(job.undone_count for job in jobs) > 0


@pytest.mark.slow
async def test_a_rolling_restart_of_the_workers_sends_nothing(site):
    await site.job("a", schedules=[Every(timedelta(seconds=20))])
    await site.job("b", queue="reports")
    workers = {queue: await site.worker(queues=[queue]) for queue in ("default", "reports")}
    for queue in [*workers] * 2:
        await site.stop(workers[queue])
        await site.advance(45)
        workers[queue] = await site.worker(queues=[queue])
        await site.advance(6)
    await site.change_leader()
    await site.advance(90)
    assert site.kinds() == []


async def test_an_open_incident_does_not_hide_a_later_one_on_its_queue(site):
    await unknown_handler(site)
    worker = await site.worker("second")
    await site.job("c", "second", schedules=MINUTELY)
    await site.advance(80)
    await site.stop(worker)
    await site.advance(150)
    await site.worker("second")
    await site.advance(30)
    assert site.kinds() == [BLOCKED, BLOCKED, UNBLOCKED]
    typo, died, returned = (event.incident for event in site.events["default/ops"])
    assert (typo.jobs, died.jobs, returned.id) == (("default/a",), ("default/c",), died.id)


async def test_pausing_the_queue_of_a_dead_worker_does_not_end_its_incident(site):
    await site.job("a", schedules=MINUTELY)
    await site.advance(80)
    await site.client.pause_queue("default")
    await site.advance(80)
    await site.client.resume_queue("default")
    await site.advance(80)
    told = [(event.kind, event.incident.kind) for event in site.events["default/ops"]]
    assert told == [(BLOCKED, "no_worker"), (BLOCKED, "queue_paused"), (UNBLOCKED, "queue_paused")]


async def test_a_subscription_hears_only_of_the_jobs_that_it_may_see(site):
    await site.worker()
    site.broken.add("data/secret")
    daily = [Cron("1 0 * * *")]
    await site.job("data/secret", schedules=daily)
    await site.job("data/feed", schedules=daily, needs=["data/secret"])
    for name in "ab":
        await site.job(name, schedules=daily, needs=["data/feed"])
    await site.subscribe("default/one", jobs=["b"])
    await site.subscribe("data/ops")
    await site.subscribe("admin/all", all_namespaces=True)
    await site.advance(100)
    told = {name: [each.jobs for each in site.incidents(name)] for name in site.events}
    assert told == {
        "default/ops": [("default/a", "default/b")],
        "default/one": [("default/b",)],
        "data/ops": [("data/feed",)],
        "admin/all": [("data/feed", "default/a", "default/b")],
    }
    assert "data/" not in repr(site.events["default/ops"])
    assert site.incidents("admin/all")[0].subject == "data/secret"


async def test_a_paused_namespace_is_reported_to_a_subscription_that_can_still_send(site):
    await site.worker()
    await site.job("a")
    await site.subscribe("admin/all", all_namespaces=True)
    await site.client.pause_queue("default", kind="NAMESPACE")
    await site.advance(80)
    await site.client.resume_queue("default", kind="NAMESPACE")
    await site.advance(30)
    assert (site.kinds("admin/all"), site.kinds()) == ([BLOCKED, UNBLOCKED], [])
    assert site.incidents("admin/all")[0].fix == "tocsin namespace resume default"


async def test_a_paused_job_that_holds_nothing_up_is_not_blocked(site):
    await site.job("a", schedules=[Cron("@daily")])
    await site.client.pause_job("a", hold=True)
    await site.advance(200)
    assert site.kinds() == []


async def test_an_automatic_pause_is_reported_once(site):
    await site.subscribe("default/both", (*BOTH, "AUTO_PAUSED"))
    await site.worker()
    site.broken.add("default/a")
    await site.job("a", schedules=MINUTELY, pause_after_failures=1)
    await site.advance(150)
    assert (site.kinds(), site.kinds("default/both")) == ([BLOCKED], [EventKind.AUTO_PAUSED])


async def test_a_subscription_that_resumes_hears_what_has_changed(site):
    await site.job("a")
    await site.advance(80)
    await site.client.pause_job("ops", hold=False)
    await site.worker()
    await site.job("b", queue="nobody")
    await site.advance(200)
    assert site.kinds() == [BLOCKED]
    await site.client.resume_job("ops")
    await site.advance(10)
    told = [(event.kind, event.job) for event in site.events["default/ops"][1:]]
    assert told == [(UNBLOCKED, "default/a"), (BLOCKED, "default/b")]


async def test_a_subscription_that_is_created_again_is_told_again(site):
    await site.job("a")
    await site.advance(80)
    await site.client.delete_job("ops")
    await site.subscribe()
    await site.advance(80)
    assert site.kinds() == [BLOCKED, BLOCKED]
    await site.client.delete_job("ops")
    await site.advance(10)
    assert not site.cluster._embedded._leader().group.replica.state.incidents.rows()


async def test_many_missing_handlers_are_one_cause(site, monkeypatch):
    monkeypatch.setattr(findings, "HANDLERS_MAX", 2)
    await site.worker()
    for number in range(6):
        await site.job(f"j{number}", f"h{number}")
    for number in range(6):
        await site.client.trigger(f"j{number}")
        await site.advance(40)
    await site.worker(*(f"h{number}" for number in range(6)))
    await site.advance(30)
    assert site.kinds() == [BLOCKED, UNBLOCKED]
    assert site.incidents()[0].job_count == 6


async def test_causes_beyond_the_limit_are_reported_when_others_end(site, monkeypatch):
    monkeypatch.setattr(incidents, "OPEN_MAX", 2)
    await site.worker(queues="abc")
    for queue in "abc":
        await site.job(queue, queue=queue)
        await site.client.pause_queue(queue)
    await site.advance(100)
    assert [each.subject for each in site.incidents()] == ["a", "b"]
    await site.client.resume_queue("a")
    await site.advance(30)
    assert [each.subject for each in site.incidents()] == ["a", "b", "c"]


async def test_no_job_is_examined_while_nothing_is_wrong(site, monkeypatch):
    await site.worker()
    await site.client.apply_jobs(Job(name=f"j{number}", handler="work") for number in range(50))
    examined = []
    monkeypatch.setattr(
        diagnosis.Diagnosis, "verdict", lambda self, job: examined.append(job) or []
    )
    monkeypatch.setattr(findings.JobsByRoute, "refresh", lambda *_: examined.append("all") or ())
    await site.client.apply_jobs([Job(name="new", handler="work")])
    await site.advance(100)
    assert examined == []


@pytest.mark.slow
async def test_a_dead_worker_with_5000_jobs_sends_one_message_for_each_namespace(site):
    await site.subscribe("shop/ops")
    await site.subscribe("admin/all", all_namespaces=True)
    handlers = [f"h{number}" for number in range(7)]
    worker = await site.worker(*handlers, queues=("default", "big"))
    await site.client.apply_jobs(
        Job(
            name=f"{'shop' if number % 2 else 'default'}/j{number}",
            handler=handlers[number % 7],
            queue="big" if number % 3 else "default",
            schedules=[Cron("1 0 * * *" if number % 5 else "2 0 * * *")],
        )
        for number in range(5_000)
    )
    await site.stop(worker)
    await site.advance(180)
    counts = {name: [each.job_count for each in site.incidents(name)] for name in site.events}
    assert counts == {"default/ops": [2_500], "shop/ops": [2_500], "admin/all": [5_000]}
    assert "and 2,490 more" in site.events["shop/ops"][0].error_message
    assert not site.cluster._embedded._leader().group.replica.state.dropped_events
