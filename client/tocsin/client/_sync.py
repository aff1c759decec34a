"""`Client`: a blocking wrapper for every method of `AsyncClient`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from types import TracebackType
from typing import Any, Self, Unpack

from tocsin._log_chunk import LogChunk
from tocsin._transport.channel import Pool
from tocsin.access import AccessEvent, AccessPolicy, Identity, IssuedToken, Token
from tocsin.calendar import Calendar, CalendarApplied, CalendarPreview, OnExcluded
from tocsin.client._async import TIMEOUT, AsyncClient, Endpoints
from tocsin.client._handlers import JobFields, job_of
from tocsin.client._portal import Portal
from tocsin.client._runs import Progress
from tocsin.client._triggered import TriggeredRun, TriggeredRuns
from tocsin.diagnostics import NodeDiagnostics
from tocsin.schedule import Schedule
from tocsin.types import (
    Applied,
    Backfill,
    Backup,
    ClusterStatus,
    Explanation,
    Fence,
    ItemResult,
    Job,
    JobAudit,
    JobResult,
    Member,
    OccurrenceRange,
    Preview,
    Queue,
    QueueKind,
    Run,
    RunChanges,
    Trigger,
    TzdataApplied,
    TzdataPlan,
    TzdataStatus,
    WideChange,
    WorkerInfo,
)


class Client:
    """A client for code without an event loop; usable from any thread; `with` closes it.

    Arguments, methods and errors are those of AsyncClient. The work happens on one background
    thread, started by the first call.
    """

    def __init__(
        self,
        endpoints: Endpoints | Pool = None,
        *,
        timeout: float = TIMEOUT,
        credentials: str | Path | None = None,
    ) -> None:
        self._async = AsyncClient(endpoints, timeout=timeout, credentials=credentials)
        self._portal = Portal(self._async.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections and ends the background thread; a later call starts it anew."""
        self._portal.close()

    @property
    def nodes(self) -> dict[str, str]:
        """As AsyncClient.nodes."""
        return self._async.nodes

    # Jobs

    def create_job(
        self, job: Job, *, request_id: str | None = None, validate_only: bool = False
    ) -> Job:
        """As AsyncClient.create_job."""
        return self._portal.run(
            self._async.create_job(job, request_id=request_id, validate_only=validate_only)
        )

    def apply_job(
        self,
        job: Job | str | None = None,
        *,
        handler: Callable[..., Any] | str | None = None,
        schedule: Schedule | Sequence[Schedule] = (),
        args: Mapping[str, Any] | None = None,
        request_id: str | None = None,
        validate_only: bool = False,
        **fields: Unpack[JobFields],
    ) -> Applied:
        """As AsyncClient.apply_job."""
        wanted = job_of(job, handler, schedule, args, fields)
        return self._portal.run(
            self._async.apply_job(wanted, request_id=request_id, validate_only=validate_only)
        )

    def update_job(
        self,
        name: str,
        *,
        handler: str | None = None,
        schedule: Schedule | Sequence[Schedule] | None = None,
        cron: str | None = None,
        args: Mapping[str, Any] | None = None,
        validate_only: bool = False,
        **fields: Unpack[JobFields],
    ) -> Applied:
        """As AsyncClient.update_job."""
        return self._portal.run(
            self._async.update_job(
                name,
                handler=handler,
                schedule=schedule,
                cron=cron,
                args=args,
                validate_only=validate_only,
                **fields,
            )
        )

    def apply_jobs(self, jobs: Iterable[Job], *, request_id: str | None = None) -> list[JobResult]:
        """As AsyncClient.apply_jobs."""
        return self._portal.run(self._async.apply_jobs(jobs, request_id=request_id))

    def get_job(self, name: str, *, stale_ok: bool = False) -> Job:
        """As AsyncClient.get_job."""
        return self._portal.run(self._async.get_job(name, stale_ok=stale_ok))

    def dependants_of(self, name: str) -> list[str]:
        """As AsyncClient.dependants_of."""
        return self._portal.run(self._async.dependants_of(name))

    def list_jobs(
        self, parent: str = "", filter: str = "", *, stale_ok: bool = False
    ) -> Iterator[Job]:
        """As AsyncClient.list_jobs."""
        return self._portal.iterate(self._async.list_jobs(parent, filter, stale_ok=stale_ok))

    def delete_job(
        self,
        name: str,
        *,
        cancel_active_runs: bool = False,
        etag: int = 0,
        request_id: str | None = None,
    ) -> None:
        """As AsyncClient.delete_job."""
        self._portal.run(
            self._async.delete_job(
                name, cancel_active_runs=cancel_active_runs, etag=etag, request_id=request_id
            )
        )

    def pause_job(self, name: str, note: str = "", *, request_id: str | None = None) -> Job:
        """As AsyncClient.pause_job."""
        return self._portal.run(self._async.pause_job(name, note, request_id=request_id))

    def resume_job(self, name: str, *, request_id: str | None = None) -> Job:
        """As AsyncClient.resume_job."""
        return self._portal.run(self._async.resume_job(name, request_id=request_id))

    def trigger(
        self, name: str, *, payload: bytes | None = None, request_id: str | None = None
    ) -> TriggeredRun:
        """As AsyncClient.trigger; `run.wait()` gives its end."""
        made = self._portal.run(self._async.trigger(name, payload=payload, request_id=request_id))
        return TriggeredRun._of(made, self)

    def trigger_many(
        self, triggers: Iterable[Trigger | str], *, request_id: str | None = None
    ) -> TriggeredRuns:
        """As AsyncClient.trigger_many."""
        made = self._portal.run(self._async.trigger_many(triggers, request_id=request_id))
        return TriggeredRuns((TriggeredRun._of(run, self) for run in made), made.refused, self)

    def preview(
        self,
        what: str | Schedule | Sequence[Schedule],
        *,
        after: datetime | None = None,
        count: int = 5,
        exclusions: Sequence[str] = (),
        on_excluded: OnExcluded | str = OnExcluded.DEFAULT,
        job: str = "",
    ) -> Preview:
        """As AsyncClient.preview."""
        return self._portal.run(
            self._async.preview(
                what,
                after=after,
                count=count,
                exclusions=exclusions,
                on_excluded=on_excluded,
                job=job,
            )
        )

    def list_occurrences(
        self,
        name: str,
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        stale_ok: bool = False,
    ) -> list[OccurrenceRange]:
        """As AsyncClient.list_occurrences."""
        return self._portal.run(
            self._async.list_occurrences(name, from_time, to_time, stale_ok=stale_ok)
        )

    def audit_jobs(
        self,
        parent: str = "",
        from_time: datetime | None = None,
        to_time: datetime | None = None,
        *,
        stale_ok: bool = False,
    ) -> list[JobAudit]:
        """As AsyncClient.audit_jobs."""
        return self._portal.run(
            self._async.audit_jobs(parent, from_time, to_time, stale_ok=stale_ok)
        )

    def explain(
        self, name: str, time: datetime | str, *, stale_ok: bool = False
    ) -> list[Explanation]:
        """As AsyncClient.explain."""
        return self._portal.run(self._async.explain(name, time, stale_ok=stale_ok))

    def backfill(
        self,
        name: str,
        from_time: datetime,
        to_time: datetime | None = None,
        *,
        max_concurrent_runs: int = 0,
        again: bool = False,
        validate_only: bool = False,
        request_id: str | None = None,
    ) -> Backfill:
        """As AsyncClient.backfill."""
        return self._portal.run(
            self._async.backfill(
                name,
                from_time,
                to_time,
                max_concurrent_runs=max_concurrent_runs,
                again=again,
                validate_only=validate_only,
                request_id=request_id,
            )
        )

    def get_backfill(self, name: str, *, stale_ok: bool = False) -> Backfill | None:
        """As AsyncClient.get_backfill."""
        return self._portal.run(self._async.get_backfill(name, stale_ok=stale_ok))

    def cancel_backfill(self, name: str, *, request_id: str | None = None) -> Backfill | None:
        """As AsyncClient.cancel_backfill."""
        return self._portal.run(self._async.cancel_backfill(name, request_id=request_id))

    # Runs

    def get_run(self, name: str, *, stale_ok: bool = False) -> Run:
        """As AsyncClient.get_run."""
        return self._portal.run(self._async.get_run(name, stale_ok=stale_ok))

    def list_runs(
        self, parent: str = "", filter: str = "", *, stale_ok: bool = False
    ) -> Iterator[Run]:
        """As AsyncClient.list_runs."""
        return self._portal.iterate(self._async.list_runs(parent, filter, stale_ok=stale_ok))

    def watch_runs(
        self, parent: str = "", filter: str = "", from_revision: int = 0
    ) -> Iterator[RunChanges]:
        """As AsyncClient.watch_runs."""
        return self._portal.iterate(self._async.watch_runs(parent, filter, from_revision))

    def read_log(
        self, name: str, *, attempt: int | None = None, follow: bool = False
    ) -> Iterator[LogChunk]:
        """As AsyncClient.read_log."""
        return self._portal.iterate(self._async.read_log(name, attempt=attempt, follow=follow))

    def wait_run(self, name: str, timeout: float | None = None) -> Run:
        """As AsyncClient.wait_run."""
        return self._portal.run(self._async.wait_run(name, timeout))

    def wait_for_runs(
        self, runs: Iterable[Run], timeout: float | None = None, *, check: bool = False
    ) -> list[Run]:
        """As AsyncClient.wait_for_runs."""
        return self._portal.run(self._async.wait_for_runs(runs, timeout, check=check))

    def cancel_runs(
        self, names: Sequence[str], reason: str = "", *, request_id: str | None = None
    ) -> list[ItemResult]:
        """As AsyncClient.cancel_runs."""
        return self._portal.run(self._async.cancel_runs(names, reason, request_id=request_id))

    def retry_runs(
        self,
        names: Sequence[str],
        *,
        current_definition: bool = False,
        request_id: str | None = None,
    ) -> list[ItemResult]:
        """As AsyncClient.retry_runs."""
        return self._portal.run(
            self._async.retry_runs(
                names, current_definition=current_definition, request_id=request_id
            )
        )

    def cancel_matching(
        self,
        filter: str,
        parent: str = "",
        reason: str = "",
        *,
        validate_only: bool = False,
        progress: Progress | None = None,
        request_id: str | None = None,
    ) -> WideChange:
        """As AsyncClient.cancel_matching; `progress` is called on the client's own thread."""
        return self._portal.run(
            self._async.cancel_matching(
                filter,
                parent,
                reason,
                validate_only=validate_only,
                progress=progress,
                request_id=request_id,
            )
        )

    def retry_matching(
        self,
        filter: str,
        parent: str = "",
        *,
        current_definition: bool = False,
        validate_only: bool = False,
        progress: Progress | None = None,
        request_id: str | None = None,
    ) -> WideChange:
        """As AsyncClient.retry_matching; `progress` is called on the client's own thread."""
        return self._portal.run(
            self._async.retry_matching(
                filter,
                parent,
                current_definition=current_definition,
                validate_only=validate_only,
                progress=progress,
                request_id=request_id,
            )
        )

    # Calendars

    def create_calendar(
        self, calendar: Calendar, *, request_id: str | None = None, validate_only: bool = False
    ) -> Calendar:
        """As AsyncClient.create_calendar."""
        return self._portal.run(
            self._async.create_calendar(
                calendar, request_id=request_id, validate_only=validate_only
            )
        )

    def apply_calendar(
        self, calendar: Calendar, *, request_id: str | None = None, validate_only: bool = False
    ) -> CalendarApplied:
        """As AsyncClient.apply_calendar."""
        return self._portal.run(
            self._async.apply_calendar(calendar, request_id=request_id, validate_only=validate_only)
        )

    def get_calendar(self, name: str, *, stale_ok: bool = False) -> Calendar:
        """As AsyncClient.get_calendar."""
        return self._portal.run(self._async.get_calendar(name, stale_ok=stale_ok))

    def list_calendars(self, parent: str = "", *, stale_ok: bool = False) -> Iterator[Calendar]:
        """As AsyncClient.list_calendars."""
        return self._portal.iterate(self._async.list_calendars(parent, stale_ok=stale_ok))

    def delete_calendar(self, name: str, *, etag: int = 0, request_id: str | None = None) -> None:
        """As AsyncClient.delete_calendar."""
        self._portal.run(self._async.delete_calendar(name, etag=etag, request_id=request_id))

    def preview_calendar(
        self, what: str | Calendar, *, after: datetime | None = None, count: int = 5
    ) -> CalendarPreview:
        """As AsyncClient.preview_calendar."""
        return self._portal.run(self._async.preview_calendar(what, after=after, count=count))

    # Queues

    def list_queues(
        self, kind: QueueKind | str = QueueKind.QUEUE, filter: str = "", *, stale_ok: bool = False
    ) -> Iterator[Queue]:
        """As AsyncClient.list_queues."""
        return self._portal.iterate(self._async.list_queues(kind, filter, stale_ok=stale_ok))

    def get_queue(
        self, name: str, kind: QueueKind | str = QueueKind.QUEUE, *, stale_ok: bool = False
    ) -> Queue:
        """As AsyncClient.get_queue."""
        return self._portal.run(self._async.get_queue(name, kind, stale_ok=stale_ok))

    def set_queue(
        self, queue: Queue, *, request_id: str | None = None, validate_only: bool = False
    ) -> Queue:
        """As AsyncClient.set_queue."""
        return self._portal.run(
            self._async.set_queue(queue, request_id=request_id, validate_only=validate_only)
        )

    def pause_queue(
        self,
        name: str,
        note: str = "",
        kind: QueueKind | str = QueueKind.QUEUE,
        *,
        request_id: str | None = None,
    ) -> Queue:
        """As AsyncClient.pause_queue."""
        return self._portal.run(self._async.pause_queue(name, note, kind, request_id=request_id))

    def resume_queue(
        self, name: str, kind: QueueKind | str = QueueKind.QUEUE, *, request_id: str | None = None
    ) -> Queue:
        """As AsyncClient.resume_queue."""
        return self._portal.run(self._async.resume_queue(name, kind, request_id=request_id))

    def delete_queue(
        self,
        name: str,
        kind: QueueKind | str = QueueKind.QUEUE,
        *,
        etag: int = 0,
        request_id: str | None = None,
    ) -> None:
        """As AsyncClient.delete_queue."""
        self._portal.run(self._async.delete_queue(name, kind, etag=etag, request_id=request_id))

    # Fences

    def advance_fence(
        self, resource: str, *, run: str, token: int, ttl: timedelta | None = None
    ) -> Fence:
        """As AsyncClient.advance_fence."""
        return self._portal.run(self._async.advance_fence(resource, run=run, token=token, ttl=ttl))

    def get_fence(self, resource: str, *, stale_ok: bool = False) -> Fence:
        """As AsyncClient.get_fence."""
        return self._portal.run(self._async.get_fence(resource, stale_ok=stale_ok))

    # Access

    def whoami(self) -> Identity:
        """As AsyncClient.whoami."""
        return self._portal.run(self._async.whoami())

    def apply_access(
        self,
        policy: AccessPolicy,
        *,
        merge: bool = False,
        prune: bool = False,
        validate_only: bool = False,
        request_id: str | None = None,
    ) -> list[str]:
        """As AsyncClient.apply_access."""
        return self._portal.run(
            self._async.apply_access(
                policy, merge=merge, prune=prune, validate_only=validate_only, request_id=request_id
            )
        )

    def get_access(self) -> AccessPolicy:
        """As AsyncClient.get_access."""
        return self._portal.run(self._async.get_access())

    def plan_access(self) -> AccessPolicy:
        """As AsyncClient.plan_access."""
        return self._portal.run(self._async.plan_access())

    def create_token(
        self, principal: str, roles: Sequence[str] = (), *, expire_time: datetime | None = None
    ) -> IssuedToken:
        """As AsyncClient.create_token."""
        return self._portal.run(self._async.create_token(principal, roles, expire_time=expire_time))

    def revoke_token(self, token_id: str, *, request_id: str | None = None) -> Token:
        """As AsyncClient.revoke_token."""
        return self._portal.run(self._async.revoke_token(token_id, request_id=request_id))

    def open_session(self) -> IssuedToken:
        """As AsyncClient.open_session."""
        return self._portal.run(self._async.open_session())

    def close_session(self) -> None:
        """As AsyncClient.close_session."""
        self._portal.run(self._async.close_session())

    def access_log(
        self,
        *,
        after: int = 0,
        newest_first: bool = False,
        administrative_only: bool = False,
        follow: bool = False,
    ) -> Iterator[AccessEvent]:
        """As AsyncClient.access_log."""
        return self._portal.iterate(
            self._async.access_log(
                after=after,
                newest_first=newest_first,
                administrative_only=administrative_only,
                follow=follow,
            )
        )

    # Workers

    def list_workers(self, *, with_lost: bool = False) -> list[WorkerInfo]:
        """As AsyncClient.list_workers."""
        return self._portal.run(self._async.list_workers(with_lost=with_lost))

    def drain_worker(
        self,
        worker_id: str,
        *,
        instance_id: str = "",
        reason: str = "",
        deadline: timedelta | None = None,
        request_id: str | None = None,
    ) -> list[WorkerInfo]:
        """As AsyncClient.drain_worker."""
        return self._portal.run(
            self._async.drain_worker(
                worker_id,
                instance_id=instance_id,
                reason=reason,
                deadline=deadline,
                request_id=request_id,
            )
        )

    # Cluster

    def node_diagnostics(self, node_id: str, *, probe: bool = False) -> NodeDiagnostics:
        """As AsyncClient.node_diagnostics."""
        return self._portal.run(self._async.node_diagnostics(node_id, probe=probe))

    def cluster_status(self, node_id: str | None = None) -> ClusterStatus:
        """As AsyncClient.cluster_status."""
        return self._portal.run(self._async.cluster_status(node_id))

    def list_members(self) -> list[Member]:
        """As AsyncClient.list_members."""
        return self._portal.run(self._async.list_members())

    def add_member(self, node_id: str, addresses: Mapping[str, str]) -> None:
        """As AsyncClient.add_member."""
        self._portal.run(self._async.add_member(node_id, addresses))

    def remove_member(self, node_id: str) -> None:
        """As AsyncClient.remove_member."""
        self._portal.run(self._async.remove_member(node_id))

    def transfer_leadership(self, target_id: str = "") -> str:
        """As AsyncClient.transfer_leadership."""
        return self._portal.run(self._async.transfer_leadership(target_id))

    def backup(
        self,
        path: str | os.PathLike[str],
        *,
        node_id: str | None = None,
        progress: Callable[[int, int], None] | None = None,
    ) -> Backup:
        """As AsyncClient.backup; `progress` is called on another thread."""
        return self._portal.run(self._async.backup(path, node_id=node_id, progress=progress))

    def trust_clock(self, node_id: str) -> datetime:
        """As AsyncClient.trust_clock."""
        return self._portal.run(self._async.trust_clock(node_id))

    def tzdata_status(self) -> TzdataStatus:
        """As AsyncClient.tzdata_status."""
        return self._portal.run(self._async.tzdata_status())

    def plan_tzdata(self) -> Iterator[TzdataPlan]:
        """As AsyncClient.plan_tzdata."""
        return self._portal.iterate(self._async.plan_tzdata())

    def apply_tzdata(self) -> TzdataApplied:
        """As AsyncClient.apply_tzdata."""
        return self._portal.run(self._async.apply_tzdata())
