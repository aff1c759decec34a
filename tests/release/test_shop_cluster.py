"""Release 0.9.0's settings, undone work and roles open whole; see scripts/write_release_shop.py.

A stored job keeps its settings when a default changes, so no such change may alter these tests.
"""

import json
from collections import Counter

import pytest
from scripts.write_release_shop import BULK_COUNT, WORKER

from tests.release import billing
from tests.release.printed import assert_kept, assert_same_jobs, jobs_of
from tests.release.test_secured_cluster import output
from tests.release.test_sharded_cluster import (
    Unpacked,
    assert_whole,
    start,
    unpacked,
)
from tests.support.cluster import PATIENCE_S
from tests.support.released import V0_9
from tests.support.upgrades import until_schema
from tests.support.waiting import until
from tocsin import NotAllowed
from tocsin_node.core.command import SCHEMA

KINDS = {"failed", "cancelled", "skipped", "tolerated", "gap", "older"}
KINDS |= {"stuck", "retrying", "dropped", "retried"}
# The downtime changes these. It makes the timer of `paused` due.
TIMED_ROW_KEYS = {"stuckFor"}
TIMED_JOB_KEYS = {"waitsFor"}
TIMED_JOB_KEYS |= {"deferredRunCount", "nextDeferredTime", "onlyDeferred"}


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    yield from unpacked(Unpacked(tmp_path, V0_9.data / "shop.tar.gz"), monkeypatch)


def listed(cluster, *arguments):
    return json.loads(output(cluster, *arguments, "-o", "json"))


