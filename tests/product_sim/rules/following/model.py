"""The five rules for the work that follows from a run.

A handler says which piece of work each trigger means. A part is a piece of its run's piece, and a
follower's piece is named after its upstream run's. Pieces and idempotency keys must then match one
to one. Each result names the call that returned it, so a read shows whose data it has.

As in the model of the other jobs, every excuse comes from docs/guarantees.md.
"""

from collections import defaultdict
from dataclasses import dataclass
from datetime import timedelta

from tests.product_sim.definitions import LISTING
from tests.product_sim.rules.following.application import (
    CLEANUP,
    FOLLOWERS,
    JOBS,
    METER,
    METERED,
    PAYOUTS,
)
from tests.product_sim.rules.model import COUNTS, State
from tests.product_sim.rules.releases import BILL, REPORT, TEAM

SLACK = timedelta(minutes=1)  # A timer's delay counts from the request, and not from the answer.


@dataclass(frozen=True)
class Triggered:
    """A piece of work.

    Attributes:
        meaning: tells it from its caller's other pieces with the same job and order.
        caller: the idempotency key and the wake of the handler that triggers it.
    """

    job: str
    order: str
    meaning: object
    timer: str = ""
    caller: tuple[str, int] | None = None


@dataclass(frozen=True)
class Outcome:
    """What a follower has read of a run or a part. `result` may be the exception that it raised."""

    run: str
    state: str
    result: object
    error: str | None


