"""Users get what they ask for, and nothing changes unless somebody with a role has asked."""

from collections import Counter

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.repairs import repair_of, verbs_for
from tocsin.errors import NotAllowed


def names_job(request, job):
    """Whether the `parent` of a request for matching runs includes a job."""
    return request.parent in ("", job)


class JobChanges(Check):
    """jobs.md and pausing.md."""

    def __init__(self, sim):
        super().__init__(sim)
        self._stored = set()

    def defined(self, life):
        key = life.name, life.definition.description
        asked = self.history.asked(life.name, "apply_job", "apply_jobs")
        assert any(key in _definitions(each) for each in asked), f"nobody stored {key}"
        assert key not in self._stored, f"{key} was stored twice"
        self._stored.add(key)
        if len(life.definitions) == 1:
            assert life.paused == life.definition.start_paused, f"{key} ignores `paused`"

    def deleted(self, life):
        asked = self._asked(life, "delete_job")
        assert asked or self._asked(life, "remove_job"), f"nobody deleted {life.name}"
        if not any(request.cancel_active_runs for request in asked):
            for run in life.unfinished.values():
                is_resting = run.is_next_time and run.shown.due_time_ms > self.history.time_ms
                assert is_resting, f"{life.name} was deleted with {run}"

    def paused(self, life):
        is_braked = life.definition.pause_after_failures and any(
            run.state == "FAILED" and run.shown.end_index == self.history.index for run in life.runs
        )
        is_asked = self._asked(life, "pause_job") or self.history.asked(life.name, "reconcile_runs")
        is_asked = is_asked or self._asked(life, "remove_job")
        assert is_braked or is_asked, f"nobody paused {life.name}"

    def resumed(self, life):
        has_ended = any(end <= self.history.time_ms for end in life.pause_ends)
        assert has_ended or self._asked(life, "resume_job"), f"nobody resumed {life.name}"

    def answered(self, request):
        if request.method in ("apply_job", "apply_jobs") and request.reply:
            oks = [each.ok for each in request.reply] if request.method == "apply_jobs" else [True]
            for key, is_ok in zip(_definitions(request), oks, strict=True):
                assert (key in self._stored) == is_ok, f"the reply for {key} is wrong"

    def _asked(self, life, method):
        return [each for each in self.history.asked(life.name, method) if each.name == life.name]


def _definitions(request):
    jobs = request.jobs if request.method == "apply_jobs" else [request.job]
    return [(job.name, job.description) for job in jobs]


class Triggers(Check):
    """jobs.md: each accepted trigger creates one run, which is due when the user said."""

    def __init__(self, sim):
        super().__init__(sim)
        self._created = Counter()  # by request and job

    def created(self, run):
        if run.cause != "TRIGGER":
            return
        asked = self.history.asked(run.name, "trigger", "trigger_many")
        request_id = run.name.rpartition("/manual-")[2].replace(".", "-").split("-")[0]
        run.request = request = next((r for r in asked if r.request_id == request_id), None)
        assert request, f"nobody triggered {run}"
        self._created[request, run.life.name] += 1
        if request.method == "trigger":
            start_ms = run.shown.due_time_ms - int((request.delay or 0) * 1_000)
            assert self.history.may_count_from(request, start_ms), f"{run} has a wrong due time"

    def answered(self, request):
        if request.method == "trigger":
            count = self._created[request, request.name]
            error = request.error  # the run may be gone by the time of the reply
            is_open = error and (error.may_have_taken_effect or error.reason == "RUN_NOT_FOUND")
            is_new = error is None and not (request.reply.replaced or request.reply.kept)
            assert count == is_new or is_open, f"a trigger created {count} runs"
        elif request.method == "trigger_many":
            for job, wanted in Counter(request.triggers).items():
                assert self._created[request, job] <= wanted, f"{job} was triggered too often"