class Shop:
    """Compares the handler calls since the recording with those that the test has expected."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.scratch = cluster, client, cluster.scratch
        self.calls_file = self.scratch.folder / "calls"
        self.expected = Counter()

    def calls(self):
        return Counter(each["work"] for each in billing.calls(self.calls_file))

    async def start_worker(self):
        """A plain pause lets a due timer start. Nothing else is due."""
        self.scratch.environment["worker"] = {"CALLS": str(self.calls_file)}
        self.scratch.start("worker", [str(WORKER)])
        await self.assert_calls("paused timer")

    async def assert_calls(self, *new):
        self.expected.update(new)

        async def is_idle():
            if not self.calls() >= self.expected:
                return False
            leased = [run async for run in self.client.list_runs("pay", "state=LEASED")]
            events = [run async for run in self.client.list_runs("pay/alerts", "state=PENDING")]
            return not leased and not events

        try:
            await self.cluster.until(f"the handlers have done {new}", is_idle)
        finally:
            assert self.calls() == self.expected

    async def repair(self, job, *options, calls, exit_code=0):
        command = "job", "repair", f"pay/{job}", "--yes", *options
        done = self.cluster.tocsin("--timeout", f"{PATIENCE_S:g}s", *command)
        assert done.returncode == exit_code, done.stdout + done.stderr
        await self.assert_calls(*calls)

    async def until_run_is_listed_as_stuck(self):
        """The new leader has then looked at the jobs."""

        async def is_listed():
            return "stuck" in {row.kind for row in await self.client.list_undone("pay/post")}

        await self.cluster.until("the stuck run is listed", is_listed)


@pytest.fixture
async def shop(cluster):
    start(cluster)
    shell = ["-m", "tocsin", "worker", "shell", "--queue=shell", "--pass-env=EFFECTS"]
    cluster.scratch.start("shell", shell)
    async with cluster.scratch.client("fixture/admin.cred") as admin:
        await until_schema(cluster, admin, SCHEMA, ["n1"])
        made = Shop(cluster, admin)
        await made.until_run_is_listed_as_stuck()
        yield made


async def test_the_settings_runs_and_rows_are_those_of_the_release(cluster, shop):
    expected = cluster.scratch.expected
    assert {row["kind"] for row in expected["undone"]} == KINDS
    assert_whole(cluster)
    assert_kept(listed(cluster, "job", "list"), expected["definitions"], TIMED_JOB_KEYS)
    assert_kept(listed(cluster, "job", "list", "--undone"), expected["undone"], TIMED_ROW_KEYS)

    for job in expected["definitions"]:
        await shop.client.update_job(job["name"], priority=9)
        await shop.client.update_job(job["name"], priority=job["priority"])
    exported = output(cluster, "job", "export")
    assert_same_jobs(exported, jobs_of(expected["jobs"]), V0_9)

    (file := cluster.scratch.folder / "exported.yaml").write_text(exported)
    output(cluster, "job", "apply", "-f", file)
    assert output(cluster, "job", "export") == exported
    # Some parameters now name the zone that they always had.
    ignored = {"etag", "updateTime", "markTime", "params", *TIMED_JOB_KEYS}
    assert_kept(listed(cluster, "job", "list"), expected["definitions"], ignored)


async def test_each_token_keeps_its_roles(cluster, shop):
    scratch = cluster.scratch
    assert_kept(listed(cluster, "token", "list", "--all"), scratch.expected["tokens"])
    for file, recorded in scratch.expected["callers"].items():
        found = listed(cluster, "whoami", "--credentials", scratch.folder / file)
        assert_kept([found], [recorded], {"appliedIndex"})

    async with scratch.client("vera.cred") as vera:  # The release gave it the revoked one's role.
        await vera.update_job("pay/backup", priority=9)
    async with scratch.client("vera-revoked.cred") as revoked:
        with pytest.raises(NotAllowed, match="revoked"):
            await revoked.get_job("pay/backup")
    async with scratch.client("ann.cred") as ann:
        await ann.pause_job("pay/backup")
        assert [job async for job in ann.list_jobs("default")] == []
        with pytest.raises(NotAllowed):
            await ann.update_job("pay/backup", priority=1)


async def test_the_upgrade_sends_no_event_and_starts_only_what_is_due(cluster, shop):
    await shop.start_worker()
    recorded = billing.in_three_kinds(cluster.scratch.expected["paging"])

    def series():
        return set(billing.paging_series(cluster.scratch.folder / "fixture"))

    # A scan from before the worker connected has also found the jobs that waited for it.
    until(lambda: series() <= recorded, "a scan has seen the worker", logs=lambda: str(series()))
    assert series() == recorded
    # A new failure does send an event, which any earlier one would precede.
    await shop.client.apply_job("pay/new", handler="decline", queue="pay")
    await shop.client.trigger("pay/new")
    await shop.assert_calls("event DEAD_LETTER pay/new")


async def test_following_the_list_does_the_undone_work_once(cluster, shop):
    await shop.start_worker()
    await shop.repair("audit", calls=["audit 1"])
    await shop.repair("backup", calls=["backup 3", "event RECOVERED pay/backup"])
    await shop.repair("bill", calls=["bill 2027-02-01 globex", "report 2027-02-01"])
    await shop.repair("meter", calls=["meter 1", "meter 2", "meter 2", "meter 2"])
    await shop.repair("payout", calls=["payout 2"])
    await shop.repair("survey", calls=["survey 1 globex"])
    await shop.repair("ping", "--run=pay/ping/manual-ping", calls=["ping"])
    await shop.repair("refund", calls=["refund a", "event RECOVERED pay/refund"])
    line = ["post acme 1", "post acme 2"]
    await shop.repair("post", calls=[*line, "post initech 1", "event UNBLOCKED pay/post"])
    works = [each["work"] for each in billing.calls(shop.calls_file)]
    assert [each for each in works if each in line] == line

    await shop.client.retry_runs(["pay/scan/manual-scan-b"])
    await shop.client.reschedule_run("pay/invite/manual-invite-a", delay=0)
    await shop.assert_calls("scan", "invite a")  # Its dropped run keeps `scan` from recovering.
    await shop.repair("sweep", "--gap", calls=["sweep 2"], exit_code=10)  # The count remains.

    await shop.client.resume_job("pay/paused")
    await shop.assert_calls("paused 2", "paused 3")
    await shop.client.resume_job("pay/held")
    await shop.assert_calls("held 3", "held timer", "event UNBLOCKED pay/held")
    await shop.repair("held", calls=["held 2"])  # The merged run has read only its own night.
    await shop.client.resume_job("pay/bulk")
    events = ["event RECOVERED pay/bulk", "event UNBLOCKED pay/bulk"]
    await shop.assert_calls(*["bulk"] * BULK_COUNT, *events)

    rows = await shop.client.list_undone("pay")
    assert [(row.job, row.kind) for row in rows] == [
        ("pay/scan", "dropped"),
        ("pay/sweep", "older"),
    ]
    assert_keys_are_kept(cluster.scratch.expected["calls"], billing.calls(shop.calls_file))


def assert_keys_are_kept(before, after):
    """A repeated call has the idempotency key of the call that failed."""
    keys = {(each["work"], each["key"]) for each in before}
    names = {name for name, _ in keys if not name.startswith("event")} - {"ping"}
    repeated = [(each["work"], each["key"]) for each in after if each["work"] in names]
    assert len(repeated) > BULK_COUNT
    assert set(repeated) <= keys


async def test_new_runs_of_stored_jobs_behave_as_in_the_release(cluster, shop):
    scratch, client = cluster.scratch, shop.client
    await shop.start_worker()
    # A failed step stops neither command, and an empty listing is a success.
    for job in "steps", "script", "unlisted", "empty", "text", "untyped":
        await (await client.trigger(f"pay/{job}")).wait(PATIENCE_S, check=True)
    assert scratch.effects_file.read_text().split() == ["pay/steps", "pay/script"]
    await shop.assert_calls("text today", "untyped today")
