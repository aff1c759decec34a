"""The keys under which the dispatcher files runs that cannot start yet.

Runs under one key wait in line, so two conditions must never share a key. Each key borrows the kind
of a real scope, and differs from all others of that kind by its shape:

    QUEUE   queue                    a real queue
            /polled                  starts with a slash
            /in-line
            namespace/               ends with a slash
            namespace/queue          two parts
            namespace//earlier       three parts, of which the second is empty
            namespace/job/hold       three parts; no run has the id `hold`, `keyless` or `update`
            namespace/job/update
            namespace/job/keyless
            namespace/job/id         a run, whose id is a time or has a prefix such as `manual-`
    KEY     namespace/key            a real concurrency key
            namespace/job@           the others contain `@`, and differ in what surrounds it
            namespace/job@@
            namespace/job@feature
            namespace/job/id@

This holds because the name of a namespace, job, queue or concurrency key is never empty, and
contains neither `/` nor `@`.
"""

import functools

from tocsin_node.core.model import CHILD_MARK, Run, Scope, ScopeKind, namespace_of

_QUEUE, _KEY = ScopeKind.QUEUE, ScopeKind.KEY
POLLED: Scope = _QUEUE, "/polled"  # the leader tests these runs again every 2 seconds
IN_LINE: Scope = _QUEUE, "/in-line"  # these runs are not filed until they are first in their line
_BEHIND = 3 * CHILD_MARK


def move_scope(namespace: str) -> Scope:
    """Where runs wait while their namespace moves to another shard."""
    return _QUEUE, f"{namespace}/"


def grant_scope(run: Run) -> Scope:
    """Where a run waits until its queue is granted to its namespace."""
    return _QUEUE, f"{namespace_of(run.job)}/{run.template.queue}"


def withheld_scope(run: Run) -> Scope:
    """Where the runs of a namespace's earlier team wait."""
    return _QUEUE, f"{namespace_of(run.job)}//earlier"


def hold_scope(job: str) -> Scope:
    """Where held runs wait, so that a run triggered during the hold is not queued behind them."""
    return _QUEUE, f"{job}/hold"


def update_scope(job: str) -> Scope:
    """Where runs wait while their job's runs follow an edit."""
    return _QUEUE, f"{job}/update"


@functools.lru_cache(maxsize=1_024)
def child_scopes(job: str) -> tuple[Scope, Scope]:
    """Returns the two dictionary keys under which the dispatcher files a job's blocked child runs.

    The first is for children that wait for room under `max_parallel`. The second is for children
    that wait for another child of the job on the same host.
    """
    return (_KEY, job + CHILD_MARK), (_KEY, job + 2 * CHILD_MARK)


def passed_scope(parent: str) -> Scope:
    """Returns the key under which the dispatcher files the children of an overtaken parent run.

    While a pause holds back a parent, a triggered run of the job may start ahead of it. The
    parent's children must then wait for that run to end. Each parent has its own key, so that its
    children do not block those of other parents.
    """
    return _KEY, parent + CHILD_MARK


def behind_scope(parent: str) -> Scope:
    """Returns the key for the children of the passed parent that continues after this one.

    Only a change of one of those two parents can let them start.
    """
    return _KEY, parent + _BEHIND


def is_behind_scope(scope: Scope) -> bool:
    return scope[1].endswith(_BEHIND)


def lane_scope(job: str, features: tuple[str, ...]) -> Scope:
    """Returns the key under which proposed grants of a job's child runs on one host are counted.

    The last item of `features` names that host.
    """
    return _KEY, job + CHILD_MARK + features[-1]


def turn_scope(run: str) -> Scope:
    """Where runs wait for this active run, which has the same trigger key, under `per_key`."""
    return _QUEUE, run


def keyless_scope(job: str) -> Scope:
    """Where a job's runs without a trigger key wait for their turn, under `per_key`."""
    return _QUEUE, f"{job}/keyless"
