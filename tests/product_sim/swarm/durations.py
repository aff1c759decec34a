"""clocks.md: no delay, snooze, backoff, timeout or deadline ends early on the true clock."""

import math
from collections import defaultdict

from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms
from tests.scheduler_sim.clocks import MAX_SKEW_MS
from tocsin import Snooze
from tocsin.errors import TimedOut

BACKOFF_SHARE_MIN = 0.9  # by jitter
ENDS_A_WAIT = ("reschedule", "retry", "backfill", "repair", "delete")  # in the names of methods


class NoEarlyEnd(Check):
    """Judges by requests and handler calls, and by when a run is shown to have lapsed.

    A wait after an attempt is measured from the call, because its lease may end before it returns.
    """

    def __init__(self, sim):
        super().__init__(sim)
        self._answered_ms = {}  # by request that may set or end a wait
        self._calls = {}  # by run: its newest call, and the time of that
        self._chains = {}  # by job: the newest called run of its fixed delay, and the time
        self._after_due = []  # a run, what happened, when, and how long it had to be due by then
        self._timed = []  # the calls that have a timeout, each with its time

    def sent(self, request):
        if request.method == "trigger" or _ends_a_wait(request):
            self._answered_ms[request] = math.inf

    def answered(self, request):
        if request in self._answered_ms:
            self._answered_ms[request] = self.history.now_ms

    def called(self, run, call):
        now_ms = self.history.now_ms
        self._after_due.append((run.root.name, "was called", now_ms, 0))
        if run in self._calls:
            earlier, since_ms = self._calls[run]
            self._require(f"the wait of {run}", since_ms, _wait_ms(earlier, call))
        self._calls[run] = call, now_ms
        if "/delay-" in run.name:
            self._follow_chain(run.root)
        if call.definition.attempt_timeout:
            self._timed.append((call, now_ms))

    def _follow_chain(self, run):
        earlier, since_ms = self._chains.get(run.life, (run, 0))
        is_retried = any("retry" in request.method for request in self._answered_ms)
        is_retried = is_retried or self.history.verbs
        if earlier is not run and not is_retried and not self.sim.withdraws_grants:
            delays = (job.fixed_delay for job in run.life.definitions)
            least_ms = min(ms(delay) if delay else 0 for delay in delays)
            self._require(f"the fixed delay before {run}", since_ms, least_ms)
        self._chains[run.life] = run, self.history.now_ms

    def _require(self, what, since_ms, length_ms):
        requests = (each for each, at_ms in self._answered_ms.items() if at_ms >= since_ms)
        early_ms = since_ms + length_ms - self.history.now_ms
        if early_ms > MAX_SKEW_MS:
            assert any(map(_ends_a_wait, requests)), f"{what} ended {early_ms} ms early"

    def ended(self, run):
        if run.lapsed:
            deadline_ms = ms(run.definition.start_deadline)
            self._after_due.append((run.name, "lapsed", self.history.now_ms, deadline_ms))

    def entry_applied(self):
        for call, since_ms in self._timed:
            if call.ended and isinstance(call.context.control.stopped(), TimedOut):
                self._require(f"the timeout of {call.run}", since_ms, _timeout_ms(call))
        self._timed = [(call, since_ms) for call, since_ms in self._timed if not call.ended]

    def tick(self):
        """A call can come before the reply that names its run."""
        if not self._after_due or math.inf in self._answered_ms.values():
            return
        setters = defaultdict(list)
        for request in self._answered_ms:
            if request.method in ("trigger", "reschedule_run") and request.reply:
                setters[request.reply.name].append(request)
        for name, what, time_ms, length_ms in self._after_due:
            early_ms = self._due_ms(setters[name], time_ms) + length_ms - time_ms
            assert early_ms <= MAX_SKEW_MS, f"{name} {what} {early_ms} ms early"
        self._after_due.clear()

    def awaited(self):
        return ["some calls are not judged yet"] if self._after_due else []

    def _due_ms(self, requests, time_ms):
        """The earliest due time by the requests that no later delay had replaced by then."""
        requests = [each for each in requests if not each.reply.kept]
        done = [each for each in requests if self._answered_ms[each] < time_ms]
        is_timer = any(each.method == "trigger" or each.delay for each in done)
        if not is_timer and all(each.method != "trigger" for each in requests):
            return 0
        newest_ms = max((each.sent_ms for each in done if each.delay), default=0)
        current = (each for each in requests if self._answered_ms[each] >= newest_ms)
        return min(each.sent_ms + round(1_000 * (each.delay or 0)) for each in current)


def _ends_a_wait(request):
    return any(word in request.method for word in ENDS_A_WAIT)


def _timeout_ms(call):
    return ms(call.definition.attempt_timeout)


def _wait_ms(earlier, call):
    """The least time between two calls of a run."""
    if isinstance(earlier.error, Snooze) and call.context.attempt == earlier.context.attempt:
        return ms(earlier.error.delay)
    job = earlier.definition
    if call.context.attempt > earlier.context.attempt and not job.uncounted_drains:
        return round(BACKOFF_SHARE_MIN * ms(job.retry_policy.initial_backoff))
    return 0
