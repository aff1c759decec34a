"""The team whose messages are measured: its credential, its connection and its stored data."""

import asyncio
import contextlib
import itertools
import json
import logging
import string
import uuid
from collections.abc import Iterable
from datetime import UTC, date, datetime, timedelta
from typing import Any

import grpc
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message

from bench._cluster import PATIENCE_S, Cluster, until
from tocsin import AsyncClient, Permanent, Worker
from tocsin._transport import credentials
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin_node.service.methods import PATH_PREFIX

NAME = "big"
MEMBER_ROLES = (f"editor:{NAME}", f"worker:{NAME}")
BATCH = 1_000  # the most items that most calls take
ROOM_BYTES = 4_000_000  # a little under the largest message
WATCHED_S = 2
PAYLOAD_BYTES = 256 * 1024
CALENDARS = [f"{NAME}/calendar{number}" for number in range(8)]
ALWAYS = f"{NAME}/always"  # a calendar that excludes every time
NOW = datetime.now(UTC).replace(second=0, microsecond=0)
# Jobs fire half a year from now, unless they say otherwise.
YEARLY = [{"cron": f"0 0 1 {(NOW.month + 5) % 12 + 1} *"}]

# The stored jobs that most calls are about.
WIDE = f"{NAME}/wide"  # has every list at its limit
SCRIPT = f"{NAME}/script"  # a script of the largest size, with a page of edits
ROOT = f"{NAME}/root"  # has the most jobs `after` it
HEAD = f"{NAME}/head"  # the top of the largest pipeline that can be repaired
PARTS = f"{NAME}/parts"  # has a failed run with the most parts
FOLLOWER = f"{NAME}/follower"  # waits after that run
TIMERS = f"{NAME}/timers"  # has 10,000 keyed timers
FAILING = [f"{NAME}/failing{number}" for number in range(4)]  # each has the most undone work

Fields = dict[str, Any]


class Team:
    """Calls the leader as the team, without the client library's checks and retries."""

    def __init__(self, cluster: Cluster, admin: AsyncClient, token: str) -> None:
        assert cluster.scratch.credentials is not None, "the cluster is secured"
        self.cluster, self.admin, self.token = cluster, admin, token
        self.credentials = credentials.read(cluster.scratch.credentials)
        self.metadata = (("authorization", f"Bearer {token}"),)
        self.parts_run = ""
        self.follower_lease: Fields = {}
        self._numbers = itertools.count()
        self._channels: dict[str, grpc.aio.Channel] = {}
        self.leader, self.term = "", 0

    @classmethod
    async def onboard(cls, cluster: Cluster, admin: AsyncClient, name: str = NAME) -> Team:
        await cluster.leader(admin)
        policy = AccessPolicy(namespaces=[NamespacePolicy(name, queues=[name])])
        await admin.apply_access(policy, merge=True)
        roles = [f"owner:{name}", f"worker:{name}"]
        team = cls(cluster, admin, (await admin.create_token(f"{name}-owner", roles)).secret)
        await team.find_leader()
        return team

    async def find_leader(self) -> None:
        self.leader, self.term = await self.cluster.leader(self.admin)

    @property
    def channel(self) -> grpc.aio.Channel:
        if self.leader not in self._channels:
            self._channels[self.leader] = grpc.aio.secure_channel(
                self.credentials.endpoints[self.leader],
                grpc.ssl_channel_credentials(self.credentials.ca.encode()),
                [
                    ("grpc.ssl_target_name_override", "node.tocsin.invalid"),
                    ("grpc.enable_http_proxy", 0),
                ],
            )
        return self._channels[self.leader]

    async def close(self) -> None:
        for channel in self._channels.values():
            await channel.close()

    def new_name(self, word: str = "new") -> str:
        return f"{NAME}/{word}{next(self._numbers)}"

    async def send(self, method: str, data: bytes) -> Any:
        """Sends one message, and returns the first response."""
        path, described = PATH_PREFIX + method, descriptor(method)
        read = message_factory.GetMessageClass(described.output_type).FromString
        options: Fields = {"metadata": self.metadata, "timeout": PATIENCE_S}
        if not described.server_streaming:
            return await self.channel.unary_unary(path, None, read)(data, **options)
        call = self.channel.stream_stream(path, None, read)(iter([data]), **options)
        try:
            if described.client_streaming:
                return await call.read()
            with contextlib.suppress(TimeoutError):  # A watch may have nothing to send.
                return await asyncio.wait_for(call.read(), WATCHED_S)
            return None
        finally:
            call.cancel()

    async def call(self, method: str, **fields: Any) -> Any:
        return await self.send(method, request(method, fields).SerializeToString())

    async def store(self, jobs: Iterable[Fields]) -> None:
        remaining = iter(jobs)
        while batch := list(itertools.islice(remaining, BATCH)):
            response = await self.call("JobService/ApplyJobs", jobs=batch)
            assert not refusals(response), refusals(response)[0]

    async def trigger(self, job: str, count: int, **fields: Any) -> list[str]:
        runs: list[str] = []
        for first in range(0, count, BATCH):
            numbers = range(first, min(count, first + BATCH))
            triggers = [{"name": job, "key": f"key{number}", **fields} for number in numbers]
            response = await self.call("JobService/TriggerJobs", triggers=triggers)
            assert not refusals(response), refusals(response)[0]
            runs += [each.run.name for each in response.results]
        return runs


