"""A node without a leader answers `stale_ok` reads from a state that is still at an old schema."""

import asyncio
from collections import defaultdict

import grpc
from google.protobuf import descriptor_pool, message_factory

from tests.release import test_secured_cluster as secured
from tests.release.test_stored_data import final_jobs
from tests.support.api import Stubs
from tests.support.cluster import PATIENCE_S, SETTINGS, ProcessCluster
from tests.support.released import RELEASES, V0_1, V0_5, V0_8, newest_release_in_ci
from tocsin._transport import credentials
from tocsin.v1 import queue_pb2
from tocsin_node import config
from tocsin_node.security.provision import secure_in_place
from tocsin_node.service.methods import METHODS, Route
from tocsin_node.verify.scratch import Scratch

STALE_READS = {each.name for each in METHODS.values() if each.route is Route.LOCAL_IF_STALE_OK}
LISTS = (
    *(
        "JobService/ListJobs",
        "JobService/ListProblems",
        "JobService/ListUndone",
        "JobService/ListWarnings",
    ),
    *("CalendarService/ListCalendars", "UsageService/ListUsage"),
    *("OverviewService/GetOverview", "OverviewService/GetForecast", "OverviewService/SearchJobs"),
)
OF_A_JOB = (
    *("JobService/GetJob", "JobService/ListJobChanges", "JobService/GetBackfill"),
    *("OverviewService/GetTimeline", "OverviewService/GetJobGraph", "OverviewService/GetJobGrid"),
    *("OverviewService/GetChildGrid", "OverviewService/GetDurations"),
)
OF_THE_NODE = (
    *("ClusterService/GetStatus", "ClusterService/ListEndpoints", "ClusterService/GetDiagnostics"),
    *("AccessService/WhoAmI", "AccessService/ListIssuers"),
    *("ShardService/ListShards", "ShardService/GetDirectory"),
)
# These would narrow a response, or make the node wait for its peers.
UNSET_FLAGS = {"write", "skip_quiet", "only_quiet", "probe", "compare_states", "check"}
# Their attempts have a placeholder where a node stores a protobuf message.
WITHOUT_READABLE_RUNS = {"second/detailed", "second/timers"}
# The start of each error that a node without a leader gives at any schema. It opens its archive
# only once it has applied an entry. Merging the shards' events needs an entry after the last one.
REFUSALS = {
    "JobService/ListJobChanges": ("the archive is off", "the archive is unavailable"),
    "AccessService/ListAccessEvents": ("shard 0 is unavailable: its log has not reached",),
}


