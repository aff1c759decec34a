"""Every destructive command and RPC reports the timers, failed runs and archived runs that go.

A new command or writing RPC fails `test_every_command_and_writing_rpc_is_classified` until it is
listed here. If it can take any of those three, give it a row in `DESTRUCTIVE`.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

import click
import pytest

from tests.cli.test_command_mistakes import commands
from tests.support.losses import KEPT_FILE, KEYS, site  # noqa: F401
from tocsin import InvalidArgument, Job, Losses, Trigger, Worker
from tocsin._losses import losses_json
from tocsin.cli import _plan, cli, worker_run
from tocsin.cli._options import Settings
from tocsin.client import _history
from tocsin.errors import ApiError
from tocsin.v1 import job_pb2
from tocsin_node.archive.archive import Archive
from tocsin_node.archive.records import Coverage, TimedOut, Unavailable
from tocsin_node.cli import _dev_source
from tocsin_node.cli._dev_source import LOADED, Source
from tocsin_node.core.model import Run
from tocsin_node.service.jobs import _losses
from tocsin_node.service.methods import METHODS, Effect

# ruff: noqa: F811

PRUNE = "-f - --prune --namespace red"
TIMER = "red/busy/manual-k0busy"
APP = {"tocsin.app": "shop"}


async def nothing(site): ...


async def owned(site):
    await site.label(APP, "red/busy", "red/idle", "red/kept")


async def dismissed(site):
    """A deploy deletes a job's failed runs only once they are written off."""
    await owned(site)
    site.tocsin("job dismiss red/idle")


async def pruned(site):
    for name in "red/idle", "red/ops":
        site.tocsin(f"job dismiss {name}")
    site.tocsin(f"job apply {PRUNE} --yes")


async def imported(site):
    site.tocsin("crontab import - --prefix a --namespace red --tz UTC", "@yearly old\n")
    (job,) = [job async for job in site.client.list_jobs() if job.labels]
    await site.label(job.labels, "red/busy", "red/idle")
    site.tocsin("job dismiss red/idle")


class Case(NamedTuple):
    """A command, the timers, failed runs and archived runs that it takes, and its plan's option."""

    line: str
    expected: tuple[int, int, int]
    plan: str | None = "--dry-run"
    prepare: Callable = nothing
    stdin: str = KEPT_FILE
    code: int = 0


