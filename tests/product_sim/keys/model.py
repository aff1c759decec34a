"""What each key may and must do, from requests, their answers and handler calls alone.

A run is *open* from its trigger or manual retry until it is cancelled, succeeds or fails for good.
Times are in seconds.
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

SLACK = 2.0  # a grant or report that is on its way arrives within this time
BACKOFF = 2.0  # after a failure or snooze
IDLE_MAX = 3.0
DISTURBANCE = 15.0  # after a fault, workers have reconnected and lost leases have expired


class Rule(NamedTuple):
    """What a definition says about its keys. Definitions with one prefix have one limit."""

    prefix: str
    limit: int
    is_ordered: bool


@dataclass(eq=False)
class Work:
    """One trigger, and what has become of it. Numbers rise in the order of sending."""

    number: int
    job: str
    account: str
    rule: Rule
    fates: list[str]  # of its next calls; any further one succeeds
    trigger_key: str = ""
    due: float = math.inf  # until its trigger is answered
    is_open: bool = True
    is_withheld: bool = False
    unsure_until: float = math.inf  # a request may be changing it until then
    rests_until: float = 0.0  # the end of its backoff, or of the report of its last call

    @property
    def name(self):
        return f"{self.job}/manual-{self.request_id}"

    @property
    def request_id(self):
        return f"w{self.number}"

    @property
    def key(self):
        return self.job.partition("/")[0], self.rule.prefix, self.account

    def precedes(self, other):
        return (self.due, self.number) < (other.due, other.number)


@dataclass(eq=False)
class Call:
    work: Work
    key: tuple | None  # None if a request may be changing it
    has_lease: bool  # False if a fault may have broken it


class Model:
    def __init__(self, now, report):
        self.works = {}  # by number
        self.calls = []  # those that are running
        self.quiet_until = 0.0  # waits are excused until then
        self.breaks_leases = False
        self._now, self._report = now, report
        self._tokens = {}  # by key, the last
        self._idle_since = {}  # by work

    def is_sure(self, work):
        return work.unsure_until <= self._now()

    def answered(self, work, *, slack=SLACK):
        """Ends a request. A grant from before it may still arrive, for longer after a fault."""
        work.unsure_until = slack and max(self._now() + slack, self.quiet_until)

    def disturb(self, seconds=DISTURBANCE):
        self.quiet_until = self._now() + seconds
        for work in self.works.values():
            if not self.is_sure(work):
                work.unsure_until = max(work.unsure_until, self.quiet_until)

    def break_leases(self):
        for call in self.calls:
            call.has_lease = False

    def started(self, work, token):
        is_moving = work.unsure_until == math.inf and work.due < math.inf
        call = Call(work, None if is_moving else work.key, not self.breaks_leases)
        if work.is_withheld:
            self._report("Order", f"the withheld {work.name} was called")
        if call.key and call.has_lease:
            self._check_limit(call, token)
            self._check_order(work)
        self.calls.append(call)
        return call

    def ended(self, call, *, closes, rest):
        if call in self.calls:
            self.calls.remove(call)
            call.work.rests_until = self._now() + rest + SLACK / 4
            call.work.is_open &= not closes

    def forget_tokens(self):
        self._tokens.clear()

    def _check_limit(self, call, token):
        work = call.work
        others = [each.work.name for each in self.calls if each.key == call.key and each.has_lease]
        if len(others) >= work.rule.limit:
            self._report("Limit", f"{work.name} starts beside {others}")
        if work.rule.limit == 1 and token <= self._tokens.get(call.key, 0):
            self._report("Order", f"the token of {work.name} does not rise")
        self._tokens[call.key] = token

    def _check_order(self, work):
        if not work.rule.is_ordered or not self.is_sure(work):
            return
        for other in self._ahead_of(work):
            if other.is_open and self.is_sure(other):
                self._report("Order", f"{work.name} starts before {other.name} has ended")

    def _ahead_of(self, work):
        same = (each for each in self.works.values() if each.key == work.key)
        return [each for each in same if each.rule.is_ordered and each.precedes(work)]

    def check_waits(self, slots):
        """Call it often. A run that nothing holds back must start."""
        now = self._now()
        is_excused = now < self.quiet_until or len(self.calls) >= slots
        idle = [] if is_excused else filter(self._could_start, self.works.values())
        self._idle_since = {work: self._idle_since.get(work, now) for work in idle}
        for work, since in self._idle_since.items():
            if now - since > IDLE_MAX:
                self._report("Prompt", f"{work.name} waits needlessly")

    def _could_start(self, work):
        if not (work.is_open and self.is_sure(work)):
            return False
        if self._now() < max(work.due, work.rests_until):
            return False
        running = [call.work for call in self.calls if call.key in (work.key, None)]
        if work in running or len(running) >= work.rule.limit:
            return False
        # A call's key is fixed, but the run of one that has ended may be retried under another.
        ahead = self._ahead_of(work) if work.rule.is_ordered else []
        return not any(each.is_open or not self._has_settled(each) for each in ahead)

    def _has_settled(self, work):
        is_running = any(call.work is work for call in self.calls)
        return self.is_sure(work) and not is_running and work.rests_until <= self._now()

    def holders(self, job, trigger_key):
        """The runs that a trigger with `keep_unfinished` surely finds, and those that it may."""
        same = [w for w in self.works.values() if (w.job, w.trigger_key) == (job, trigger_key)]
        is_calm = self._now() >= self.quiet_until
        surely = {work for work in same if work.is_open and self.is_sure(work)}
        maybe = {w for w in same if w.is_open or not (is_calm and self._has_settled(w))}
        return surely, {work for work in maybe if not work.is_withheld}

    def open_names(self):
        return [work.name for work in self.works.values() if work.is_open]
