"""`tocsin backup restore-jobs`, and the warning of the prune that makes it necessary."""

import json
import tarfile
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec import structs

from tests.support.recovery_site import Site, at, running
from tocsin import At, Calendar, Every, Job, Param, Worker
from tocsin.errors import InvalidArgument
from tocsin.testing import Cluster
from tocsin_node.core import snapshot
from tocsin_node.core.model import DAY_MS
from tocsin_node.shards.backup import bundle
from tocsin_node.shards.backup.survey import load_part

DATA = Path(__file__).parent.parent / "data"
WRONG_FILE = "job: bravo/other\nhandler: work\n"
PRUNE = "-f - --prune --namespace alpha"


@pytest.fixture
def site():
    with running() as found:
        found.serve()
        yield found


def back_up(site, folder):
    return f"backup restore-jobs {site.backup(folder)} --namespace alpha --yes"


def delete_all(site):
    for job in site.client.list_jobs("alpha"):
        site.client.delete_job(job.name, cancel_active_runs=True)


@pytest.mark.parametrize(
    ("command", "code"), [("apply --yes", 0), ("apply --dry-run", 0), ("diff", 9)]
)
def test_a_prune_is_refused_if_its_files_define_nothing_in_the_namespace(site, command, code):
    site.job("alpha/a")
    refused = site(f"job {command} {PRUNE} --force", 2, WRONG_FILE)
    assert "define no job in namespace alpha" in refused.stderr
    assert [job.name for job in site.client.list_jobs()] == ["alpha/a"]
    site(f"job {command} {PRUNE} --allow-empty", code, WRONG_FILE)


def test_a_prune_that_looks_like_a_rename_is_refused_while_work_waits(site):
    site.job("alpha/a")
    site.client.trigger("alpha/a", at=at(9))
    renamed = "job: alpha/b\nhandler: work\n"
    for command in "apply --yes", "diff":
        refusal = site(f"job {command} {PRUNE}", 2, renamed).stderr
        assert "change the name in the file back to a." in refusal
    site(f"job apply {PRUNE} --yes --force", stdin=renamed)
    assert site.client.get_job("alpha/a").retired


def test_jobs_come_back_as_they_were_and_repeat_nothing(site, tmp_path):
    client = site.client
    client.create_calendar(Calendar(name="alpha/off", crons=["* 5 * * *"]))
    jobs = [
        site.job("alpha/every", schedules=[Every("2h")]),
        site.job("alpha/once", schedules=[At(at(1))], must_succeed_within=timedelta(hours=1)),
        site.job(
            "alpha/twice", schedules=[At(at(3)), At(at(6))], start_deadline=timedelta(seconds=9)
        ),
        site.job("alpha/spent", "0 * * * *", max_runs=1),
        site.job("alpha/partly", "0 * * * *", max_runs=3, exclusions=["alpha/off"]),
        site.job("alpha/paused", "0 * * * *"),
        site.job("alpha/after", after=["alpha/every"]),
    ]
    other = site.job("bravo/after", after=["alpha/every"])
    client.pause_job("alpha/paused", "ann: broken", hold=False)
    site.advance(at(1, 10))
    restore = back_up(site, tmp_path)
    site(f"job apply {PRUNE} --yes --allow-empty", stdin=WRONG_FILE)
    client.delete_job("alpha/paused")
    client.delete_calendar("alpha/off")
    site.advance(at(3, 10))
    site.calls.clear()

    index = site.state.index
    plan = site(f"{restore} --dry-run").stderr
    site(restore.removesuffix(" --yes"), 2)
    assert site.state.index == index
    for words in (
        "idempotency keys change",
        "cancellations are unknown",
        "03:00:00Z, which has passed",
    ):
        assert words in plan
    assert [len(site.json(restore)["changes"]) for _ in range(2)] == [8, 0]
    site.advance(at(4, 10))
    assert not site.calls
    assert all(job.held for job in client.list_jobs("alpha"))
    assert not any(client.apply_job(replace(job, etag=0)).changed for job in jobs)
    loaded = snapshot.restore(snapshot.snapshot(site.state))
    assert loaded.ledger["alpha/every"].floor_ms == site.state.ledger["alpha/every"].floor_ms

    site(f"{restore} --resume")
    site.advance(at(8))
    ran = {ctx.job: [each.nominal_time for each in site.ran(ctx.job)] for ctx, _ in site.calls}
    assert ran == {
        **{name: [at(4, 30), at(6, 30)] for name in ("alpha/every", "alpha/after", "bravo/after")},
        "alpha/twice": [at(6)],
        "alpha/partly": [at(4), at(6)],
    }
    assert client.get_job("alpha/paused").pause_note == "ann: broken"
    assert client.get_job("alpha/once").alert is None
    assert client.get_job(other.name).etag == other.etag