def descriptor(method: str) -> MethodDescriptor:
    name = (PATH_PREFIX[1:] + method).replace("/", ".")
    found: MethodDescriptor = descriptor_pool.Default().FindMethodByName(name)
    return found


def request(method: str, fields: Fields) -> Message:
    kind = descriptor(method).input_type
    if "request_id" in kind.fields_by_name:
        fields = {"request_id": str(uuid.uuid4()), **fields}
    return message_factory.GetMessageClass(kind)(**fields)


def refusals(response: Any) -> list[str]:
    """The errors of single items in the response to a batch."""
    items = getattr(response, "results", ())
    return [each.status.message for each in items if hasattr(each, "status") and each.status.code]


# -- definitions


def job(name: str, **fields: Any) -> Fields:
    return {"name": name, "handler": "idle", "queue": NAME, **fields}


def short_names(count: int) -> list[str]:
    letters = itertools.product(string.ascii_lowercase, repeat=3)
    return ["".join(each) for each in itertools.islice(letters, count)]


def schedules(variant: int = 0) -> list[Fields]:
    """Rare times in zones with summer time. Each variant differs, so that no cache helps."""
    zones = "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago"
    hour, minute = divmod(variant % 1_440, 60)
    return [
        {"cron": f"{minute} {hour} {day + 13} 2 *", "time_zone": zones[day % len(zones)]}
        for day in range(1, 17)
    ]


def wide_job(name: str, variant: int = 0) -> Fields:
    choices = short_names(100)
    return job(
        name,
        schedules=schedules(variant),
        exclusions=CALENDARS,
        labels={f"label{number}": "v" * 63 for number in range(32)},
        params=[
            {
                "name": f"p{number}",
                "type": "PARAM_TYPE_STRING",
                "choices": choices,
                "default": "aaa",
            }
            for number in range(32)
        ],
        parts={"names": short_names(1_000)},
        description="d" * 1_024,
        retry_policy={"non_retryable_errors": [f"Error{number}" for number in range(32)]},
    )


def script_job(name: str, version: int) -> Fields:
    """Every second line differs between versions, and the others repeat."""
    lines = (f"- k{version}: {n}" if n % 2 else f"  s: {n // 2 % 200}" for n in range(19_000))
    payload = json.dumps({"command": "\n".join(["./load <<END", *lines, "END"])}).encode()
    assert len(payload) <= PAYLOAD_BYTES
    return job(name, handler="shell", payload=payload, content_type="application/json")


