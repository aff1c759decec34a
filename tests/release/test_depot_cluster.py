"""Release 0.10.0's waiting work opens whole and finishes; see scripts/write_release_depot.py."""

import json
from collections import Counter
from datetime import UTC, datetime

import pytest
from scripts.write_release_depot import WORKER

from tests.release import billing
from tests.release.printed import assert_kept
from tests.release.test_secured_cluster import output
from tests.release.test_sharded_cluster import Unpacked, assert_whole, start, unpacked
from tests.release.test_shop_cluster import TIMED_JOB_KEYS, TIMED_ROW_KEYS, listed
from tests.support.released import V0_10
from tests.support.upgrades import until_schema
from tests.support.waiting import until
from tocsin_node.core.command import SCHEMA

# The repair was running the fifth hour of `ingest`, 06:00.
HOURS = [f"{hour:02}:00" for hour in range(6, 24)]
REST_OF_REPAIR = [f"{job} {hour}" for job in ("ingest", "audit", "publish") for hour in HOURS]
DUE_AT_START = [*REST_OF_REPAIR, "legacy soon"]
MINUTES = [f"meter {hour:02}:{minute:02}" for hour in range(2) for minute in range(60)]
NIGHT_1 = datetime(2027, 2, 1, 1, tzinfo=UTC)


class Depot:
    """Compares the handler calls since the recording with those that the test has expected."""

    def __init__(self, cluster, client):
        self.cluster, self.client, self.scratch = cluster, client, cluster.scratch
        self.recorded = self.scratch.expected
        self.calls_file = self.scratch.folder / "calls"
        self.expected = Counter()

    def calls(self):
        return [each for each in billing.calls(self.calls_file) if not is_event(each)]

    def events(self):
        return sorted(each["work"] for each in billing.calls(self.calls_file) if is_event(each))

    def start_worker(self, queue="pay", **variables):
        name = f"worker-{queue}"
        if name in self.scratch.processes:
            self.scratch.kill(name)
        self.scratch.environment[name] = {"CALLS": str(self.calls_file), "QUEUE": queue} | variables
        self.scratch.start(name, [str(WORKER)])

    async def finish_due_work(self):
        self.start_worker()
        await self.assert_calls(*DUE_AT_START)

    async def assert_calls(self, *new):
        self.expected.update(new)

        def found():
            return Counter(each["work"] for each in self.calls())

        async def is_idle():
            if not found() >= self.expected:
                return False
            leased = [run async for run in self.client.list_runs(filter="state=LEASED")]
            events = [run async for run in self.client.list_runs("pay/alerts", "state=PENDING")]
            return not leased and not events

        try:
            await self.cluster.until(f"the handlers have done {new}", is_idle)
        finally:
            assert found() == self.expected

    async def run(self, command, *calls):
        """Runs a command, which must lead to exactly these calls."""
        output(self.cluster, *command.split())
        await self.assert_calls(*calls)

    def assert_keys_are_kept(self):
        """Each call has a key of its own. That of a repeated or waiting run is the recorded one."""
        keys = {each["work"]: each["key"] for each in self.calls()}
        assert len(set(keys.values())) == len(self.calls())
        for each in self.recorded["calls"]:
            if not each["work"].startswith(("audit", "catalog")):  # These succeeded before.
                assert keys.get(each["work"], each["key"]) == each["key"]
        recorded = {run["name"]: run["idempotencyKey"] for run in self.recorded["runs"]}
        for key in keys.values():
            assert recorded.get(key.partition("#")[0], key) == key

    async def out_of_date_jobs(self):
        grid = await self.client.job_grid("pay/catalog", NIGHT_1, NIGHT_1)
        return [row.job for row in grid.rows if row.cells[0].state == "out_of_date"]


def is_event(call):
    return call["work"].startswith("event")


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    yield from unpacked(Unpacked(tmp_path, V0_10.data / "depot.tar.gz"), monkeypatch)


@pytest.fixture
async def depot(cluster):
    start(cluster)
    async with cluster.scratch.client("fixture/admin.cred") as admin:
        await until_schema(cluster, admin, SCHEMA, ["n1"])
        yield Depot(cluster, admin)


