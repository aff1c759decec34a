"""A job that the leader cannot plan is visible through the API until planning works again."""

from tests.leader.test_metrics import value
from tests.support.api import config, create, running, until
from tocsin.v1 import cluster_pb2, job_pb2
from tocsin_node.leader import ticker
from tocsin_node.monitoring.metrics import Metrics
from tocsin_node.planning import planner

MESSAGE = "the leader cannot plan this job: ValueError: bad rules"


def broken(*args, **kwargs):
    raise ValueError("bad rules")


async def test_the_alert_shows_everywhere_and_clears(tmp_path, monkeypatch):
    monkeypatch.setattr(ticker, "REPLAN_MS", 100)
    async with running(config(tmp_path, 3)) as cluster:
        leader = await cluster.leader()
        group, stubs = cluster.servers[leader].group, cluster.stubs[(await cluster.followers())[0]]
        state = group.replica.state
        metrics = Metrics(group.replica, address="127.0.0.1:1", load=group.load)

        async def observe():
            job = (await stubs.jobs.GetJob(job_pb2.GetJobRequest(name="report"))).job
            listed = await stubs.jobs.ListJobs(job_pb2.ListJobsRequest(filter="problem=blocked"))
            status = await cluster.stubs[leader].cluster.GetStatus(cluster_pb2.GetStatusRequest())
            metrics.refresh()
            unplanned = [
                each for job in listed.jobs for each in job.problems if each.cause == "planning"
            ]
            counts = len(unplanned), status.alert_count, value(metrics, "tocsin_alerts")
            alarms = [alarm for alarm in status.alarms if "cannot plan" in alarm]
            assert value(metrics, "tocsin_alarms", kind="planning") == len(alarms)
            return job, counts, alarms

        await create(stubs, "healthy")
        await create(stubs, schedules=[{"every": {"seconds": 1}}])
        with monkeypatch.context() as patch:
            patch.setattr(planner, "known", lambda job, now_ms: None)
            patch.setattr(planner, "due", broken)
            patch.setattr(planner, "nominal_times", broken)
            await until(lambda: state.alerts.unplannable)
            job, counts, alarms = await observe()
            assert (job.alert.message, counts) == (MESSAGE, (1, 1, 1))
            assert job.alert.raise_time.ToMilliseconds() >= job.next_fire_time.ToMilliseconds()
            assert ["default/report" in alarm for alarm in alarms] == [True]
            request = job_pb2.ExplainOccurrenceRequest(name="report", time=job.next_fire_time)
            (story,) = (await stubs.jobs.ExplainOccurrence(request)).explanations
            assert [(step.kind, step.text) for step in story.steps] == [("wait", MESSAGE)]
        await until(lambda: not state.alerts.unplannable)
        job, counts, alarms = await observe()
        assert (job.HasField("alert"), counts, alarms) == (False, (0, 0, 0), [])
        assert job.occurrence_run_count > 0