class Chains:
    """Judges the jobs of application.py.

    Args:
        days: the model of the team's other jobs, which also knows the pauses and the workers.
        may_be_evicted: says whether the cluster's limits can have removed a run by now.
    """

    def __init__(self, days, report, may_be_evicted):
        self._days = days
        self._report = report
        self._may_be_evicted = may_be_evicted
        self._calls = defaultdict(list)  # by run, with those of its parts
        self._returned = []  # the calls that results name
        self._unjudged = []  # calls
        self._triggered = {}  # by run
        self._named = {}  # by order, the pieces that no other shares it with
        self._sent = set()  # jobs and orders
        self._due = {}  # by run that must be called
        self._followers = defaultdict(set)  # by upstream run and job, their runs
        self._keys, self._pieces = {}, {}  # each by the other
        self._snoozes = set()  # the calls that ended so
        self._wakes = {}  # by run, the number of the call whose snooze was the last to count
        self._rebuilt_wakes = set()  # the key and wake of each run that was rebuilt after a snooze
        self._without_copy = set()  # followers
        self._return_times = {}  # by job
        self._missed = set()  # each upstream run that ended while a follower was removed, with that
        self._timers = {}  # the newest run of each job and timer key
        self._merging, self._merged = set(), set()  # the pieces and runs that replace undone ones
        self._followed_ends = {}  # by follower, the state that it has read
        self._written_off = set()  # runs
        self._counted = set()  # those of `_missed` of which the list has only a count

    # What handlers do

    def started(self, call):
        earlier = self._calls[call.run]
        has_snoozed = bool(earlier) and earlier[-1] in self._snoozes
        if has_snoozed and call.snooze_count > earlier[-1].snooze_count:  # A report can be lost.
            self._wakes[call.run] = len(earlier)
        earlier.append(call)
        if call.job not in JOBS:
            return
        if self._is_paused(call.job):
            self._report(4, f"{call.run} has started during a pause")
        if call.upstream_run:
            self._followers[call.upstream_run, call.job].add(call.run)
        self._unjudged.append(call)

    def is_repaired(self, call):
        earlier = self._calls[call.run][:-1]
        return bool(earlier) and call.attempt == 1 and earlier[-1] not in self._snoozes

    def repaired(self, call, create_time, retention):
        """A rebuilt follower has no copy. The row of a scheduled time does not keep it either."""
        last_time = self._calls[call.run][-2].time
        is_erased = call.job == REPORT and call.time - last_time >= retention
        is_rebuilt = create_time > last_time
        if is_erased or is_rebuilt:
            self._without_copy.add(call.run)
        if is_rebuilt and self.wake_of(call):
            self._rebuilt_wakes.add((call.key, self.wake_of(call)))

    def ended(self, call):
        for job in FOLLOWERS.get(call.job, ()):
            if job in self._days.release.absent:
                self._missed.add((call.run, job))

    def returns(self, job, time):
        """A deploy has brought a job back. A repair creates its missed runs, without a copy."""
        self._return_times[job] = time

    def snoozed(self, call):
        self._snoozes.add(call)

    def wake_of(self, call):
        """Each wake is new work."""
        return self._wakes.get(call.run, 0)

    def output_of(self, call):
        self._returned.append(call)
        return None if call.part == LISTING else {"call": len(self._returned) - 1}

    def sending(self, work, *, names_itself):
        self._sent.add((work.job, work.order))
        if names_itself:
            self._named[work.order] = work
        if work.timer and (run := self._timers.get((work.job, work.timer))):
            is_other = self._triggered[run] != work or run in self._merged
            if is_other and not self._has_succeeded(run):
                self._merging.add(work)

    def accepted(self, work, run, due):
        self._triggered[run] = work
        self._due[run] = due
        self._timers[work.job, work.timer] = run
        if work in self._merging:
            self._merging.remove(work)
            self._merged.add(run)

    # Rule 3

    def check_keys(self):
        """A handler can be called before its trigger has returned, so this is done at rest."""
        calls, self._unjudged = self._unjudged, []
        for call in calls:
            if not (piece := self._piece_of(call)):
                continue
            key = self._keys.setdefault(piece, call.key)
            owner = self._pieces.setdefault(call.key, piece)
            if owner != piece:
                self._report(3, f"a shared key: {call.run} does {piece} under the key of {owner}")
            if key != call.key and not self._may_get_new_key(call):
                self._report(3, f"an unstable key: {piece} had {key}, and now has {call.key}")

    def _may_get_new_key(self, call):
        """Rule 3: if a rebuilt run "had snoozed, its triggers can get new keys"."""
        if call.upstream_run:
            return self._may_get_new_key(self._calls[call.upstream_run][-1])
        work = self._work_of(call)
        return isinstance(work, Triggered) and work.caller in self._rebuilt_wakes

    def _piece_of(self, call):
        """None if the call's trigger was never answered, and its order does not name the work."""
        work = self._work_of(call)
        return work and (work, call.part)

    def _work_of(self, call):
        if call.job == PAYOUTS:
            return call.job, call.label
        if call.run in self._merged:
            return call.run  # "Its timer key makes it stand for another undone trigger too".
        if call.job == CLEANUP and self._followed_ends.get(call.run) != "SUCCEEDED":
            return (
                call.run in self._followed_ends and call.run
            )  # "So does each follower of a failure."
        if call.upstream_run:
            upstream = self._work_of(self._calls[call.upstream_run][-1])
            return upstream and (call.job, upstream)
        work = self._named.get(call.label) or self._triggered.get(call.run)
        if (call.job, call.label) not in self._sent or (work and work.order != call.label):
            self._report(1, f"{call.run} is called for {call.label}, which nobody gave it")
        return work

    # Rule 1: what a follower reads

    def has_parts(self, run):
        return any(call.part for call in self._calls[run])

    def read(self, call, outcome, args):
        self._followed_ends[call.run] = outcome.state
        if outcome.run != call.upstream_run:
            self._wrong(call, f"{outcome.run} as its upstream run")
        calls = self._calls[call.upstream_run]
        if not calls:
            self._wrong(call, "a run that was never called")
            return
        if call.job == REPORT and calls[-1].label != call.label:
            self._wrong(call, f"the run of {calls[-1].label}")
        if args.get("order") != calls[-1].arguments.get("order"):
            self._wrong(call, f"the arguments {args}")
        if self.has_parts(call.upstream_run):
            return
        if outcome.state != "SUCCEEDED" and call.job == CLEANUP:
            self._check_failure(call, outcome, calls)
            return
        self._check_success(call, outcome, calls)
        if args.get("url") != calls[-1].arguments.get("url"):
            self._wrong(call, f"the arguments {args}")

    def read_parts(self, call, parts):
        """A total is over all the work of its day or trigger, apart from dismissed parts."""
        if call.job == REPORT:
            works = self._days.of(BILL, call.label)
            expected = {work.part for work in works if work.state is State.DONE}
        else:
            expected = set(METERED)
        if missing := expected - parts.keys():
            self._wrong(call, f"a total that lacks {sorted(missing)}")
        for name, outcome in parts.items():
            self.read_part(call, name, outcome)

    def read_part(self, call, name, outcome):
        calls = [each for each in self._calls[call.upstream_run] if each.part == name]
        if outcome.run != f"{call.upstream_run}@{name}":
            self._wrong(call, f"{outcome.run} as the part {name}")
        if calls and calls[-1].result == "succeeded":
            self._check_success(call, outcome, calls)
        elif outcome.state == "SUCCEEDED" or not isinstance(outcome.result, Exception):
            self._wrong(call, f"{outcome} for a part that has not succeeded")

    def could_not_read(self, call, error):
        """A follower has a copy of its upstream run, but not of the parts."""
        upstream = self._calls[call.upstream_run]
        return_time = self._return_times.get(call.job)
        was_absent = return_time is not None and return_time >= upstream[-1].time
        is_from_a_row = was_absent or call.run.endswith("-detached")
        lacks_copy = is_from_a_row or call.run in self._without_copy
        is_copied = not (lacks_copy or self.has_parts(call.upstream_run))
        if is_copied or not self._may_be_evicted(upstream):
            self._report(1, f"{call.run} cannot read data that must be kept: {error}")

    def _check_success(self, call, outcome, calls):
        """An earlier success of the run has lost its report."""
        if isinstance(outcome.result, Exception) and outcome.state == "SUCCEEDED":
            self.could_not_read(call, outcome.result)
        elif (outcome.state, outcome.result, outcome.error) != (
            "SUCCEEDED",
            calls[-1].output,
            None,
        ):
            self._wrong(call, f"{outcome}, although the result was {calls[-1].output}")

    def _check_failure(self, call, outcome, calls):
        has_failed = any(each.result in ("failed", "interrupted") for each in calls)
        if not (has_failed and outcome.error is not None and isinstance(outcome.result, Exception)):
            self._wrong(call, str(outcome))

    def _wrong(self, call, what):
        self._report(1, f"a wrong handover: {call.run} has read {what}")

    # Rules 2 and 5

    def unexplained(self, rows, now):
        """Describes the owed runs that neither run, are listed, nor may wait."""
        listed = {row.run for row in rows}
        counted = {row.job for row in rows if row.kind in COUNTS}
        for run in self._unfinished(now):
            job, calls = _job_of(run), self._calls[run]
            if calls and run not in listed and job in counted:
                self._written_off.add(run)  # Beyond a bound, only a count is left.
            elif run not in listed and not self._may_wait(job, calls):
                yield run
        with_gaps = {row.job for row in rows if row.kind == "gap"}
        for run, job in self._unfollowed():
            if (run, job) in self._missed and job in counted and job not in with_gaps:
                self._counted.add((run, job))  # The list had no room for its row.
            elif job not in with_gaps and not self._may_wait(job, []):
                yield f"the run of {job} after {run}"

    def owed(self, now):
        followers = (f"the run of {job} after {run}" for run, job in self._unfollowed())
        return [*self._unfinished(now), *followers]

    def unfinished_chain(self, run):
        """Yields what has yet to succeed of a run and its followers."""
        if not self._has_succeeded(run):
            yield run
        for job in FOLLOWERS.get(_job_of(run), ()):
            if not self._followers[run, job] and (run, job) not in self._missed:
                yield f"the run of {job} after {run}"
            for follower in sorted(self._followers[run, job]):
                if job != CLEANUP or len(self._followers[run, job]) == 1:
                    yield from self.unfinished_chain(follower)

    def may_be_incomplete(self, run):
        """Whether a step of a run's chain can have left the history, or was never started."""
        if self._calls[run] and self._may_be_evicted(self._calls[run]):
            return True
        if any(missed == run for missed, _ in self._missed):
            return True
        followers = (self._followers[run, job] for job in FOLLOWERS.get(_job_of(run), ()))
        return any(self.may_be_incomplete(each) for runs in followers for each in runs)

    def _unfinished(self, now):
        called = (run for run, calls in self._calls.items() if calls and _job_of(run) in JOBS)
        due = (run for run, time in self._due.items() if time + SLACK <= now)
        runs = dict.fromkeys((*called, *due))
        return [
            run for run in runs if run not in self._written_off and not self._has_succeeded(run)
        ]

    def _unfollowed(self):
        """Rule 2: a follower finds a missed run "only while the upstream job stores" it."""
        return [
            (run, job)
            for run in list(self._calls)
            for job in FOLLOWERS.get(_job_of(run), ())
            if self._has_succeeded(run) and not self._followers[run, job]
            if (run, job) not in self._counted
            if (run, job) not in self._missed or not self._may_be_evicted(self._calls[run])
        ]

    def _has_succeeded(self, run):
        results = {call.part: call.result for call in self._calls[run]}
        parts = METERED if _job_of(run) == METER else ("",)
        return all(results.get(part) == "succeeded" for part in parts)

    def _may_wait(self, job, calls):
        """Rule 5: a retry can wait for a busy worker, and it "keeps its job's turn"."""
        days = self._days
        if not days.has_workers or self._is_paused(job) or job in days.release.absent:
            return True
        may_be_retried = any(call.result == "interrupted" for call in calls)
        return days.has_full_worker and (may_be_retried or job == PAYOUTS)

    def _is_paused(self, job):
        return not self._days.paused.isdisjoint((job, TEAM))


def _job_of(run):
    return run.rpartition("/")[0]