def calendar(name: str, variant: int = 0) -> Fields:
    days = (date(NOW.year, 1, 1) + timedelta(days=3 * number) for number in range(1_000))
    return {
        "name": name,
        "time_zone": "Europe/Berlin",
        "dates": [{"first": day.isoformat()} for day in days],
        "windows": [
            {"weekdays": [1 + n % 7], "start": f"{n % 23:02}:10", "end": f"{n % 23:02}:20"}
            for n in range(64)
        ],
        "crons": [f"{variant % 60} {hour} * * *" for hour in range(16)],
    }


def minutely(name: str, **fields: Any) -> Fields:
    """A job whose times, one a minute, are all in the past."""
    times = {"cron": "* * * * *", "end_time": NOW}
    policies = {"misfire_policy": "MISFIRE_POLICY_ALL", "overlap_policy": "OVERLAP_POLICY_ALLOW"}
    return job(name, schedules=[times, *YEARLY], **policies, **fields)


def minutes(count: int) -> Fields:
    return {"from_time": NOW - timedelta(minutes=count), "to_time": NOW - timedelta(minutes=1)}


async def pipeline(team: Team, head: str) -> None:
    below = (minutely(f"{head}-{number}", needs=[{"job": head}]) for number in range(99))
    await team.store([minutely(head), *below])


# -- stored data


async def fill(team: Team, job_count: int) -> None:
    await team.store(job(f"{NAME}/job{number}", schedules=YEARLY) for number in range(job_count))
    for variant, name in enumerate(CALENDARS):
        await team.call("CalendarService/CreateCalendar", calendar=calendar(name, variant))
    always = {"name": ALWAYS, "time_zone": "America/Santiago", "crons": ["* * * * *"]}
    await team.call("CalendarService/CreateCalendar", calendar=always)
    await team.store([wide_job(WIDE), job(TIMERS, overlap_policy="OVERLAP_POLICY_PER_KEY")])
    for version in range(26):
        await team.store([script_job(SCRIPT, version)])
    await team.store([job(ROOT, schedules=YEARLY)])
    await team.store(job(f"{ROOT}-{number}", after=[{"job": ROOT}]) for number in range(1_000))
    await pipeline(team, HEAD)
    await team.trigger(TIMERS, 10_000, delay=timedelta(days=30))
    await _fail_runs(team)
    await team.cluster.until_archived(team.admin)


async def _fail_runs(team: Team) -> None:
    logging.getLogger("tocsin.worker").setLevel(logging.CRITICAL)
    worker = Worker(credentials=team.cluster.scratch.credentials, queues=[NAME], slots=500)

    @worker.handler
    async def fail(ctx: Any) -> None:
        raise Permanent("the database is down\n" * 20)

    async def has_ended() -> bool:
        backfills = [await team.call("JobService/GetBackfill", name=name) for name in FAILING]
        run = await team.admin.get_run(team.parts_run)
        is_over = all(each.backfill.HasField("end_time") for each in backfills)
        return is_over and run.end_time is not None

    parts = job(PARTS, handler="fail", parts={"count": 10_000})
    await team.store([parts, *(minutely(name, handler="fail") for name in FAILING)])
    after = [{"job": PARTS, "condition": "AFTER_CONDITION_FAILURE"}]
    ten_minutes = timedelta(minutes=10)
    await team.store([job(FOLLOWER, handler="follow", after=after, lease_duration=ten_minutes)])
    (team.parts_run,) = await team.trigger(PARTS, 1)
    for name in FAILING:
        await team.call(
            "JobService/BackfillJob",
            name=name,
            again=True,
            max_concurrent_runs=100,
            **minutes(1_000),
        )
    stop = asyncio.Event()
    serving = asyncio.create_task(worker.serve(stop))
    try:
        await until("the runs have failed", has_ended, every_s=1)
    finally:
        stop.set()
        await serving