def test_a_pipeline_treats_earlier_times_as_unknown_until_a_backfill(site, tmp_path):
    site.job("alpha/extract", "0 1 * * *")
    site.job("alpha/a-report", "0 3 * * *", needs=["extract"])
    restore = back_up(site, tmp_path)
    delete_all(site)
    site.advance(at(2))
    assert "--ignore-needs: alpha/extract" in site(restore).stderr
    site(f"{restore} --resume")
    site.advance(at(4))
    assert not site.calls
    (waiting,) = site.client.list_runs("alpha/a-report")
    assert "backfill" in waiting.state_reason
    site("job backfill alpha/extract --again --from 2027-03-01T01:00Z --to 2027-03-01T01:00Z")
    site.advance(5)
    assert [ctx.job for ctx, _ in site.calls] == ["alpha/extract", "alpha/a-report"]


def test_a_job_that_exists_is_not_overwritten(site, tmp_path):
    site.job("alpha/a")
    site.job("alpha/busy", after=["alpha/a"])
    for key in "kept", "cancelled":
        site.client.trigger("alpha/busy", at=at(9), key=key)
    restore = back_up(site, tmp_path)
    site.client.cancel_by_key("alpha/busy", "cancelled")
    site(f"job apply {PRUNE} --yes --allow-empty", stdin=WRONG_FILE)
    site.job("alpha/a", description="newer")
    index = site.state.index
    site(restore)
    site(f"{restore} --timers")
    assert site.state.index == index
    site(f"{restore} --resume")
    busy = site.client.get_job("alpha/busy")
    assert (busy.paused, busy.after[0].job, busy.active_run_count) == (False, "alpha/a", 1)


def test_future_timers_return_once_and_give_way_to_newer_ones(site, tmp_path):
    client, job = site.client, "alpha/remind"
    site.job(job, payload=Job.json(text="hi"), params=[Param("n", "INTEGER", default=0)])
    past = client.trigger(job, at=at(1))
    client.trigger(job, at=at(5), request_id="plain", params={"n": 7}, args={"to": "x"})
    for key in "same", "moved", "cancelled":
        client.trigger(job, at=at(6), key=key)
    restore = back_up(site, tmp_path)
    delete_all(site)
    site.advance(at(2))
    assert list(site.json(f"{restore} --timers", 1)["refused"]) == [job]
    assert site.json(restore)["lostRuns"] == [past.name]
    assert not client.get_job(job).active_run_count
    client.trigger(job, at=at(7), key="moved")
    assert "cancellations are unknown" in site(f"{restore} --timers").stderr
    client.cancel_by_key(job, "cancelled")
    assert not site.json(f"{restore} --timers")["changes"]
    site(f"{restore} --resume")
    site.advance(at(8))
    assert [ctx.due_time for ctx in site.ran(job)] == [at(5), at(6), at(7)]
    ctx, arguments = site.calls[0]
    assert (ctx.params["n"], arguments["to"], arguments["text"]) == (7, "x", "hi")
    assert client.get_by_key(job, "same").due_time == at(6)