CRONTAB = "- --prefix a --namespace red --tz UTC --prune"
DESTRUCTIVE = {
    "job delete": [
        Case("red/busy red/idle --cancel-running --yes", (3, 4, 0)),
        Case("red/busy red/idle --cancel-running --yes --erase", (3, 4, 10)),
        Case("--filter namespace=red --yes", (0, 6, 0)),
        Case("--filter namespace=red --yes --cancel-running --erase", (3, 8, 20)),
        Case("red/idle --erase", (0, 0, 5), prepare=pruned),
    ],
    "job apply": [
        Case(f"{PRUNE} --yes", (0, 0, 0)),
        Case(f"{PRUNE} --yes --all-owners", (0, 2, 0), prepare=dismissed),
    ],
    "job sync": [
        Case("shop_app:worker", (0, 0, 0), prepare=owned),
        Case("shop_app:worker", (0, 2, 0), prepare=dismissed),
    ],
    "crontab import": [Case(CRONTAB, (0, 2, 0), prepare=imported, stdin="@daily new\n")],
    "import crontab": [Case(CRONTAB, (0, 2, 0), prepare=imported, stdin="@daily new\n")],
    "notification delete": [
        Case("red/ops", (0, 2, 0), plan=None),
        Case("red/ops --erase", (0, 2, 5), plan=None),
    ],
    "access offboard": [
        Case("red --yes", (3, 8, 20)),
        Case("red --yes", (3, 4, 20), prepare=pruned),
        Case("red --yes --keep-jobs", (0, 0, 0)),
    ],
    "run cancel": [
        Case("--filter '*' --yes", (3, 0, 0)),
        Case("--filter key=k1 --job red/busy", (1, 0, 0)),
        Case("red/busy --key k0 --key k2 --key k2 --key none", (2, 0, 0), plan=None),
        Case(f"{TIMER} red/busy/manual-none", (1, 0, 0), plan=None, code=3),
    ],
}
# These are destructive too, and need a test of their own.
TESTED_APART = {
    "dev": "test_dev_counts_for_a_job_that_left_its_files",
    "worker run": "test_a_sync_to_a_dev_node_counts_the_timers_that_it_cancels",
    "EraseHistory": "test_erasing_a_namespaces_history_takes_what_was_counted",
    "job trigger": "test_a_trigger_says_that_it_replaced_a_timer",
    "cluster resume": "tests/cli/test_skip_until.py",
    "SkipHandled": "tests/cli/test_skip_until.py",
}
# These delete, cancel or skip something else. The last line of each is the command.
SPARING = {
    "job resume": ["job pause red/busy --hold", "job resume red/busy --skip"],
    "job backfill": ["job backfill red/busy --cancel"],
    "job dismiss": ["job dismiss red/busy"],
    "job reconcile": ["job update red/busy --priority 9", "job reconcile red/"],
    "queue delete": ["queue pause default", "queue delete default"],
    "namespace delete": ["namespace pause red", "namespace delete red"],
    "calendar delete": ["calendar apply -f -", "calendar delete red/days"],
}
# These never delete, cancel or skip a run that a cluster has, apart from its limits on history.
HARMLESS = {
    "": "logs login logout whoami doctor up node web restore demo verify completion",
    "job": """audit create diff edit explain export get graph grid history list occurrences pause
        preview repair update validate""",
    "run": "export get list output reschedule retry wait watch",
    "worker": "all celery drain http kubernetes list notify shell",
    "calendar": "apply get list preview",
    "notification": "create get list test",
    "queue": "demand get list pause resume set",
    "namespace": "get list pause resume set usage",
    "host": "list remove",
    "fence": "advance get",
    "import": "celery celery-rows check kubernetes pause systemd",
    "token": "create list reactivate revoke",
    "session": "end list",
    "credentials": "connection refresh",
    "access": "apply export grant log onboard plan",
    "cluster": "backup init status",
    "cluster clock": "trust",
    "cluster leader": "transfer",
    "cluster member": "add list remove",
    "cluster tzdata": "apply plan status",
    "cluster upgrade": "finalize",
    "config": "show validate",
    "certs": "create issue renew rotate trust",
    "shard": "abort add balance find list move moves remove",
    "backup": "check extract merge restore-jobs",
}

# For each destructive RPC: the arguments of its plan, CountLosses, the call, and what it takes.
DESTRUCTIVE_RPCS = {
    "DeleteJob": (
        {"jobs": ["red/busy"]},
        lambda client: client.delete_job(
            "red/busy", cancel_active_runs=True, keep_archived_runs=False
        ),
        (3, 2, 5),
    ),
    "CancelRuns": ({"runs": [TIMER]}, lambda client: client.cancel_runs([TIMER]), (1, 0, 0)),
    "CancelByKey": (
        {"jobs": ["red/busy"], "keys": ["k0", "k1"]},
        lambda client: client.cancel_by_key("red/busy", ["k0", "k1"]),
        (2, 0, 0),
    ),
}
# The commands of `SPARING` and `job trigger` call these.
SPARING_RPCS = """ResumeJob CancelBackfill DismissFailures DeleteQueue DeleteCalendar
    TriggerJob TriggerJobLater TriggerJobs StreamTriggers ReconcileRuns"""
HARMLESS_RPCS = """CreateJob UpdateJob ApplyJobs PauseJob BackfillJob RetryRuns
    RescheduleRun Session RemoveHost DrainWorker UpdateQueue PauseQueue ResumeQueue CreateCalendar
    UpdateCalendar AdvanceFence TransferLeadership FinalizeUpgrade AddMember RemoveMember TrustClock
    ApplyTzdata ApplyAccess RevokeToken OpenSession CloseSession SignIn EndSessions AddShard
    RemoveShard MoveNamespaces AbortMove RepairUndone Park"""