def test_the_fixture_has_each_kind_of_waiting_work(cluster):
    recorded = cluster.scratch.expected
    jobs = {job["name"]: job for job in recorded["definitions"]}
    causes = {job["pausedBy"].removeprefix("PAUSE_CAUSE_") for job in jobs.values()}
    assert causes == {"UNSPECIFIED", "PERSON", "FAILURES", "CREATION", "SYNC", "PRUNE", "RESTORE"}
    assert (jobs["pay/legacy"]["retired"], jobs["pay/legacy"]["deferredRunCount"]) == (True, 2)
    assert jobs["pay/meter"]["nextFireTime"] == "2027-02-03T01:40:00Z"  # where its backlog begins
    rows = {row["job"]: row for row in recorded["undone"]}
    assert rows["pay/remind"]["kind"] == "held"
    assert rows["pay/post"]["holdsKey"]
    assert rows["pay/ingest"]["running"]


async def test_the_jobs_runs_pauses_and_rows_are_those_of_the_release(cluster, depot):
    recorded = depot.recorded
    running = "pay/ingest/20270201T060000Z"  # Once its lease has expired, it gets a row.
    assert_whole(cluster, ignored={running})
    timed = {"problems", "heldRunCount", "undoneCount", "quietUndoneCount", *TIMED_JOB_KEYS}
    assert_kept(listed(cluster, "job", "list"), recorded["definitions"], timed)
    rows = [row for row in listed(cluster, "job", "list", "--undone") if row["run"] != running]
    rows = [row for row in rows if row["kind"] != "removed"]  # timers that have no worker yet
    (held,) = (row for row in rows if row["kind"] == "held")
    assert held["advice"]["command"] == "tocsin job repair pay/remind --run pay/remind/manual-ann"
    new_advice = {key: held[key] for key in ("advice", "fix")}  # The release had no such repair.
    expected = [row | new_advice if row["kind"] == "held" else row for row in recorded["undone"]]
    assert_kept(rows, expected, TIMED_ROW_KEYS)
    for kind in "queue", "namespace":
        pauses = [_pauses(each) for each in listed(cluster, kind, "list")]
        assert pauses == [_pauses(each) for each in recorded[f"{kind}s"]]
    assert await depot.out_of_date_jobs() == ["pay/catalog"]


def _pauses(scope):
    return {key: value for key, value in scope.items() if key == "name" or "pause" in key.lower()}


async def test_the_repair_finishes_and_nothing_else_starts_or_pages(cluster, depot):
    await depot.finish_due_work()
    depot.assert_keys_are_kept()
    works = [each["work"] for each in depot.calls()]
    for hour in HOURS:
        first = works.index(f"ingest {hour}")
        assert first < min(works.index(f"audit {hour}"), works.index(f"publish {hour}"))
    repair = await depot.client.get_backfill("pay/ingest")
    assert (repair.done_count, repair.unfinished_count) == (repair.total_count, 0)
    assert (repair.failed_count, repair.cancelled) == (0, False)

    def series():
        return set(billing.paging_series(cluster.scratch.folder / "fixture"))

    paging = set(depot.recorded["paging"]) - {"pay/ingest undone"}
    until(lambda: series() <= paging, "a scan has seen the repair end", logs=lambda: str(series()))
    assert series() == paging
    # A new failure does send an event, which any earlier one would precede.
    await depot.client.apply_job("pay/new", handler="decline", queue="pay")
    await depot.client.trigger("pay/new")
    until(lambda: "event DEAD_LETTER pay/new" in depot.events(), "the failure is reported")
    assert depot.events() == ["event DEAD_LETTER pay/new", "event RECOVERED pay/ingest"]
    await depot.assert_calls()


async def test_the_restored_cluster_writes_its_archive_and_a_backup(cluster, depot):
    """The release could do neither, once a job with parameters was triggered after the restore."""
    await depot.client.backup(cluster.scratch.folder / "now.tocsin")
    (done,) = [run async for run in depot.client.list_runs("pay/post", "state=SUCCEEDED")]

    def archived():
        lines = output(cluster, "run", "export", "pay/post", "--archived").splitlines()
        return {json.loads(line)["name"] for line in lines}

    until(lambda: done.name in archived(), "the archive has the run")
    assert "OverflowError" not in cluster.scratch.tail("n1", 10_000)