def test_a_timer_returns_with_its_own_values_and_the_defaults_of_the_saved_job(site, tmp_path):
    client, job = site.client, "alpha/remind"
    site.job(job, params=[Param(name, "INTEGER", default=1) for name in ("own", "edited", "lost")])
    client.trigger(job, at=at(5), key="timer", params={"own": 1})
    edited = [Param(name, "INTEGER", default=2) for name in ("own", "edited")]
    client.update_job(job, params=[*edited, Param("lost", "INTEGER")])
    restore = back_up(site, tmp_path)
    delete_all(site)
    site(restore)
    site(f"{restore} --timers")
    assert client.get_by_key(job, "timer").params == {"own": "1", "edited": "2", "lost": "1"}


def test_an_application_still_owns_its_jobs(site, tmp_path):
    worker = Worker(app="shop")
    worker.job(name="alpha/tidy", every="1d")(tidy)
    worker.sync(site.client)
    restore = back_up(site, tmp_path)
    delete_all(site)
    assert "does not declare: shop" in site(restore).stderr
    assert worker.sync(site.client).unchanged == ("alpha/tidy",)
    assert site.client.get_job("alpha/tidy").held


def tidy():
    pass


def test_a_refused_job_does_not_stop_the_others(site, tmp_path):
    site.job("bravo/input", "0 1 * * *")
    site.job("alpha/a", "0 2 * * *", needs=["bravo/input"])
    site.job("alpha/b", after=["alpha/a"])
    restore = back_up(site, tmp_path)
    delete_all(site)
    site.job("bravo/input")
    assert list(site.json(restore, 1)["refused"]) == ["alpha/a"]
    site.job("bravo/input", "0 1 * * *")
    assert [each["name"] for each in site.json(restore)["changes"]] == ["alpha/a"]


def test_bad_input_changes_nothing(site, tmp_path):
    job = site.job("alpha/a")
    file = site.backup(tmp_path)
    delete_all(site)
    restore, data = f"backup restore-jobs {file} --yes --namespace", file.read_bytes()
    assert "no job in namespace alfa" in site(f"{restore} alfa", 1).stderr
    site(f"{restore} alpha/a", 2)
    site(f"{restore} alpha --timers --resume", 2)
    for damaged in b"", b"job: a\n", data[:-9], data[:200] + b"xx" + data[202:], bundle.MAGIC:
        file.write_bytes(damaged)
        site(f"{restore} alpha", 1)
    for count, anchor in (0, at(9)), (-1, at(0)):
        with pytest.raises(InvalidArgument):
            site.client.restore_job(replace(job, occurrence_run_count=count), anchor_time=anchor)
    assert not list(site.client.list_jobs())


RELEASED = [
    each for name in ("backup.snapshot", "s*ed.tar.gz") for each in DATA.glob(f"release-*/{name}")
]