def test_every_command_and_writing_rpc_is_classified():
    found = [" ".join(path) for path, each in commands(cli) if not isinstance(each, click.Group)]
    found += [m.name.partition("/")[2] for m in METHODS.values() if m.effect is Effect.WRITE]
    harmless = [
        f"{group} {own}".strip() for group, all_ in HARMLESS.items() for own in all_.split()
    ]
    listed = [*DESTRUCTIVE, *TESTED_APART, *SPARING, *harmless, *DESTRUCTIVE_RPCS]
    assert sorted(found) == sorted([*listed, *SPARING_RPCS.split(), *HARMLESS_RPCS.split()])
    assert all(name in globals() for name in TESTED_APART.values() if "/" not in name)


def reported(data):
    """The sum of all `losses` in a JSON result."""
    if isinstance(data, dict) and KEYS[0] in data:
        return tuple(data[key] for key in KEYS)
    if isinstance(data, dict):
        data = [value for key, value in data.items() if key != "atStake"]
    parts = map(reported, data) if isinstance(data, list) else ()
    return tuple(map(sum, zip((0, 0, 0), *parts, strict=True)))


def printed(text):
    """The counts in a text: the total if it has one, and otherwise the sum of its lines."""
    text = re.sub(r"keeping \d+ archived run|(retire|unfinished).*", "", text)
    totals = re.findall(r"(?:\d+ jobs?, with|this deletes) .*", text)
    text = totals[0] if totals else text
    nouns = "future timer", "failed run", "archived run"
    return tuple(sum(map(int, re.findall(rf"(\d+) {noun}", text))) for noun in nouns)


async def effect(site, before):
    return tuple(len(old - new) for old, new in zip(before, await site.census(), strict=True))


@pytest.mark.parametrize("output", ["json", "text"])
@pytest.mark.parametrize(
    ("command", "case"),
    [(command, case) for command, cases in DESTRUCTIVE.items() for case in cases],
    ids=lambda value: getattr(value, "line", value),
)
async def test_a_commands_plan_and_result_equal_its_effect(site, command, case, output):
    def counts(options, code):
        line = f"{command} {case.line} {options}"
        if output == "json":
            return reported(site.json(line, case.stdin, code))
        result = site.tocsin(line, case.stdin, code)
        return printed(re.sub(r"(?m)^plan: .*", "", result.output))

    await case.prepare(site)
    before = await site.census()
    with site.application():
        if case.plan:
            assert counts(case.plan, 0) == case.expected
            assert await site.census() == before
        assert counts("", case.code) == case.expected
    assert await effect(site, before) == case.expected


@pytest.mark.parametrize("rpc", DESTRUCTIVE_RPCS)
async def test_an_rpcs_plan_equals_its_effect(site, rpc):
    arguments, call, expected = DESTRUCTIVE_RPCS[rpc]
    before = await site.census()
    (plan,) = (await site.client.count_losses(**arguments)).values()
    await call(site.client)
    assert reported(losses_json(plan)) == await effect(site, before) == expected


@pytest.mark.parametrize("command", SPARING)
async def test_other_removals_take_no_timer_failed_run_or_archived_run(site, command):
    before = await site.census()
    for line in SPARING[command]:
        site.tocsin(line, "name: red/days\n")
    assert line.startswith(command)
    assert await effect(site, before) == (0, 0, 0)


async def test_erasing_a_namespaces_history_takes_what_was_counted(site):
    for name in await site.names():
        await site.client.delete_job(
            f"red/{name}", cancel_active_runs=True, keep_archived_runs=True
        )
    before = await site.census()
    plan = (await site.client.count_losses(["red/"]))["red/"]
    assert await site.client.erase_history("red")
    assert reported(losses_json(plan)) == await effect(site, before) == (0, 0, 23)


async def test_a_trigger_says_that_it_replaced_a_timer(site):
    result = site.tocsin("job trigger red/busy --key k0 --delay 1h")
    assert "replaced the waiting run of this key" in result.stderr
    assert len((await site.census())[0]) == 3


