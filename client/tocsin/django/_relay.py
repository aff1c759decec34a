"""The job that sends the rows of processes that have died, and fails while rows are stuck.

It is a job, and not a thread of the worker, because a worker's credential may trigger only under a
lease. That lease covers one namespace, so each namespace of the application gets a relay. One of
them is the main relay, which also takes any row that belongs to none of the others.
"""

from collections.abc import Collection
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django.db.models import Q, QuerySet
from django.db.models.functions import Now

from tocsin import outbox
from tocsin._owner_labels import GENERATED_LABEL, RELAY
from tocsin._signature import Parameters
from tocsin._specs import job_code
from tocsin._specs.job_code import Declaration
from tocsin.context import Context
from tocsin.django import _store
from tocsin.django._worker import ProjectWorker, project_worker
from tocsin.outbox import Place
from tocsin.types import Job

if TYPE_CHECKING:
    from tocsin.django.models import Outbox

STUCK = timedelta(minutes=1)  # the age at which a refused row fails the relay
LATE = timedelta(minutes=15)  # the same for any other row, unless three periods are longer
LOST = timedelta(days=3)  # the same for the row of a job that this application does not know
HEAD_START = timedelta(seconds=2)  # A younger row is probably being sent by its caller.


def relay(ctx: Context, is_main: bool = True) -> None:
    """Sends the rows that wait in the outbox."""
    worker = project_worker()
    own = ctx.job.partition("/")[0]
    scope = Q(namespace=own)
    if is_main:
        jobs = [each.document.job for each in worker._declarations.values()]
        scope = ~Q(namespace__in=set(map(_declared_namespace, jobs)) - {own, ""})
    stores = [_RelayedStore(alias, scope) for alias in _store.aliases()]
    outbox.relay(
        ctx, worker._client(), stores, stuck=_RelayedStore.stuck, patience=worker.relay_every
    )


class _RelayedStore(_store.Store):
    """Leaves the newest rows to their callers. Otherwise a busy site would keep the relay going."""

    def page(self, after_id: int, limit: int) -> list[Place]:
        _store.use_autocommit(self.alias)
        if not _store.has_outbox(self.alias):
            return []
        places = super().page(after_id, limit)
        if not places:
            return []
        ids = [each.id for each in places]
        old = self._rows().filter(id__in=ids, create_time__lt=Now() - HEAD_START)
        last_id = old.order_by("-id").values_list("id", flat=True).first() or 0
        return [each for each in places if each.id <= last_id]

    def stuck(self) -> str:
        if not _store.has_outbox(self.alias):
            # Another database may be a replica, or one that Django does not manage.
            return _store.missing_table(self.alias) if self.alias == _store.aliases()[0] else ""
        refused = self._rows().exclude(error="")
        if found := _describe(refused, STUCK):
            return f"the cluster refuses rows in {self}: {found}"

        # A row that no relay takes never gets an error, so only its age shows that it is stuck.
        worker = project_worker()
        late = max(LATE, 3 * worker.relay_every)
        if found := _describe(_store.rows(self.alias), late):
            return f"rows have waited for over {late} in {self}: {found}"
        others = _store.rows_of_other_apps(self.alias)
        own_jobs = {each.document.job.name for each in worker._declarations.values()}
        if found := _describe(others.filter(job__in=own_jobs), late) or _describe(others, LOST):
            return f"rows of another application, or of an earlier name, wait in {self}: {found}"
        return ""


def _describe(rows: QuerySet[Outbox], age: timedelta) -> str:
    """Describes those of the rows that are older than `age`. Empty if there are none."""
    old = rows.filter(create_time__lt=Now() - age)
    first = old.order_by("id").defer("request").first()
    if first is None:
        return ""
    return f"{old.count():,} in all, first {first}; to list them, run: manage.py tocsin_outbox"


def handler_name(worker: ProjectWorker) -> str:
    return f"{worker.app}.tocsin-outbox"  # No function can have this name.


def declarations(worker: ProjectWorker, own_namespace: str) -> list[Declaration]:
    """A relay for each namespace of the declared jobs.

    Args:
        own_namespace: That of the jobs whose names have none.
    """
    if not _store.aliases():
        return []
    jobs = [each.document.job for each in worker._declarations.values()]
    by_namespace: dict[str, list[Job]] = {}
    for job in jobs:
        by_namespace.setdefault(_declared_namespace(job) or own_namespace, []).append(job)
    has_bare_names = not all(map(_declared_namespace, jobs))
    main = own_namespace if has_bare_names else min(by_namespace)

    period = f"{worker.relay_every.total_seconds():.0f}s"
    name = f"{str(worker.app).lower()[:56]}-outbox"
    labels = worker._job_defaults.get("labels") or {}  # Alerts may be routed by them.
    found = []
    for namespace, neighbours in sorted(by_namespace.items()):
        options: dict[str, Any] = {
            "name": name if has_bare_names and namespace == main else f"{namespace}/{name}",
            "handler": handler_name(worker),
            "args": {"is_main": namespace == main},
            "every": period,
            "jitter": period,
            "overlap": "queue_one",
            "priority": 9,
            "labels": {**labels, GENERATED_LABEL: RELAY},
        }
        if queue := _queue(worker, {job.queue for job in neighbours}):
            options["queue"] = queue
        found.append(job_code.read(Parameters(relay), options))
    return found


def _declared_namespace(job: Job) -> str:
    return job.name.rpartition("/")[0]


def _queue(worker: ProjectWorker, used: Collection[str]) -> str:
    """A queue that has workers, and that the namespace may use. Empty means the implied one."""
    preferred = "", worker._job_defaults.get("queue") or "", *worker.queues
    return next((each for each in preferred if each in used), min(used))