class Reader:
    """Makes each call without its optional flags and with them, and notes the outcomes."""

    def __init__(self, channel):
        self.channel = channel
        self.answered = set()
        self.errors = defaultdict(set)

    async def read(self, name, /, **fields):
        """Returns the response to the call without flags, which is empty after an error."""
        method = descriptor_pool.Default().FindMethodByName(f"tocsin.v1.{name.replace('/', '.')}")
        request = message_factory.GetMessageClass(method.input_type)
        response = message_factory.GetMessageClass(method.output_type)
        call = self.channel.unary_unary(
            f"/tocsin.v1.{name}", request.SerializeToString, response.FromString
        )
        flags = {each.name for each in method.input_type.fields if each.type == each.TYPE_BOOL}
        for chosen in flags - UNSET_FLAGS, flags & {"stale_ok"}:
            try:
                given = request(**fields, **dict.fromkeys(chosen, True))
                found = await call(given, timeout=PATIENCE_S)
                self.answered.add(name)
            except grpc.aio.AioRpcError as error:
                found = response()
                if error.details().startswith(REFUSALS.get(name, ())):
                    self.answered.add(name)
                elif error.code() is not grpc.StatusCode.NOT_FOUND:
                    self.errors[name, error.code().name].add(error.details())
        return found

    async def listed(self, name, field, /, **fields):
        found, token = [], ""
        while True:
            page = await self.read(name, page_token=token, **fields)
            found += getattr(page, field)
            if not (token := page.next_page_token):
                return found

    async def read_everything(self):
        """Returns the jobs."""
        jobs = await self.listed("JobService/ListJobs", "jobs")
        for parent in "", *sorted({job.name.partition("/")[0] for job in jobs}):
            for name in LISTS:
                await self.read(name, parent=parent)
        for job in jobs:
            if not job.name.startswith("first/"):  # `second` has the same jobs.
                await self.read_job(job)
        for calendar in await self.listed("CalendarService/ListCalendars", "calendars"):
            await self.read("CalendarService/GetCalendar", name=calendar.name)
        for kind in queue_pb2.QueueKind.values()[1:]:
            for queue in await self.listed("QueueService/ListQueues", "queues", kind=kind):
                await self.read("QueueService/GetQueue", kind=kind, name=queue.name)
        for name in "UsageService/ListDemand", "AccessService/ListAccessEvents", *OF_THE_NODE:
            await self.read(name)
        return jobs

    async def read_job(self, job):
        await asyncio.gather(*(self.read(name, name=job.name) for name in OF_A_JOB))
        await self.read("JobService/ListUndone", parent=job.name)
        start = job.create_time
        period = {"from_time": start, "to_time": {"seconds": start.seconds + 86_400}}
        await self.read("JobService/ListOccurrences", name=job.name, **period)
        await self.read("JobService/AuditJobs", parent=job.name, **period)
        await self.read("JobService/GetByKey", name=job.name, key="superseded")  # of `timers`
        if job.name not in WITHOUT_READABLE_RUNS:
            runs = await self.listed("RunService/ListRuns", "runs", parent=job.name)
            await asyncio.gather(*(self.read_run(job, run) for run in runs))

    async def read_run(self, job, run):
        await self.read("RunService/GetRun", name=run.name)
        await self.read("LogService/LocateLog", run=run.name)
        if run.key:
            await self.read("JobService/GetByKey", name=job.name, key=run.key)
        if run.HasField("nominal_time"):
            await self.read("JobService/ExplainOccurrence", name=job.name, time=run.nominal_time)


async def read_alone(cluster, node_id, release, fence):
    """Starts one node of three, and reads all that it has. Returns the reader and the jobs."""
    scratch = cluster.scratch
    scratch.start_node(node_id)
    cluster.until_listening(node_id)
    address = config.load(scratch.config_of(node_id), {}).node(node_id).api_address
    if scratch.credentials is None:
        stubs = Stubs(address)
    else:
        admin = credentials.read(scratch.credentials)
        stubs = Stubs(address, admin.ca, admin.token)
    reader = Reader(stubs.channel)
    try:
        jobs = await reader.read_everything()
        await reader.read("FenceService/GetFence", resource=fence)
        diagnostics = await reader.read("ClusterService/GetDiagnostics")
    finally:
        await stubs.channel.close()
    assert not reader.errors, f"{dict(reader.errors)}\n{scratch.tail(node_id)}"
    assert diagnostics.schema == release.schema
    assert "Traceback" not in scratch.tail(node_id, 10_000)
    return reader, jobs


@newest_release_in_ci(also=[V0_1, V0_8])
async def test_a_state_with_every_record_is_readable(release, tmp_path):
    scratch = Scratch(tmp_path, ["n1", "n2", "n3"], SETTINGS)
    text = scratch.config.read_text()
    scratch.config.write_text(text.replace("cluster_id: demo", "cluster_id: fixture"))
    if release != V0_1:  # Its history enables authentication.
        scratch.credentials = secure_in_place(scratch.config)
    cluster = ProcessCluster(scratch)
    try:
        secured.output(
            cluster, "restore", release.data / "backup.snapshot", "--node", "n1", "--no-paused"
        )
        reader, jobs = await read_alone(cluster, "n1", release, fence="first/table")
    finally:
        scratch.stop()
    assert {job.name: job.uid for job in jobs} == final_jobs(release)
    has_keys = release.schema >= V0_5.schema
    unanswered = set() if has_keys else {"JobService/GetByKey"}
    assert STALE_READS - reader.answered == unanswered


@newest_release_in_ci(RELEASES[1:])
async def test_the_folder_of_a_member_is_readable(release, tmp_path):
    scratch = secured.Unpacked(tmp_path, release)
    try:
        _, jobs = await read_alone(ProcessCluster(scratch), "n2", release, fence="s3/bucket")
    finally:
        scratch.stop()
    assert [job.name for job in jobs] == ["default/large"]