@pytest.mark.slow
@pytest.mark.parametrize(
    "file", sorted(RELEASED), ids=lambda file: f"{file.parent.name}-{file.name}"
)
def test_every_job_in_the_backup_of_a_release_comes_back(file, tmp_path):
    if file.suffix == ".gz":
        with tarfile.open(file) as archive:
            file = tmp_path / "backup.tocsin"
            file.write_bytes(archive.extractfile(file.name).read())
    states = [load_part(part) for part in bundle.parts(file)]
    old = {job.name: job for state in states for job in state.jobs.values() if not job.deleted}
    now = datetime.fromtimestamp(max(state.time_ms for state in states) // 1_000 + 1, UTC)
    # Some fixtures were written without the API, which has never accepted such an offset.
    invalid = {n for n, job in old.items() if any(e.offset_ms % 1_000 for e in job.spec.needs)}
    # Nor has it accepted a timeout or a timer of more than 366 days.
    invalid |= {n for n, job in old.items() if job.spec.needs_timeout_ms > 366 * DAY_MS}
    # Nor a subscription to successes that forbids overlap.
    successes = (name for state in states for name in state.successes.subscriptions & old.keys())
    invalid |= {name for name in successes if old[name].spec.overlap != "allow"}
    # Nor `in_order` without a concurrency key.
    in_order = (name for name, job in old.items() if job.spec.overlap == "in_order")
    invalid |= {name for name in in_order if not old[name].spec.concurrency_key}
    last_ms = (now + timedelta(days=366)).timestamp() * 1_000
    runs = (run for state in states for run in state.runs.values() if run.is_for_later(last_ms))
    too_far = {run.job.partition("/")[0] for run in runs}
    with Cluster.embedded(now=now) as cluster, cluster.sync_client() as client:
        site = Site(cluster, client)
        for namespace in sorted({name.partition("/")[0] for name in old}):
            restore = f"backup restore-jobs {file} --namespace {namespace} --yes"
            site(restore, int(any(name.startswith(f"{namespace}/") for name in invalid)))
            site(f"{restore} --timers", int(namespace in too_far))
        assert old
        assert {name: kept(job) for name, job in site.state.jobs.items()} == {
            name: kept(job) for name, job in old.items() if name not in invalid
        }


def kept(job):
    spec = structs.replace(job.spec, calendars=(), schedules=job.spec.written_schedules)
    return spec, job.anchor_time_ms, job.run_count


def with_timers(site, folder, keys):
    """Deletes a job with a timer for each key, and returns the command that brings it back."""
    site.job("alpha/remind", overlap_policy="ALLOW", keep_runs=1)
    for key in keys:
        site.client.trigger("alpha/remind", key=key, at=at(20), args={"timer": key})
    restore = back_up(site, folder)
    delete_all(site)
    site.advance(5)
    return restore


def sent(site):
    site.advance(at(21))
    return sorted(str(arguments["timer"]) for _, arguments in site.calls if "timer" in arguments)


@pytest.mark.parametrize("by_deploy", [False, True])
def test_a_key_that_was_used_or_cancelled_stays_so_after_its_runs_are_gone(
    site, tmp_path, by_deploy
):
    client, job = site.client, "alpha/remind"
    restore = with_timers(site, tmp_path, ["used", "never set", "cancelled", None, "untouched"])
    site.job(job, overlap_policy="ALLOW", keep_runs=1) if by_deploy else site(restore)
    client.cancel_by_key(job, "never set")
    for key in "used", "other":
        client.trigger(job, key=key, ignore_pause=True)
        site.advance(5)
    (change,) = site.json(f"{restore} --timers")["changes"]
    assert change["detail"].startswith("3,")
    client.cancel_by_key(job, "cancelled")
    client.cancel_runs([run.name for run in client.list_runs(job) if not run.key])
    for _ in range(2):
        client.trigger(job, ignore_pause=True)
        site.advance(5)
    assert {run.key for run in client.list_runs(job)} == {"", "untouched"}
    assert not site.json(f"{restore} --timers")["changes"]
    site(f"{restore} --resume")
    assert sent(site) == ["untouched"]


def test_a_key_that_is_cancelled_after_the_plan_stays_cancelled(site, tmp_path, monkeypatch):
    restore = with_timers(site, tmp_path, ["a", "b"])
    site(restore)
    site(f"{restore} --resume")
    review = "tocsin_node.cli.restore_jobs._review"
    monkeypatch.setattr(review, lambda *_, **__: site.client.cancel_by_key("alpha/remind", "a"))
    site(f"{restore} --timers")
    assert sent(site) == ["b"]


def test_timers_whose_keys_may_have_been_used_need_an_option(site, tmp_path, monkeypatch):
    monkeypatch.setattr("tocsin_node.core.store.used_keys.KEYS_MAX", 1)
    restore = with_timers(site, tmp_path, ["a", "b"])
    site(restore)
    site.client.cancel_by_key("alpha/remind", ["a", "other"])
    done = site.json(f"{restore} --timers", 1)
    assert not done["changes"]
    assert "--include-unknown" in done["refused"]["1 timer of alpha/remind"]
    site(f"{restore} --timers --include-unknown")
    site(f"{restore} --resume")
    assert sent(site) == ["b"]


def test_restored_timers_wait_for_the_resume_and_outlast_any_skip(site, tmp_path):
    restore = with_timers(site, tmp_path, ["a", None])
    site(restore)
    site(f"{restore} --timers")
    site(f"{restore} --resume")
    site("job pause alpha/remind --hold")
    assert sent(site) == []
    site("job resume alpha/remind --skip")
    site.advance(5)
    assert len(site.calls) == 2


def test_restored_timers_get_the_current_args_and_command(site, tmp_path):
    def define(version):
        site.job("alpha/call", payload=Job.json(host=version))
        site(f"job create alpha/shell --update --command {version} --env HOST={version}")

    define("first")
    site.client.trigger("alpha/call", key="k", at=at(20), args={"n": 1})
    site.client.trigger("alpha/shell", key="k", at=at(20), env={"N": "1"})
    define("second")
    restore = back_up(site, tmp_path)
    delete_all(site)
    site.advance(5)
    site(restore)
    define("third")
    site(f"{restore} --timers")
    call, shell = (
        json.loads(site.client.get_by_key(f"alpha/{name}", "k").payload)
        for name in ("call", "shell")
    )
    assert call == {"host": "third", "n": 1}
    assert (shell["command"], shell["env"]) == ("third", {"HOST": "third", "N": "1"})


def test_the_last_step_gives_a_paused_job_its_own_pause_back(site, tmp_path):
    client, options = (
        site.client,
        {"plain": "", "until": "--until 2027-03-01T05:30Z", "paused-again": ""},
    )
    options |= {"held": "--hold --until 2027-03-01T05:30Z", "ended": "--until 2027-03-01T01:30Z"}
    for name, given in options.items():
        site.job(f"alpha/{name}")
        site(f"job pause --schedule-only alpha/{name} --note ann {given}")

    def pauses():
        jobs = client.list_jobs("alpha")
        return {job.name[6:]: (job.paused_by, job.held, job.resume_time) for job in jobs}

    before, restore = pauses(), back_up(site, tmp_path)
    delete_all(site)
    site.advance(5)
    site(restore)
    site("job pause alpha/paused-again --hold")
    site.advance(at(2))
    assert set(pauses().values()) == {("PERSON", True, None)}
    assert [len(site.json(f"{restore} --resume")["changes"]) for _ in range(2)] == [4, 0]
    site.advance(5)
    ended = {"ended": (None, False, None), "paused-again": ("PERSON", True, None)}
    assert pauses() == before | ended
    site.advance(at(6))
    assert {name for name, (cause, *_) in pauses().items() if cause} == {"plain", "paused-again"}


def test_timers_that_come_due_between_the_steps_are_not_lost(site, tmp_path):
    restore = with_timers(site, tmp_path, ["a", None])
    site(restore)
    assert sent(site) == []
    assert site.json(f"{restore} --timers")["lostRuns"] == []
    site.advance(5)
    assert not site.calls
    assert not site.json(f"{restore} --timers")["changes"]
    site(f"{restore} --resume")
    site.advance(5)
    assert not site.json(f"{restore} --timers")["changes"]
    assert sorted(str(arguments["timer"]) for _, arguments in site.calls) == ["None", "a"]


ORDERED = """
job: alpha/{name}
handler: work
params: {{account: {{}}, number: {{type: integer}}}}
concurrency_key: account-{{{{param.account}}}}
overlap: in_order
"""


def test_the_timers_of_a_concurrency_key_return_in_their_order(site, tmp_path):
    jobs = "alpha/post", "alpha/refund"
    file = "---".join(ORDERED.format(name=job.removeprefix("alpha/")) for job in jobs)
    site("job apply -f - --yes", stdin=file)
    site("job diff -f -", stdin=site("job export alpha/post").stdout)
    for job in jobs:
        site.client.pause_job(job, hold=True)
    for number in range(24):  # The first half is due, but held, at the backup.
        params = {"account": "acme", "number": number}
        site.client.trigger(jobs[number % 2], params=params, at=at(1 if number < 12 else 5))
    site.advance(at(2))
    restore = back_up(site, tmp_path)
    delete_all(site)
    for step in "", "--timers", "--resume":
        site(f"{restore} {step}")
    for job in reversed(jobs):
        site(f"job resume {job}")
    site.advance(at(6))
    assert [ctx.params["number"] for ctx, _ in site.calls] == list(range(24))
