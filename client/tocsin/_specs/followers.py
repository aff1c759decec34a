"""Infers the policies of a declared follower whose code evidently reads `ctx.upstream`.

Each run of such a job works on other data, so no run can do the work of another:

    it follows only tasks     its runs execute side by side, as theirs do
    it follows anything else  its runs execute one at a time, and a pause merges none

The second is stated as `misfire: all`. `latest_only: false` would also declare that the function
reads its day, which would give it several runs after one upstream run that covers several days.
The cluster cannot infer either, because it does not see the code.
"""

import dis
import inspect
from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from types import CodeType

from tocsin._signature import Parameters
from tocsin._specs.job_code import Declaration, starts_by_itself
from tocsin._specs.job_documents import comes_after
from tocsin.types import Job, MisfirePolicy, OverlapPolicy

_ATTRIBUTES = frozenset({"upstream", "upstream_async"})


def with_policies(declaration: Declaration, declared: Mapping[str, Declaration]) -> Declaration:
    """Sets what a follower's options leave open. `declared` has its application's jobs by name."""
    job = declaration.document.job
    if not job.after or job.latest_only or not _reads_upstream(declaration.parameters):
        return declaration
    if _follows_only_tasks(job, declared):
        if job.overlap_policy is not OverlapPolicy.DEFAULT or _has_own_order(job):
            return declaration
        job = replace(job, overlap_policy=OverlapPolicy.ALLOW)
    elif job.misfire_policy is MisfirePolicy.DEFAULT and job.latest_only is None:
        job = replace(job, misfire_policy=MisfirePolicy.ALL)
    return replace(declaration, document=replace(declaration.document, job=job))


def _has_own_order(job: Job) -> bool:
    """As for a task, a concurrency key or parts keep the usual overlap policy."""
    return bool(job.concurrency_key or job.parts or job.each_host)


def _follows_only_tasks(follower: Job, declared: Mapping[str, Declaration]) -> bool:
    """Whether every chain that leads to a job begins with a task, and keeps no order."""
    seen: set[str] = set()
    followers = [follower]
    while followers:
        job = followers.pop()
        if starts_by_itself(replace(job, after=())):
            return False
        for name in set(comes_after(job)) - seen:
            seen.add(name)
            upstream = declared.get(name)
            if upstream is None or upstream.document.job.overlap_policy is OverlapPolicy.IN_ORDER:
                return False
            if starts_by_itself(upstream.document.job):
                followers.append(upstream.document.job)
            elif not upstream.parameters.signature.parameters:
                return False
    return True


def _reads_upstream(function: Parameters) -> bool:
    code = getattr(inspect.unwrap(function.function), "__code__", None)
    if code is None:
        return False
    return any(_reads_from(each, function.context) for each in _with_inner(code))


def _with_inner(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_inner(constant)


def _reads_from(code: CodeType, context: str | None) -> bool:
    """Another object's `upstream` does not count, unless the code also calls `current`."""
    if _ATTRIBUTES.isdisjoint(code.co_names):
        return False
    instructions = (each for each in dis.get_instructions(code) if each.opname != "EXTENDED_ARG")
    for load, read in pairwise(instructions):
        if read.opname != "LOAD_ATTR" or read.argval not in _ATTRIBUTES:
            continue
        # One instruction can load two variables.
        variable = load.argval[-1] if isinstance(load.argval, tuple) else load.argval
        if "current" in code.co_names or (context is not None and variable == context):
            return True
    return False
