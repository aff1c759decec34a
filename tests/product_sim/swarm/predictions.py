"""The answer to an edit says whether and when the job's schedule runs next.

A prediction stands until the job is next edited, paused or resumed. Other checks require that a
time that has come due gets its handler call.
"""

from collections import Counter
from datetime import timedelta

from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms

OWN_STOPS = {"paused", "no_time"}  # The others end without a change to the job.


class Predictions(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._change_counts = Counter()  # by job
        self._counts_when_sent = {}
        self._stopped_since = {}
        self._next_due = {}

    def _changed(self, life):
        self._change_counts[life.name] += 1
        self._stopped_since.pop(life.name, None)
        self._next_due.pop(life.name, None)

    defined = deleted = paused = resumed = _changed

    def sent(self, request):
        if request.method == "apply_job":
            self._counts_when_sent[request] = self._change_counts[request.job.name]

    def answered(self, request):
        count = self._counts_when_sent.pop(request, None)
        if count is None or request.error or not request.job.schedules:
            return
        name, outlook = request.job.name, request.reply.outlook
        life = self.history.jobs.get(name)
        if life is None or life.definition is not request.job:
            return
        if self._change_counts[name] != count + 1:
            return  # Another request has changed the job meanwhile.
        if OWN_STOPS & {each.kind for each in outlook.caveats}:
            self._stopped_since[name] = max(life.mark_ms, self.history.now_ms)
            return
        assert outlook.next_run_time, f"{name} is said to run, but has no next run"
        assert life.pause_ends or not life.paused, f"{name} is said to run, but is paused"
        is_current = life.mark_ms == ms(request.reply.job.mark_time)
        if is_current and not request.job.exclusions:
            self._next_due[name] = ms(outlook.next_run_time)

    def decided(self, life, time_ms):
        if (due_ms := self._next_due.pop(life.name, None)) is not None:
            jitter_ms = (life.definition.jitter or timedelta()).total_seconds() * 1000
            assert time_ms <= due_ms <= time_ms + jitter_ms, (
                f"the next time of {life.name} is {time_ms}, but {due_ms} was predicted"
            )

    def called(self, run, call):
        since_ms = self._stopped_since.get(call.context.job)
        if since_ms is not None and run.cause == "SCHEDULE":
            assert ms(call.context.nominal_time) <= since_ms, f"{run} was said not to run"