async def test_dev_counts_for_a_job_that_left_its_files(site, capsys, monkeypatch):
    monkeypatch.setattr(_dev_source, "grant", lambda *_: None)
    path = site.folder / "jobs.yaml"
    path.write_text("job: default/new\nhandler: work\n")  # In `red`, it would look like a rename.
    before = await site.census()
    LOADED.parent.mkdir()
    LOADED.write_text('{"red/busy": "jobs.yaml"}')
    with click.Context(cli), site.cluster.sync_client() as client:
        Source(path, None).load(client)
    assert printed(capsys.readouterr().out) == await effect(site, before) == (3, 2, 0)


async def test_a_sync_to_a_dev_node_counts_the_timers_that_it_cancels(site, capsys, monkeypatch):
    await site.label(APP, "red/busy")
    before = await site.census()
    monkeypatch.setattr(worker_run, "grant", lambda *_: None)
    settings = Settings(open_client=lambda _: site.cluster.sync_client())
    worker_run._sync_to_dev_node(Worker(app="shop"), settings)
    assert printed(capsys.readouterr().out) == await effect(site, before) == (3, 2, 0)


@pytest.mark.parametrize(
    ("line", "question"),
    [
        (
            "job delete --filter job=red/busy --cancel-running --erase",
            "delete 1 job, with 3 future timers, 2 failed runs and 5 archived runs?",
        ),
        (
            "job delete red/busy --cancel-running --erase",
            "delete red/busy anyway, with 3 future timers, 2 failed runs and 5 archived runs?",
        ),
        (
            "job delete red/idle",
            "would be lost; delete red/idle anyway, with 2 failed runs, keeping 5 archived runs?",
        ),
        ("run cancel --filter '*'", "cancel 3 runs, including 3 future timers?"),
        (f"job apply {PRUNE}", "Apply this plan?"),
        (
            "access offboard red",
            "Apply this plan, which deletes 3 future timers, 8 failed runs and 20 archived runs?",
        ),
    ],
)
async def test_a_question_has_the_counts(site, monkeypatch, line, question):
    def decline(text, **_):
        asked.append(text)
        raise click.Abort

    asked = []
    await site.client.apply_job(Job(name="blue/next", handler="work", after=["red/busy"]))
    monkeypatch.setattr(_plan._output, "confirm", decline)
    before = await site.census()
    site.tocsin(line, code=130)
    assert asked[0].endswith(question)
    assert await site.census() == before


async def test_a_prune_names_what_each_job_keeps_or_loses(site):
    site.tocsin("job dismiss red/idle")
    kept = "until its work is done, keeping 3 future timers and 2 failed runs"
    plan = site.tocsin(f"job diff {PRUNE}", code=9).stdout
    assert f"- red/busy: retired {kept}" in plan
    assert "- red/idle, with 2 failed runs, keeping 5 archived runs" in plan
    assert reported(site.json(f"job diff {PRUNE}", code=9)) == (0, 2, 0)
    errors = site.tocsin(f"job apply {PRUNE} --yes").stderr
    assert "plan: delete red/idle, with 2 failed runs, keeping 5 archived runs" in errors
    assert f"plan: retire red/busy {kept}" in errors


@pytest.mark.parametrize("arguments", ["red/idle", "red/busy --cancel-running"])
async def test_without_a_terminal_a_deletion_that_loses_work_needs_yes(site, arguments):
    before = await site.census()
    assert "pass --yes" in site.tocsin(f"job delete {arguments}", code=2).stderr
    assert await site.census() == before


async def test_a_deletion_that_loses_no_work_does_not_ask(site):
    site.tocsin("job dismiss red/idle")
    site.tocsin("job delete red/idle")
    assert "idle" not in await site.names()


async def test_the_advice_for_a_job_that_a_person_paused_counts_and_works(site):
    site.tocsin("job pause --schedule-only red/busy")
    warnings = site.tocsin(f"job apply {PRUNE} --yes").stderr
    advice = re.search(r"to remove it, with 3 future timers, run: tocsin (.*)", warnings)[1]
    site.tocsin(f"{advice} --yes")
    assert "busy" not in await site.names()


@pytest.mark.parametrize("option", ["", "--dry-run"])
async def test_a_refused_deletion_says_what_forcing_it_would_take(site, option):
    before = await site.census()
    assert printed(site.tocsin(f"job delete red/busy {option}", code=4).stderr) == (3, 2, 0)
    site.tocsin(f"job delete red/none {option}", code=3)
    assert await site.census() == before


