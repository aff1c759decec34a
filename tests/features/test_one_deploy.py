"""Every source of a deploy treats a situation in the same way, in a dry run and for real."""

import json
import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import click
import pytest
from click.testing import CliRunner

from tocsin import Job, SyncError, Worker
from tocsin.cli import cli, worker_run
from tocsin.cli._options import Settings
from tocsin.testing import Cluster
from tocsin_node.cli import _dev_source

HOURLY, DAILY = "0 * * * *", "0 3 * * *"
STOPS = "is a scheduled job that is no longer defined, so it stops running"


class Deployed(NamedTuple):
    is_accepted: bool
    output: str

    def lines(self, kind, text):
        lines = self.output.splitlines()
        return [line for line in lines if line.startswith(f"{kind}: ") and text in line]


class Team:
    """Deploys jobs, which are cron expressions by name, to the namespace `shop`."""

    def __init__(self, cluster, client):
        self.cluster, self.client = cluster, client

    def invoke(self, command, words=(), stdin=None, accepted=(0,)):
        settings = Settings(open_client=lambda _: self.cluster.sync_client())
        result = CliRunner().invoke(command, words, stdin, obj=settings, catch_exceptions=False)
        return Deployed(result.exit_code in accepted, result.output)

    def sync(self, jobs, *, dry_run, force=False):
        try:
            report = application(jobs).sync(self.client, dry_run=dry_run, force=force)
            return Deployed(True, str(report))
        except SyncError as error:
            return Deployed(False, str(error))

    def apply(self, jobs, *, dry_run, force=False):
        line = "job apply -f - --prune --namespace shop --yes" + " --dry-run" * dry_run
        line += " --force" * force
        return self.invoke(cli, shlex.split(line), job_file(jobs))

    def diff(self, jobs, *, dry_run):
        if not dry_run:
            return self.apply(jobs, dry_run=False)
        line = "job diff -f - --prune --namespace shop"
        return self.invoke(cli, shlex.split(line), job_file(jobs), accepted=(0, 9))

    def crontab(self, jobs, *, dry_run):
        line = "crontab import - --tz UTC --namespace shop --prune" + " --dry-run" * dry_run
        text = "".join(f"{cron} /bin/echo {name}\n" for name, cron in jobs.items())
        return self.invoke(cli, shlex.split(line), text)

    def dev(self, jobs, *, dry_run):
        path = Path("jobs.json")
        path.write_text(job_file(jobs))
        return self.invoke(
            click.command()(lambda: _dev_source.Source(path, None).load(self.client))
        )

    def dev_code(self, jobs, *, dry_run):
        @click.command()
        @click.pass_obj
        def start(settings):
            worker_run._sync_to_dev_node(application(jobs), settings)

        try:
            return self.invoke(start)
        except SyncError as error:
            return Deployed(False, str(error))

    def stored(self):
        return {job.name: job.etag for job in self.client.list_jobs()}

    def name_of(self, word):
        jobs = self.client.list_jobs()
        (name,) = (job.name for job in jobs if word in job.name or word.encode() in job.payload)
        return name


def application(jobs):
    worker = Worker(app="shop", namespace="shop")
    for name, cron in jobs.items():
        worker.job(name, cron=cron, handler=name)(lambda: None)
    return worker


def job_file(jobs):
    documents = [
        {"job": f"shop/{name}", "handler": name, "cron": cron} for name, cron in jobs.items()
    ]
    return json.dumps(documents)


