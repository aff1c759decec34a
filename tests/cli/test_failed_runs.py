"""A failed triggered run stays in view after other runs succeed, until it is settled."""

import asyncio
import json
import re

import pytest

from tests.cli.test_repair import tocsin  # noqa: F401
from tests.cli.test_undone_work import ONCE, undone
from tocsin import Job, Notify, Worker
from tocsin_node.service.warnings import unheard

# ruff: noqa: F811


class Reminders:
    def __init__(self, site):
        self.site, self.events, self.is_broken = site, [], False

    def remind(self, ctx):
        assert not self.is_broken

    def hear(self, ctx):
        self.events.append(ctx.event)

    def send(self, *keys, fail=False):
        self.is_broken = fail
        runs = [self.site.client.trigger("remind", key=key) for key in keys]
        self.site.advance("1m")
        return runs

    @property
    def job(self):
        return self.site.client.get_job("remind")


@pytest.fixture
def reminders(tocsin):
    found, worker = Reminders(tocsin), Worker()
    worker.add_handler("remind", found.remind)
    worker.add_handler("hear", found.hear)
    asyncio.run(tocsin.cluster.serve(worker))
    tocsin.client.create_job(Job(name="remind", handler="remind", retry_policy=ONCE))
    tocsin.client.create_job(Job(name="ops", handler="hear", notify=Notify()))
    return found


def test_a_success_does_not_hide_failed_runs(tocsin, reminders):
    reminders.send(*"abc", fail=True)
    reminders.send("other")
    assert re.search(r"SUCCEEDED +3 undone", tocsin("job list").stdout)
    assert tocsin("job list --filter problem=undone -o name").stdout == "default/remind\n"
    assert json.loads(tocsin("job get remind -o json").stdout)["problems"][0]["undoneCount"] == "3"
    assert undone(tocsin.client) == {"default/remind": 3}
    assert [event.kind for event in reminders.events] == ["DEAD_LETTER"] * 3


def test_a_retry_or_a_dismissal_lowers_the_count(tocsin, reminders):
    first, *_ = reminders.send(*"abcd", fail=True)
    reminders.send("b")
    assert reminders.job.undone_count == 4
    tocsin(f"run retry {first.name}")
    tocsin.advance("1m")
    assert reminders.job.undone_count == 3
    tocsin("job dismiss remind")
    assert (reminders.job.undone_count, undone(tocsin.client)) == (0, {})


def test_the_advised_retry_leaves_dismissed_runs_alone(tocsin, reminders):
    reminders.send("dismissed", fail=True)
    tocsin("job dismiss remind")
    tocsin.advance(1)
    reminders.send("a", "b", fail=True)
    reminders.send("other")
    (group,) = tocsin.client.list_problems()
    assert "to finish it: tocsin job repair default/remind" in tocsin("job get remind").stdout
    assert tocsin(str(group.problem.advice).removeprefix("tocsin ") + " --yes").exit_code == 0
    tocsin.advance("1m")
    assert (reminders.job.undone_count, reminders.job.dead_letter_count) == (0, 1)


def test_a_subscription_that_was_paused_hears_of_runs_that_are_still_failed(tocsin, reminders):
    tocsin.client.pause_job("ops", hold=False)
    (failed,) = reminders.send("a", fail=True)
    reminders.send("other")
    tocsin.client.resume_job("ops")
    tocsin.advance("5m")
    assert [(event.kind, event.run) for event in reminders.events] == [("DEAD_LETTER", failed.name)]


def test_a_subscription_that_was_paused_hears_nothing_of_settled_runs(tocsin, reminders):
    tocsin.client.pause_job("ops", hold=False)
    reminders.send("a", fail=True)
    reminders.send("other")
    tocsin("job repair remind --yes --no-wait")
    tocsin.advance("1m")
    tocsin.client.resume_job("ops")
    tocsin.advance("5m")
    assert reminders.events == []


def test_the_last_success_is_listed_even_after_failures_have_evicted_it(tocsin, reminders):
    tocsin.client.update_job("remind", keep_runs=1)
    assert reminders.job.last_success_time is None
    reminders.send("a")
    reminders.send("b")
    success = reminders.job.last_run_time
    assert reminders.job.last_success_time == success
    reminders.send(*"cde", fail=True)
    assert reminders.job.last_success_time == success
    assert f"{success:%F %T}" in tocsin("job list").stdout


def test_the_advised_retry_uses_a_corrected_definition(tocsin, reminders):
    reminders.send("a", fail=True)
    tocsin.client.update_job("remind", handler="hear")
    (group,) = tocsin.client.list_problems()
    assert "to finish it: tocsin job repair default/remind" in tocsin("job get remind").stdout
    tocsin(str(group.problem.advice).removeprefix("tocsin ") + " --yes")
    tocsin.advance("1m")
    assert reminders.job.undone_count == 0


def test_a_dismissal_ends_a_problem_once(tocsin, reminders):
    (failed,) = reminders.send("a", fail=True)
    tocsin("job dismiss remind")
    tocsin.advance("1m")
    assert [event.kind for event in reminders.events] == ["DEAD_LETTER", "RECOVERED"]
    assert reminders.events[-1].run == ""
    reminders.send("other")
    tocsin(f"run retry {failed.name}")
    tocsin.advance("1m")
    assert [event.kind for event in reminders.events] == ["DEAD_LETTER", "RECOVERED"]


def test_adding_blocked_shows_all_of_the_earlier_events(tocsin):
    tocsin("notification create ops --destination chat --on dead_letter,recovered,overdue")
    groups = tocsin.cluster.sync_client().list_warnings(kinds=unheard.KINDS)
    (fix,) = (str(each.advice) for each in groups if each.kind == "blocked_unwatched")
    _, old, new = tocsin(fix.removeprefix("tocsin ")).stdout.splitlines()
    before, after = (set(line.partition(": ")[2].strip("[]").split(", ")) for line in (old, new))
    assert after - before == {"blocked", "unblocked"}
