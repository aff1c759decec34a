"""timers.md: keys behave like a dictionary from job and key to the newest run.

A run's `request` is its last setting. `Executions` checks that the handler gets that input, not
early and not after a cancellation, and `Progress` that the run ends.
"""

import math
from collections import Counter

from tests.product_sim.checks.check import Check
from tests.product_sim.checks.repairs import verbs_for
from tocsin_node.core import schemas


def cancels(request, run):
    """Whether a call of `cancel_by_key` names a run's job and key."""
    keys = [request.keys] if isinstance(request.keys, str) else request.keys
    return request.job == run.life.name and getattr(run.request, "key", None) in keys


class Timers(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._newest = {}  # by job and key
        self._replaceable = {}  # the same, until the run is assigned or ends
        self._due_ms = {}  # by run: when it is due, or infinity if it was triggered for now
        self._effects = {}  # by trigger: its run's name, and whether it replaced that run
        self._allowed = {}  # by open request: the answers that were true at some time during it
        self._doomed = {}  # by open cancellation: the runs that it has yet to cancel
        self._named = {}  # by open cancellation: the newest runs of its keys
        self._withdrawn = set()  # the runs whose keys were cancelled
        self._ended = set()
        self._hidden = set()  # before this entry, whose later commands may reinstate them
        sim.timer_counts = self._counts = Counter()

    def sent(self, request):
        if request.method == "cancel_by_key":
            runs = (run for run in self.history.runs.values() if cancels(request, run))
            self._doomed[request] = {
                run for run in runs if not (run.shown.end_index or run.shown.cancel_requested)
            }
            newest = (run for run in self._newest.values() if run.life.holds_timers)
            self._named[request] = [run for run in newest if cancels(request, run)]
        elif getattr(request, "key", None):
            self._allowed[request] = set()
            self._note_answers()

    def entry_applied(self):
        self._hidden = set(filter(self.sim.is_hidden, self._replaceable.values()))
        for run in self._replaceable.values():
            self._note_due_time(run)

    def _note_due_time(self, run):
        self._due_ms[run] = run.shown.due_time_ms if run.shown.origin.is_deferred else math.inf

    def _is_late(self, old, request):
        """Whether a due timer stays beside the timer that a request sets."""
        if self.history.schema < schemas.KEEPS_LATE_TIMERS or not request.delay:
            return False
        is_due = self._due_ms[old] <= self.history.time_ms
        return is_due and old.life.definition.overlap_policy != "PER_KEY"

    def created(self, run):
        if place := _place(run):
            old = self._replaceable.get(place)
            if old and self._is_late(old, run.request):
                self._counts["late"] += 1
            elif old and not self.sim.is_earlier(old):
                # access.md: a hidden run is cancelled, so that the new input is not hidden too.
                was_hidden = old in self._hidden or self.sim.is_hidden(old)
                assert was_hidden, f"{run} did not replace the waiting run"
                old.is_superseded = True
            self._counts["superseded"] += place in self._newest
            self._newest[place] = self._replaceable[place] = run
            self._took_effect(run, is_replaced=False)

    def replaced(self, run):
        request = run.request
        assert self._replaceable.get(_place(run)) is run, f"{run} was not replaceable"
        assert not request.keep_existing, f"{run} was not kept"
        assert not self._is_late(run, request), f"{run} was replaced although it was only late"
        set_ms = run.shown.due_time_ms - (request.delay or 0) * 1_000
        # After a restart, a delay counts from the time to which cluster time is about to step.
        last_ms = self.history.time_ms if self.sim.is_calm else self.history.now_ms
        last_ms = max(last_ms, self.history.time_ms)
        assert self.history.time_ms - 1 <= set_ms <= last_ms + 1, f"{run} has a wrong due time"
        assert run.shown.template.description == run.definition.description, f"{run} is outdated"
        self._counts["replaced"] += 1
        self._took_effect(run, is_replaced=True)

    def assigned(self, run):
        if self._replaceable.get(_place(run)) is run:
            del self._replaceable[_place(run)]

    def requeued(self, run):
        is_newest = self._newest.get(_place(run)) is run
        if is_newest and run.shown.stage.releases and not (run.was_assigned or run in self._ended):
            self._replaceable[_place(run)] = run
            self._note_answers()

    def cancelled(self, run, before):
        for runs in self._doomed.values():
            self._counts["cancelled"] += run in runs
            runs.discard(run)

    def ended(self, run):
        self.assigned(run)
        self._ended.add(run)
        for runs in self._doomed.values():
            runs.discard(run)

    def retried(self, run, before, previous_definition):
        is_superseded = (place := _place(run)) and self._newest.get(place) is not run
        if run.shown.end_index and self.history.asked(run.name, "dismiss"):
            return  # The dismissal of a part ends the run again, and starts nothing.
        is_repaired = any(each.method == "repair_undone" for each in verbs_for(self.history, run))
        if is_repaired and not (run.is_superseded or run in self._withdrawn):
            return  # Without `per_key`, a newer run of its key leaves a failed run undone.
        if before.end_index and (is_superseded or run in self._withdrawn):
            asked = self.history.asked(run.name, "retry_runs")
            why = "was superseded" if is_superseded else "has a cancelled key"
            assert any(run.name in each.names for each in asked), f"{run} {why}"

    def evicted(self, run):
        if self._newest.get(_place(run)) is run:
            del self._newest[_place(run)]
            self._counts["evicted"] += 1
            self._note_answers()

    def answered(self, request):
        allowed, doomed = self._allowed.pop(request, None), self._doomed.pop(request, None)
        reply, error, named = request.reply, request.error, self._named.pop(request, ())
        if allowed is None and doomed is None:
            return
        if request.method == "get_by_key":
            if reply or error.reason == "RUN_NOT_FOUND":
                assert (reply and reply.name) in allowed, f"got {reply}, not one of {allowed}"
        elif error:
            is_open = error.may_have_taken_effect or error.reason == "RUN_NOT_FOUND"
            assert is_open or request not in self._effects, "a refused trigger took effect"
        else:
            self.history.keyed_writes.append(request)
            if request.method == "cancel_by_key":
                doomed = [run for run in doomed if self._reaches(request, run)]
                named = [run for run in named if self._reaches(request, run)]
                assert not doomed, f"{doomed} were not cancelled"
                self._withdrawn.update(named)
            elif reply.kept:
                assert request.keep_existing, f"{reply.name} was kept"
                assert reply.name in allowed, f"{reply.name} was not waiting"
            else:
                effect = self._effects.get(request)
                assert effect == (reply.name, reply.replaced), f"the trigger's effect was {effect}"

    def _reaches(self, request, run):
        return not (self.sim.hides(run, request.user) and self.sim.is_earlier(run))

    def _took_effect(self, run, *, is_replaced):
        assert run.request not in self._effects, f"the trigger of {run} took effect twice"
        self._effects[run.request] = run.name, is_replaced
        self._note_due_time(run)
        self._note_answers()

    def _note_answers(self):
        for request, allowed in self._allowed.items():
            if request.method == "get_by_key":
                run = self._newest.get((request.job, request.key))
            else:
                run = self._replaceable.get((request.name, request.key))
            allowed.add(run and run.name)
            if run and request.method == "get_by_key" and self.sim.hides(run, request.user):
                allowed.add(None)


def _place(run):
    key = getattr(run.request, "key", None)
    return key and (run.life.name, key)