@pytest.fixture
def team(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _dev_source.LOADED.parent.mkdir()
    monkeypatch.setattr(_dev_source, "grant", lambda *_: None)  # The cluster has no access control.
    monkeypatch.setattr(worker_run, "grant", lambda *_: None)
    with Cluster.embedded(now="2027-01-01T00:30:00Z") as cluster, cluster.sync_client() as client:
        yield Team(cluster, client)


class Way:
    """One source, in a dry run or for real."""

    def __init__(self, team, source, dry_run):
        self._team, self._deploy, self._dry_run = team, getattr(team, source), dry_run

    def prepare(self, **jobs):
        assert self._deploy(jobs, dry_run=False).is_accepted

    def deploy(self, **jobs):
        """Checks that the jobs change exactly if a real deploy is accepted."""
        before = self._team.stored()
        deployed = self._deploy(jobs, dry_run=self._dry_run)
        has_changed = self._team.stored() != before
        assert has_changed == (deployed.is_accepted and not self._dry_run), deployed.output
        return deployed


WAYS = "sync", "sync dry", "apply", "apply dry", "diff dry", "crontab", "crontab dry", "dev"


@pytest.fixture(params=WAYS)
def way(request, team):
    source, _, dry = request.param.partition(" ")
    return Way(team, source, dry_run=bool(dry))


def follow(team, upstream, name):
    labels = {"tocsin.owner": "user"}
    team.client.apply_job(Job(name=name, handler="report", after=[upstream], labels=labels))


def test_removing_a_job_with_a_follower_in_its_namespace_is_refused(team, way):
    way.prepare(load=HOURLY, other=DAILY)
    follow(team, team.name_of("load"), "shop/report")
    deployed = way.deploy(other=DAILY)
    assert not deployed.is_accepted
    assert "but shop/report runs after it" in deployed.output


def test_a_follower_in_another_namespace_gets_a_warning(team, way):
    way.prepare(load=HOURLY, other=DAILY)
    load = team.name_of("load")
    follow(team, load, "elsewhere/report")
    deployed = way.deploy(other=DAILY)
    assert deployed.is_accepted
    assert deployed.lines("warning", "elsewhere/report") == [
        f"warning: this deploy removes {load}, but elsewhere/report runs after it"
    ]


def test_an_uneven_cron_step_gets_a_warning(way):
    deployed = way.deploy(odd="*/45 * * * *")
    assert deployed.is_accepted
    assert len(deployed.lines("warning", "the last interval is 15 minutes")) == 1


def test_removing_a_scheduled_job_gets_a_warning(team, way):
    way.prepare(load=HOURLY, other=DAILY)
    load = team.name_of("load")
    deployed = way.deploy(other=DAILY)
    assert deployed.is_accepted
    (warning,) = deployed.lines("warning", STOPS)
    assert warning.startswith(f"warning: {load} is")


@pytest.mark.parametrize("is_served", [False, True])
async def test_a_job_that_no_worker_serves_gets_a_note(team, way, is_served):
    if is_served:
        worker = Worker()
        for handler in "load", "shell":
            worker.add_handler(handler, lambda ctx: None)
        await team.cluster.serve(worker)
    deployed = way.deploy(load=HOURLY)
    assert deployed.is_accepted
    assert len(deployed.lines("note", "no worker offers handler")) == (not is_served)
    assert not deployed.lines("warning", "")


def test_a_deploy_to_a_paused_namespace_says_that_it_is_a_rollback(team, way):
    way.prepare(load=HOURLY, other=DAILY)
    team.client.pause_queue("default")
    assert not way.deploy(load=HOURLY, other=DAILY, more=HOURLY).lines("warning", "rollback")
    team.client.pause_queue("shop", kind="NAMESPACE")
    (warning,) = way.deploy(other="0 4 * * *").lines("warning", "rollback")
    assert "namespace shop is paused, so this deploy counts as a rollback" in warning


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("edit", [{"load": "5 * * * *"}, {"load --all": HOURLY}])
def test_an_edited_crontab_line_is_neither_a_rename_nor_a_job_that_stops(team, edit, dry_run):
    way = Way(team, "crontab", dry_run)
    way.prepare(load=HOURLY, tidy=DAILY)
    tidy = team.name_of("tidy")
    team.client.trigger(team.name_of("load"), delay="1h")
    deployed = way.deploy(**edit)
    assert deployed.is_accepted
    (warning,) = deployed.lines("warning", STOPS)
    assert tidy in warning


def test_an_edited_crontab_line_stays_paused_until_it_is_resumed(team):
    team.crontab({"load": HOURLY}, dry_run=False)
    team.client.pause_job(team.name_of("load"))
    team.crontab({"load --all": HOURLY}, dry_run=False)
    jobs = {"load --fixed": HOURLY, "tidy": DAILY}
    deployed = team.crontab(jobs, dry_run=False)
    fixed = team.name_of("fixed")
    assert f"tocsin job resume {fixed}" in deployed.output
    assert "no changes" in team.crontab(jobs, dry_run=False).output
    running = [job.name for job in team.client.list_jobs() if not job.paused]
    assert running == [team.name_of("tidy")]
    team.client.resume_job(fixed)
    team.crontab(jobs, dry_run=False)
    assert not team.client.get_job(fixed).paused
    team.crontab({"load --faster": HOURLY, "tidy": DAILY}, dry_run=False)
    assert not team.client.get_job(team.name_of("faster")).paused


def test_a_partial_import_keeps_the_job_of_a_line_whose_edit_the_cluster_refuses(team):
    Way(team, "crontab", dry_run=False).prepare(load=HOURLY)
    before = team.stored()
    line = "crontab import - --tz UTC --namespace shop --prune --partial --lease 1ms"
    deployed = team.invoke(cli, shlex.split(line), f"{DAILY} /bin/echo load\n")
    assert deployed.lines("warning", "no job is pruned")
    assert team.stored() == before


def test_applying_an_export_does_not_bring_back_a_job_that_a_sync_retired(team):
    team.sync({"load": HOURLY, "other": DAILY}, dry_run=False)
    team.client.trigger("shop/load", delay="1h")
    team.sync({"other": DAILY}, dry_run=False)
    exported = team.invoke(cli, ["job", "export"]).output
    assert "shop/load" in exported
    assert team.invoke(cli, ["job", "apply", "-f", "-"], exported).is_accepted
    assert team.client.get_job("shop/load").retired


def test_files_bring_back_a_job_that_a_sync_retired(team):
    team.sync({"load": HOURLY, "other": DAILY}, dry_run=False)
    team.client.trigger("shop/load", delay="1h")
    team.sync({"other": DAILY}, dry_run=False)
    assert team.client.get_job("shop/load").retired
    assert team.apply({"load": HOURLY}, dry_run=False).is_accepted
    assert not team.client.get_job("shop/load").paused


@pytest.mark.parametrize("source", ["dev", "dev_code"])
def test_dev_refuses_a_rename_until_the_old_job_is_deleted(team, source):
    way = Way(team, source, dry_run=False)
    way.prepare(remind=HOURLY)
    team.client.trigger("shop/remind", delay="1h")
    follow(team, "shop/remind", "elsewhere/report")
    refused = way.deploy(nudge=DAILY)
    assert not refused.is_accepted
    assert "shop/remind would be removed, with 1 future timer" in refused.output
    assert "--force" not in refused.output
    command = re.search(r"`tocsin (job delete .*?)`", refused.output)[1]
    deleted = team.invoke(cli, shlex.split(command))
    assert deleted.is_accepted, deleted.output
    assert way.deploy(nudge=DAILY).is_accepted


def test_dev_refuses_a_crontab_under_a_new_name_with_advice_that_it_can_take(team):
    def load(name):
        Path(name).write_text(f"{HOURLY} /bin/echo load\n")
        source = click.command()(lambda: _dev_source.Source(Path(name), "UTC").load(team.client))
        return team.invoke(source)

    assert load("old").is_accepted
    refused = load("new")
    assert not refused.is_accepted
    assert "--prefix" not in refused.output
    command = re.search(r"`tocsin (job delete .*?)`", refused.output)[1]
    assert team.invoke(cli, shlex.split(command)).is_accepted
    assert load("new").is_accepted
    assert team.name_of("load").startswith("default/new-")


@pytest.mark.parametrize("source", ["sync", "apply"])
@pytest.mark.parametrize("fate", ["deleted", "retired"])
def test_the_refusal_of_a_rename_says_what_force_does(team, source, fate):
    deploy = getattr(team, source)
    deploy({"bill": DAILY}, dry_run=False)
    team.client.apply_job(replace(team.client.get_job("shop/bill"), latest_only=False))
    if fate == "retired":
        team.client.trigger("shop/bill", delay="1h")
    refused = deploy({"charge": DAILY}, dry_run=False)
    assert re.findall("deleted|retired", refused.output) == [fate]
    assert deploy({"charge": DAILY}, dry_run=False, force=True).is_accepted
    assert ("shop/bill" in team.stored()) == (fate == "retired")


def test_a_removed_follower_is_not_called_scheduled(team):
    team.apply({"load": HOURLY}, dry_run=False)
    team.client.apply_job(Job(name="shop/report", handler="report", after=["shop/load"]))
    (warning,) = team.apply({"load": HOURLY}, dry_run=False).lines("warning", "shop/report")
    assert warning.startswith("warning: shop/report follows shop/load and is no longer defined")


@pytest.mark.parametrize(
    ("dry_run", "summary"),
    [(True, "would retire 1, 1 unchanged"), (False, "1 retired, 1 unchanged")],
)
def test_a_crontab_import_counts_the_jobs_that_it_retires(team, dry_run, summary):
    team.crontab({"load": HOURLY, "tidy": DAILY}, dry_run=False)
    load = team.name_of("load")
    team.client.trigger(load, delay="1h")
    assert summary in team.crontab({"tidy": DAILY}, dry_run=dry_run).output.splitlines()
    line = "crontab import - --tz UTC --namespace shop --prune --dry-run -o json"
    output = team.invoke(cli, shlex.split(line), f"{DAILY} /bin/echo tidy\n").output
    data, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
    assert (data["noLongerInFile"], data["atStake"][load]["timerCount"]) == ([load], 1)


def tocsin(team, line, stdin=None):
    return team.invoke(cli, shlex.split(line), stdin)


def bill(name, **changes):
    return json.dumps({"job": f"shop/{name}", "cron": DAILY, "command": "./bill"} | changes)


@pytest.mark.parametrize("command", ["apply", "apply --dry-run", "diff"])
@pytest.mark.parametrize("is_rollback", [False, True])
def test_a_job_that_is_renamed_without_a_prune_is_refused(team, command, is_rollback):
    assert tocsin(team, "job apply -f -", bill("bill")).is_accepted
    if is_rollback:
        team.client.pause_queue("shop", kind="NAMESPACE")
    deployed = tocsin(team, f"job {command} -f -", bill("charge", max_attempts=9))
    assert not deployed.is_accepted
    assert "is new, but has the schedule, queue and work of shop/bill" in deployed.output
    assert set(team.stored()) == {"shop/bill"}


@pytest.mark.parametrize(
    ("options", "changes"),
    [
        ("--force", {}),
        ("", {"cron": HOURLY}),
        ("", {"queue": "eu"}),
        ("", {"command": "./bill eu"}),
        ("", {"job": "staging/bill"}),
    ],
)
def test_a_second_job_is_stored_if_it_differs_or_is_forced(team, options, changes):
    assert tocsin(team, "job apply -f -", bill("bill")).is_accepted
    assert tocsin(team, f"job apply -f - {options}", bill("charge", **changes)).is_accepted
    assert len(team.stored()) == 2


def test_a_job_that_is_renamed_in_a_sync_without_a_prune_is_refused(team):
    def release(name):
        worker = Worker(app="shop", namespace="shop")
        worker.job(name, cron=DAILY, handler="bill")(lambda: None)
        return worker

    release("bill").sync(team.client)
    with pytest.raises(SyncError, match=r'would run twice.*name="bill"'):
        release("charge").sync(team.client, prune=False)
    assert set(team.stored()) == {"shop/bill"}


@pytest.mark.parametrize("edit", [f"{HOURLY} /bin/echo bill", f"{DAILY} /bin/echo charge"])
@pytest.mark.parametrize("options", ["", "--dry-run", "--partial"])
def test_an_edited_crontab_line_is_refused_without_a_prune(team, edit, options):
    line = "crontab import - --tz UTC --namespace shop"
    assert tocsin(team, line, f"{DAILY} /bin/echo bill\n5 5 * * * /bin/echo tidy\n").is_accepted
    before = team.stored()
    deployed = tocsin(team, f"{line} {options}", f"{edit}\n")
    assert not deployed.is_accepted
    assert team.stored() == before
    first, _, removed = deployed.output.partition("--prune, which removes: ")
    assert "--prefix" in first
    assert set(removed.split()) == set(before)
    assert tocsin(team, f"{line} --prune", f"{edit}\n").is_accepted
    assert len(team.stored()) == 1


def test_a_prune_of_files_leaves_the_jobs_of_a_crontab(team):
    team.crontab({"rates": HOURLY}, dry_run=False)
    rates = team.name_of("rates")
    deployed = team.apply({"backup": DAILY}, dry_run=False)
    assert deployed.lines("note", "leaves these to the crontab stdin")
    assert set(team.stored()) == {rates, "shop/backup"}


def test_a_prune_of_a_crontab_leaves_a_job_that_was_handed_over(team):
    team.crontab({"rates": HOURLY, "tidy": DAILY}, dry_run=False)
    before = set(team.stored())
    tocsin(team, f"job update {team.name_of('rates')} --label tocsin.owner=user")
    assert team.crontab({"tidy": DAILY}, dry_run=False).is_accepted
    assert set(team.stored()) == before


@pytest.mark.parametrize("fault", ["missing", "loop"])
@pytest.mark.parametrize(
    ("line", "name", "text"),
    [
        ("job apply -f jobs --recursive --yes", "report.yaml", bill("report", cron=HOURLY)),
        ("crontab import jobs --tz UTC", "report", f"{HOURLY} root /bin/echo report\n"),
    ],
    ids=["files", "crontab"],
)
def test_a_prune_fails_on_a_link_that_it_cannot_follow(team, fault, line, name, text):
    """A loop stands for any error, because root may enter every folder."""
    target = Path("billing")
    if name.endswith(".yaml"):
        target.mkdir()
        (target / "bill.yaml").write_text(bill("bill"))
    else:
        target.write_text(f"{DAILY} root /bin/echo bill\n")
    Path("jobs").mkdir()
    Path("jobs", name).write_text(text)
    Path("jobs/billing").symlink_to("../billing")
    line += " --namespace shop --prune"
    assert tocsin(team, line).is_accepted
    before = team.stored()
    target.rename("elsewhere")
    if fault == "loop":
        target.symlink_to("billing")
    deployed = tocsin(team, line)
    assert not deployed.is_accepted
    assert "cannot read jobs/billing" in deployed.output
    assert team.stored() == before
    assert len(before) == 2