async def test_only_future_timers_count_and_a_retried_run_counts_once(site):
    await site.client.pause_queue("default")
    await site.client.trigger("red/busy", delay="1s")
    await site.client.trigger("red/busy")
    await site.cluster.advance(2)
    found = await site.client.cancel_matching("*", validate_only=True)
    assert (found.matched_count, found.timer_count) == (5, 3)
    assert (await site.client.count_losses("red/busy"))["red/busy"].timer_count == 3
    await site.client.resume_queue("default")
    await site.client.retry_matching("state=FAILED", "red/idle")
    await site.cluster.advance(2)
    assert (await site.client.count_losses("red/idle"))["red/idle"].archived_run_count == 5
    for _ in range(2):  # A repeat has the same answer.
        assert (await site.client.cancel_matching("*", request_id="same")).timer_count == 3


async def test_counting_a_job_visits_none_of_its_timers(site, monkeypatch):
    await site.client.trigger_many([Trigger("red/busy", delay="9d")] * 1_500)
    monkeypatch.delattr(Run, "is_for_later")
    monkeypatch.setattr(_history, "COUNTED_AT_ONCE", 2)
    found = await site.client.count_losses(["red/busy", "red/", "red/idle", "none", "r/"])
    assert [each.timer_count for each in found.values()] == [1_503, 1_503, 0, 0, 0]
    assert str(found["red/"]) == "1,503 future timers, 8 failed runs and 20 archived runs"


@pytest.mark.parametrize("error", [TimedOut, Unavailable])
async def test_an_archive_that_cannot_answer_gives_unknown(site, monkeypatch, error):
    async def fail(*_):
        raise error("broken")

    monkeypatch.setattr(Archive, "query", fail)
    result = site.tocsin("job delete red/idle --yes --erase -o json")
    assert "with 2 failed runs and an unknown number of archived runs" in result.stderr
    assert '"archivedRunCount": null' in result.stdout
    site.tocsin("job dismiss red/ops")
    assert "keeping an unknown number" in site.tocsin(f"job diff {PRUNE}", code=9).stdout


async def test_a_gap_or_a_long_history_gives_a_lower_bound(site, monkeypatch):
    async def coverage(*_):
        return Coverage(0, 0, [(1, 2)])

    with monkeypatch.context() as patch:
        patch.setattr(_losses, "ROWS_MAX", 4)
        assert "at least 4 archived runs" in site.tocsin("job delete red/ops --dry-run").stderr
    monkeypatch.setattr(Archive, "coverage", coverage)
    found = await site.client.count_losses(["red/idle", "red/none"])
    assert found["red/idle"] == Losses(
        failed_run_count=2, archived_run_count=5, is_lower_bound=True
    )
    assert found["red/none"].archived_run_count is None


@pytest.mark.parametrize(
    "request_",
    [
        {"relative_names": ["a"]},
        {"parent": "red/a", "relative_names": ["a"]},
        {"parent": "red"},
        {"parent": "red", "relative_names": ["", ""]},
        {"parent": "red", "relative_names": list(map(str, range(1_001)))},
        {"parent": "red", "relative_names": ["a", "b"], "keys": ["k"]},
        {"parent": "red", "relative_names": ["a"], "keys": ["k"] * 1_001},
    ],
)
async def test_a_bad_request_is_refused(site, request_):
    request = job_pb2.CountLossesRequest(**request_)
    with pytest.raises(InvalidArgument):
        await site.client._pool.call(lambda s: s.jobs.CountLosses, request, within=9)


async def test_a_node_without_the_count_gives_unknown(site, monkeypatch):
    def missing(*_, **__):
        raise ApiError("Method not found!")

    monkeypatch.setattr("tocsin.Client.count_losses", missing)
    assert site.json("run cancel red/busy --key k0")["losses"]["timerCount"] is None
    text = site.tocsin("job delete red/busy --cancel-running --yes").stderr
    assert "with 2 future timers, 2 failed runs and an unknown number of archived runs" in text
