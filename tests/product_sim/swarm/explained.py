"""Every handler call is explained by a schedule, a subscribed event, or a request.

A "try" is the attempts of a run from its creation or from a manual retry. A scheduled time, a
trigger or an upstream run explains one try. Each request whose documented scope includes that work
explains one more. A request counts once it is sent, since one without a reply may take effect.
"""

from collections import Counter, defaultdict

from tests.product_sim import definitions, site
from tests.product_sim.checks.check import Check
from tests.product_sim.model import ms

REPEATING = ("backfill", "retry_runs", "retry_matching", "repair_undone")


class Explained(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._requests = []  # that can run work again
        self._trigger_counts = Counter()  # by job
        self._triggered = defaultdict(set)  # runs, by job and part
        self._tries = Counter()  # by job, part and cause
        self._runs_after = defaultdict(set)  # by job, part and upstream run
        self._newest = {}  # the context of each run's newest call

    def sent(self, request):
        if request.method in (*REPEATING, "dismiss"):
            self._requests.append(request)
        elif request.method == "trigger":
            self._trigger_counts[request.name] += 1
        elif request.method == "trigger_many":
            self._trigger_counts.update(getattr(each, "job", each) for each in request.triggers)

    def delivered(self, subscription, event):
        kinds = {kind.name for kind in self.sim.subscriptions[subscription].events}
        assert event.kind.name in kinds, f"{subscription} did not subscribe to {event.kind}"
        assert site.watches(subscription, event.job), f"{subscription} does not watch {event.job}"

    def called(self, run, call):
        context = call.context
        if not self._begins_try(context):
            return
        cause, allowed = self._cause_of(context)
        allowed += sum(self._includes(request, context) for request in self._requests)
        work = context.job, context.part, cause
        if context.upstream_run and self._follows_any_end(context.job):
            # Each end of the upstream run has a run of its own, and one request can retry them all.
            self._runs_after[work].add(context.run)
            assert len(self._runs_after[work]) <= allowed, (
                f"{context.run} follows no end of {cause}"
            )
            work = *work, context.run
        self._tries[work] += 1
        assert self._tries[work] <= allowed, (
            f"{context.run} is try {self._tries[work]} for {cause}, but {allowed} are explained"
        )

    def _follows_any_end(self, name):
        return any(each.condition == "ANY" for job in self._versions(name) for each in job.after)

    def _begins_try(self, context):
        before = self._newest.get(context.idempotency_key)
        if before and before.fencing_token > context.fencing_token:
            return False  # A stalled worker has started an old attempt.
        self._newest[context.idempotency_key] = context
        if before is None:
            return True
        return context.attempt <= before.attempt and context.snooze_count <= before.snooze_count

    def _cause_of(self, context):
        """Returns what the call is for, and how many tries that explains."""
        versions = self._versions(context.job)
        if upstream := context.upstream_run:
            followed = {each.job for job in versions for each in job.after}
            return upstream, int(_job_of(upstream) in followed)
        if context.nominal_time:
            periods = filter(None, map(definitions.period_ms, versions))
            is_scheduled = any(ms(context.nominal_time) % period == 0 for period in periods)
            return context.nominal_time, int(is_scheduled)
        if any(job.fixed_delay for job in versions):
            return context.idempotency_key, 1
        runs = self._triggered[context.job, context.part]
        runs.add(context.run)
        return context.idempotency_key, int(len(runs) <= self._trigger_counts[context.job])

    def _includes(self, request, context):
        """How many tries of this work a request explains (history.md and pipelines.md)."""
        if request.method == "repair_undone":
            return self._repairs(request, context)
        if request.method == "dismiss":  # repair.md: it can end the upstream run once more.
            is_upstream = _job_of(context.upstream_run or "") == request.name
            return int(is_upstream and self._follows_any_end(context.job))
        if request.method == "retry_matching":
            named = {job for job, _ in self.sim.definitions if job.startswith(request.parent)}
        elif request.method == "retry_runs":
            named = set(map(_job_of, request.names))
        else:
            named = {request.name}
        count = int(context.job in named and _selects(request, context))
        if not (context.upstream_run or getattr(request, "downstream", False)):
            return count
        linked = self._below(named)
        # An `after` run can be retried, and also be started again by its upstream run.
        if context.upstream_run:
            return count + (context.job in linked)
        return count or int(context.job in linked and context.nominal_time is not None)

    def _repairs(self, request, context):
        """repair.md: the listed work of the named jobs, and the runs that had waited for it."""
        jobs = {job for job, _ in self.sim.definitions}
        named = {job for job in jobs if request.parent in (job, f"{site.team_of(job)}/")}
        is_named = context.job in named and context.run.startswith(request.run)
        if request.from_time is not None:
            is_named = is_named and context.nominal_time is not None and _selects(request, context)
        return is_named + (context.job in self._below(named))

    def _below(self, names):
        """The jobs below these, by any definition that was written."""
        links = {
            (upstream, job.name)
            for job in self.sim.definitions.values()
            for upstream in definitions.upstream_of(job)
        }
        found = set()
        while more := {end for start, end in links if start in names | found} - found:
            found |= more
        return found

    def _versions(self, name):
        return [job for job in self.sim.definitions.values() if job.name == name]


def _selects(request, context):
    """Whether a request that names the call's job also includes its run or its times."""
    if request.method == "retry_matching":
        return True
    if request.method == "retry_runs":
        # A child's name extends its parent's, and all runs for one time share their tries.
        return context.run.startswith(tuple(name.partition("~")[0] for name in request.names))
    if context.nominal_time is None:
        return bool(context.upstream_run)
    to_time = request.to_time
    if request.method == "repair_undone" and request.reply:
        to_time = to_time or request.reply.to_time  # The default is the time of the request.
    ends_before = to_time is not None and to_time < context.covers_from
    return ms(request.from_time) <= ms(context.covers_to) and not ends_before


def _job_of(run):
    return run.rpartition("/")[0]
