"""Compares the calls of handlers with the steps that committed. It knows nothing of the outbox."""

import itertools
from collections import Counter, defaultdict
from typing import NamedTuple

from tests.chaos.signups.plan import kept_steps

# Any call of the cluster takes time, so a change this close to a due time may fall on either side.
MARGIN_S = 1.0
CLOCK_ERROR_S = 0.5  # between cluster time and this machine's clock


class Step(NamedTuple):
    name: str
    kind: str
    key: str
    call_time: float
    due_time: float


class Call(NamedTuple):
    step: str
    idempotency_key: str
    time: float


class Answer(NamedTuple):
    """The end of a request. Its status is None if the connection broke."""

    status: int | None
    start_time: float
    end_time: float


class Verdict:
    """Judges one database's history.

    Args:
        answers: by the number of their sign-up.
        steps: those that committed, by rising ID.
        calls: in the order in which they happened.

    Attributes:
        faults: a line for each broken promise.
        counts: how often each case occurred.
    """

    def __init__(self, signups, answers, steps, calls):
        self.faults = []
        self.counts = Counter({"committed steps": len(steps), "calls": len(calls)})
        self._answers = answers
        self._calls = calls
        self._required = {step.name for step in steps if step.kind in ("welcome", "post")}
        self._optional = set()
        self._forbidden = {}  # the reasons, by step
        self._judge_requests(signups, {step.name for step in steps})
        for own in _by_key(steps, "set", "cancel"):
            self._judge_timers(own)
        self._judge_calls({step.name: step for step in steps})
        self._judge_order(steps)

    def _judge_requests(self, signups, committed):
        for signup in signups:
            number = signup["number"]
            status = self._answers[number].status
            if signup["death"] and status is None:
                self.counts["killed requests"] += 1
                self._optional.add(signup["outside"])
            elif status != 200:
                self.faults.append(f"sign-up {number} failed with the status {status}")
            elif not committed.issuperset(kept_steps(signup["block"])):
                self.faults.append(f"sign-up {number} succeeded, but did not commit")
            elif signup["outside"]:
                self._required.add(signup["outside"])

    def _judge_timers(self, steps):
        """Decides about each timer of one key."""
        for index, timer in enumerate(steps):
            if timer.kind != "set":
                continue
            later = steps[index + 1 :]
            if later and self._committed_by(later[0]) < timer.due_time - MARGIN_S:
                change = "moved" if later[0].kind == "set" else "cancelled"
                self._forbidden[timer.name] = f"was {change} by {later[0].name} before it was due"
                self.counts[f"{change} timers"] += 1
            elif any(_may_drop(change, timer) for change in later):
                self._optional.add(timer.name)
                self.counts["timers that may run"] += 1
            else:
                self._required.add(timer.name)
                self.counts["timers that must run"] += 1

    def _committed_by(self, step):
        return self._answers[int(step.name.partition(".")[0])].end_time

    def _judge_calls(self, steps):
        keys = defaultdict(set)
        for call in self._calls:
            keys[call.step].add(call.idempotency_key)
            if call.step in steps and call.time < steps[call.step].due_time - CLOCK_ERROR_S:
                self.faults.append(f"{steps[call.step]} ran early, at {call.time}")
        self.counts["repeated calls"] = len(self._calls) - len(keys)
        for name in sorted(self._required - keys.keys()):
            self.faults.append(f"{steps.get(name, name)} never ran")
        for name in sorted(keys.keys() - self._required - self._optional):
            reason = self._forbidden.get(name, "did not commit")
            self.faults.append(f"{steps.get(name, name)} ran, but {reason}")
        for name, own in keys.items():
            if len(own) > 1:
                self.faults.append(f"{name} ran under several idempotency keys: {sorted(own)}")

    def _judge_order(self, steps):
        accounts = {step.name: step.key for step in steps if step.kind == "post"}
        called = defaultdict(list)
        for call in self._calls:
            called[accounts.get(call.step)].append(call.step)
        for own in _by_key(steps, "post"):
            account = own[0].key
            expected = [step.name for step in own]
            found = [name for name, _ in itertools.groupby(called[account])]  # without retries
            if found != expected:
                self.faults.append(f"account {account} ran {found} instead of {expected}")


def _may_drop(change, timer):
    """A cancellation also ends a timer that is only late. Another timer does not."""
    return change.kind == "cancel" or change.call_time < timer.due_time + CLOCK_ERROR_S


def _by_key(steps, *kinds):
    found = defaultdict(list)
    for step in steps:
        if step.kind in kinds:
            found[step.key].append(step)
    return found.values()
