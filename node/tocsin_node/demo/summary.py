"""Puts the demo's counts into sentences, which it prints before its line of JSON."""

from tocsin_node.demo.audit import Verdict


def summary(verdict: Verdict, failover_s: float | None) -> list[str]:
    """The lines of the summary, whether or not the audit passed.

    Args:
        failover_s: the time from the leader's kill to the start of the first command that was
            assigned after it; None if no such command started.
    """
    return [_scheduled_times(verdict), _failover(failover_s), _fencing(verdict), _repeats(verdict)]


def _scheduled_times(verdict: Verdict) -> str:
    return (
        f"Of {verdict.occurrences_due} scheduled times, {verdict.runs_succeeded} ran,"
        f" {_counted(verdict.coalesced, 'was', 'were')} merged into other runs,"
        f" and {_counted(verdict.lost, 'was', 'were')} lost."
    )


def _failover(failover_s: float | None) -> str:
    if failover_s is None:
        return "After the leader was killed, no new command started."
    return f"After the leader was killed, commands started again in {failover_s:.2f} s."


def _fencing(verdict: Verdict) -> str:
    reports = _counted(verdict.stale_refused, "stale report", "stale reports")
    return f"A worker was frozen and resumed, and the cluster rejected {reports}."


def _repeats(verdict: Verdict) -> str:
    retries = _counted(verdict.duplicate_effects, "retry", "retries")
    completions = _counted(verdict.duplicate_completions, "completion was", "completions were")
    return f"{retries} started a command again, and {completions} recorded twice."


def _counted(count: int, singular: str, plural: str) -> str:
    return f"{count} {singular if count == 1 else plural}"