async def test_each_piece_of_work_finishes_once(cluster, depot):
    await depot.finish_due_work()
    await finish_undone_work(depot)
    await finish_retired_jobs(depot)
    await finish_held_input(depot)
    await finish_backlog(depot)
    await end_pauses(depot)
    assert await depot.out_of_date_jobs() == ["pay/catalog"]
    night = "--from 2027-02-01 --through 2027-02-01"
    await depot.run(f"job backfill pay/catalog {night} --again", "catalog 1")
    assert await depot.out_of_date_jobs() == []
    assert list(await depot.client.list_undone()) == []
    depot.assert_keys_are_kept()


async def finish_undone_work(depot):
    await depot.run("job repair pay/payout --yes", "payout 2")  # Night 1 was dismissed.
    await depot.run("job repair pay/bill --yes", "bill 1 globex")
    await depot.run("job repair pay/refund --yes", "refund a")
    line = ["post acme 1", "post acme 2"]
    await depot.run("job repair pay/post --yes", *line)
    assert [each["work"] for each in depot.calls()][-2:] == line


async def finish_retired_jobs(depot):
    timer = await depot.client.get_by_key("pay/legacy", "later")
    await depot.run(f"run reschedule {timer.name} --now", "legacy later")
    await depot.run("job repair old/export --yes", "export")
    losses = await depot.client.count_losses(["pay/legacy", "old/export"])
    assert [each.owed_count for each in losses.values()] == [0, 0]  # so the leader can delete them


async def finish_held_input(depot):
    depot.start_worker(CODE="fixed")
    scratch = depot.scratch
    scratch.environment["sync"] = {
        "CODE": "fixed",
        "PYTHONPATH": f"{scratch.clock}:{WORKER.parent}",
    }
    scratch.start("sync", ["-m", "tocsin", "job", "sync", "depot_worker:worker"])
    assert scratch.processes["sync"].wait() == 0, scratch.tail("sync")
    await depot.assert_calls("remind ann")


async def finish_backlog(depot):
    depot.start_worker("slow")
    await depot.assert_calls(*MINUTES)
    assert [each["work"] for each in depot.calls()][-len(MINUTES) :] == MINUTES


async def end_pauses(depot):
    for queue in "mail", "frozen":
        depot.start_worker(queue)
    await depot.run("job resume pay/held", "held 2", "held timer")
    await depot.run("job resume pay/scheduled", "scheduled 2")
    await depot.run("job resume pay/silent", "silent 2")
    await depot.run("job resume pay/braked", "braked 2")
    await depot.run("job repair pay/braked --yes", "braked 1")
    await depot.run("job resume pay/draft", "draft timer")
    await depot.run("job resume back/returned", "returned timer")
    await depot.run("queue resume mail", "mail 1", "mail 2")
    await depot.run("namespace resume ops", "sweep 1", "sweep 2")
    await depot.run("namespace resume lab --team", "probe 1", "probe 2")
    await depot.run("cluster resume --yes", "thaw")


async def test_the_release_takes_over_again_while_the_schema_is_held(cluster, released):
    """This release finishes the repair, and the release then finishes other work."""
    scratch = cluster.scratch
    scratch.environment["n1"] = {"TOCSIN_HOLD_SCHEMA": str(V0_10.schema)}
    start(cluster)
    async with scratch.client("fixture/admin.cred") as admin:
        depot = Depot(cluster, admin)
        await depot.finish_due_work()
        await until_schema(cluster, admin, V0_10.schema, ["n1"])
        scratch.kill("n1")
        scratch.environment["n1"] = {"PYTHONPATH": f"{released['PYTHONPATH']}:{scratch.clock}"}
        start(cluster)
        assert (await admin.node_diagnostics("n1")).supported_schema == V0_10.schema
        await finish_undone_work(depot)
        await finish_backlog(depot)
        depot.assert_keys_are_kept()