class Reschedules(Check):
    """jobs.md, "Run a job later": only a timer gets a new time, and any backoff can end."""

    REASONS = ("RUN_STARTED", "RUN_FINISHED", "RUN_NOT_TRIGGERED")

    def rescheduled(self, run):
        assert not run.calls, f"{run} was rescheduled after it had started"
        due_ms = run.shown.due_time_ms
        assert any(
            each.name == run.name and self.history.may_count_from(each, due_ms - each.delay * 1_000)
            for each in self.history.asked(run.name, "reschedule_run")
        ), f"nobody asked for the due time of {run}"

    def answered(self, request):
        run = self.history.runs.get(request.name) if request.method == "reschedule_run" else None
        if run is None:
            return
        is_triggered = run.cause in ("TRIGGER", "FIXED_DELAY")
        if request.reply:
            ends_backoff = request.delay == 0 and (run.was_assigned or run.releases)
            assert is_triggered or ends_backoff, f"{run} was rescheduled"
        elif request.error.reason == "RUN_NOT_TRIGGERED":
            assert not is_triggered, f"{run} was triggered"
        elif request.error.reason == "RUN_STARTED":
            assert run.was_assigned, f"{run} has not started"


class Retries(Check):
    """jobs.md, "Runs and retries"."""

    def __init__(self, sim):
        super().__init__(sim)
        self._done = set()  # requests, each with the name of a run

    def retried(self, run, before, previous_definition):
        assert str(before.state) != "SUCCEEDED", f"{run} had succeeded, and runs again"
        for request in self.history.asked(run.name, "retry_runs", "retry_matching"):
            if (request, run.name) in self._done or not _concerns(request, run, before):
                continue
            is_current = request.current_definition
            if request.method == "retry_runs" and run.name not in request.names:
                is_current = False  # A downstream run keeps its definition.
            if run.definition is (run.life.definition if is_current else previous_definition):
                if len(self.history.requests) == 1:  # otherwise it may have been another request
                    self._done.add((request, run.name))
                return
        is_repaired = repair_of(self.history, run) and run.definition is run.life.definition
        is_repaired = is_repaired or verbs_for(self.history, run)
        assert is_repaired, f"nobody retried {run} with {run.definition.description}"

    def answered(self, request):
        if request.method == "retry_runs" and request.reply and not request.ignore_needs:
            for result in request.reply:
                run = self.history.runs.get(result.name)
                if result.ok and run is not None:
                    assert run.queue_index > request.sent_index, f"{run} was not retried"


def _concerns(request, run, before):
    if request.method == "retry_matching":
        return names_job(request, run.life.name)
    return run.name in request.names or (request.downstream and "upstream-unmet" in before.reason)


def _may_owe_part(history, trigger):
    """Whether a run that no trigger created has failed or was cancelled without a chosen part."""
    life = history.jobs.get(trigger.name)
    for run in life.runs if life else ():
        if run.parent is None and run.cause != "TRIGGER" and run.lost_index:
            done = (each for each in run.children if each.state == "SUCCEEDED")
            names = {each.shown.part_name for each in done if not each.lost_index}
            if not names.issuperset(map(str, trigger.only)):
                return True
    return False


class Refusals(Check):
    """A request is refused only for a reason that concurrent users or the limits can cause."""

    REASONS = frozenset(
        {
            *Reschedules.REASONS,
            *("JOB_NOT_FOUND", "RUN_NOT_FOUND", "JOB_HAS_ACTIVE_RUNS", "QUOTA_EXCEEDED"),
            *("UPSTREAM_UNSCHEDULED", "WIDE_CHANGE_IN_PROGRESS", "STALE_PLAN", "PARAMS_CHANGED"),
            "JOB_HAS_UNDONE_TIMES",  # of a batch
        }
    )

    FIELDS = ("params", "only", "resume_time")  # an edit, or a delay, can make these invalid
    NEED_TIMES = (("repair_undone", "from_time"), ("backfill", "name"))  # methods and fields

    def answered(self, request):
        error = request.error
        if isinstance(error, NotAllowed):
            assert request.user.name != "admin", f"the admin was refused: {error}"
        elif error and (request.method, error.field) in self.NEED_TIMES:
            assert "no scheduled times" in error.message, f"{request.method}: {error}"
        elif request.method == "trigger" and error and error.reason == "JOB_HAS_UNDONE_TIMES":
            may_repeat = not request.only or _may_owe_part(self.history, request)
            is_plain = may_repeat and not (request.again or request.payload)
            assert is_plain, f"problems.md lets this trigger pass: {error}"
        elif error is not None and not (error.field or "").startswith(self.FIELDS):
            assert error.reason in self.REASONS, f"{request.method}: {error.reason}: {error}"
