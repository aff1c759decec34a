"""What a handler gets is what its user defined, for the right times, and only when it may run."""

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import LISTED_NAMES
from tests.product_sim.model import ms


def part_names(job):
    if job.is_listed:
        return LISTED_NAMES
    return [str(each) for each in (range(job.parts) if isinstance(job.parts, int) else job.parts)]


def period_of(context):
    times = context.nominal_time, context.covers_from, context.covers_to
    return (*(time and ms(time) for time in times), context.covers_count)


class Executions(Check):
    def __init__(self, sim):
        super().__init__(sim)
        self._owners = {}  # by idempotency key
        self._values = {}  # of parameters, by triggered run

    def created(self, run):
        if run.cause == "TRIGGER":
            given = getattr(run.request, "params", None) or {}
            origin = run.shown.origin
            keeps_defaults = origin.params and not origin.has_own_params  # before schema 12
            self._values[run] = (_defaults(run.definition) if keeps_defaults else {}) | given

    def replaced(self, run):
        self.created(run)

    def assigned(self, run):
        """pausing.md, and "Overlapping runs" in schedules.md."""
        assert not run.is_held, f"{run} was assigned during a hold"
        assert not run.root.shown.cancel_requested, f"{run} was assigned after its cancellation"
        assert self.history.time_ms >= run.shown.due_time_ms, f"{run} was assigned early"
        if run.is_parent:
            return
        if run.parent and (most := run.life.definition.max_parallel):
            leased = [
                each for each in run.life.unfinished.values() if each.parent and each.is_running
            ]
            assert len(leased) <= most, f"{leased} exceed max_parallel"
        for other in run.life.unfinished.values():
            if other.root is not run.root and other.shown.lease is not None:
                assert _may_overlap(run, other), f"{run} overlaps {other}"

    def called(self, run, call):
        job, context, root = call.definition, call.context, run.root
        pairs = {
            "payload": (call.payload, getattr(root.request, "payload", None) or job.payload),
            "handler": (call.handler, job.handler),
            "queue": (context.queue, job.queue),
            "parameters": (dict(context.params), self._expected_values(root, job)),
        }
        if root.times and not context.host:
            nominal_ms = root.shown.nominal_time_ms
            expected = nominal_ms, min(root.times), max(root.times), len(root.times)
            pairs["times"] = period_of(context), expected
        for name, (got, expected) in pairs.items():
            assert got == expected, f"{run} ran with {name} {got}, not {expected}"
        if job.each_host:
            assert context.host == call.worker.host, f"{run} ran on {call.worker.host}"
        elif not job.is_listed:  # `ListedParts` knows each run's names.
            assert context.part in (part_names(job) or [""]), f"{run} ran as part {context.part!r}"
        assert call.worker.host in site.hosts_of(job.queue), f"{run} ran in another queue"
        owner = self._owners.setdefault(context.idempotency_key, root)
        assert owner is root, f"{run} has the idempotency key of an earlier run"

    def _expected_values(self, run, job):
        """parameters.md: a triggered run keeps the given values that are still declared."""
        values = _defaults(job) | self._values.get(run, {})
        for param in job.params:
            assert param.name in values, f"{run} ran without the required {param.name}"
            value = values[param.name]
            is_typed = param.default is None or type(value) is type(param.default)
            assert is_typed, f"{run} ran with {value!r} as {param.name}"
            assert value in (param.choices or [value]), f"{run} ran with {value!r}"
        return {param.name: values[param.name] for param in job.params}


def _defaults(job):
    return {param.name: param.default for param in job.params if param.default is not None}


def _may_overlap(one, other):
    """parts.md: except between hosts' children, a moved child's parent gives the policy."""
    if one.root.definition.overlap_policy == other.definition.overlap_policy == "ALLOW":
        return True  # jobs.md: one run keeps its definition, and the other's attempt continues.
    by_host = one.definition.each_host and other.definition.each_host
    jobs = [(run if by_host else run.root).definition for run in (one, other)]
    if all(job.each_host for job in jobs) and one.shown.part_name != other.shown.part_name:
        return True
    policies = ("ALLOW",) if one.key == other.key else ("ALLOW", "PER_KEY")
    return all(job.overlap_policy in policies for job in jobs)
