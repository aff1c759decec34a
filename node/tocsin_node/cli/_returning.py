"""Plans the three steps of `tocsin backup restore-jobs`: jobs, timers and the resume.

Each plan is the difference between the backup and the cluster, so a repeat does only what is left.
"""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import partial

from tocsin import _advice
from tocsin._deploy.owners import is_retired
from tocsin._owner_labels import APP_LABEL
from tocsin._specs.job_documents import comes_after, full_needs
from tocsin._specs.times import shown_instant
from tocsin._transport.partial import collecting
from tocsin.client import Client
from tocsin.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotAllowed,
    NotFound,
    Overloaded,
)
from tocsin.schedule import At
from tocsin.types import After, ItemResult, Job, PauseCause, Trigger
from tocsin_node.core.model import manual_run_name
from tocsin_node.core.store.lines import Place
from tocsin_node.shards.backup.namespace import SavedJob, SavedNamespace

NAMES_SHOWN = 10
TIMERS_AT_ONCE = 250
_SENDING_TIME = timedelta(seconds=5)  # far longer than one request takes
# These concern one item, so the others continue.
REFUSALS = (AlreadyExists, FailedPrecondition, InvalidArgument, NotAllowed, NotFound, Overloaded)


@dataclass(frozen=True)
class Change:
    """One line of a plan. `apply` raises one of `REFUSALS` if the cluster refuses it."""

    action: str
    name: str
    apply: Callable[[], object]
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.action} {self.name}" + (f" ({self.detail})" if self.detail else "")


@dataclass
class Plan:
    changes: list[Change] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    refused: dict[str, str] = field(default_factory=dict)  # the reason, by name

    def warn(self, text: str, names: Iterable[str]) -> None:
        """Adds a warning if there are any names."""
        if found := sorted(set(names)):
            more = f" and {len(found) - NAMES_SHOWN:,} more" * (len(found) > NAMES_SHOWN)
            self.warnings.append(f"{text}: {', '.join(found[:NAMES_SHOWN])}{more}")


class Returning:
    """Compares a namespace in a backup with the cluster, as it is when this object is created."""

    def __init__(self, client: Client, saved: SavedNamespace) -> None:
        self._client, self._saved = client, saved
        status = client.cluster_status()
        self.cluster_id, self._now = status.cluster_id, status.cluster_time or datetime.now(UTC)
        with collecting(None):
            self.live = {job.name: job for job in client.list_jobs(saved.name)}
        self.missing = [each for each in saved.jobs if each.job.name not in self.live]
        # A job that was never deleted still has its runs, and knows which were cancelled.
        self._deleted = [each for each in saved.jobs if not self._has_survived(each.job)]
        self._places: dict[str | None, Place] = {}  # by request ID; see `SavedJob.places`

    def _has_survived(self, old: Job) -> bool:
        job = self.live.get(old.name)
        return job is not None and (job.uid, job.create_time) == (old.uid, old.create_time)

    def _was_paused(self, old: Job) -> bool:
        return old.paused and not (old.resume_time and old.resume_time <= self._now)

    def _future_timers(self, saved: SavedJob) -> dict[str, Trigger]:
        """The timers that cannot have run: all that still waited when the restore's hold began."""
        job, since = self.live.get(saved.job.name), self._now
        is_held = job and (job.held_for_restore or job.paused_by is PauseCause.RESTORE)
        if job and is_held:
            since = job.create_time or since
        until = saved.job.resume_time
        held = () if until and until <= since else saved.held
        timers = saved.timers.items()
        return {name: one for name, one in timers if name in held or (one.at and one.at > since)}

    def timer_count(self) -> int:
        return sum(len(self._future_timers(each)) for each in self._deleted)

    def lost_runs(self) -> Iterator[str]:
        """The unfinished runs of the backup that do not come back, because they may have run."""
        for each in self._deleted:
            yield from each.other_runs
            yield from sorted(each.timers.keys() - self._future_timers(each).keys())

    def jobs(self) -> Plan:
        client, plan = self._client, Plan()
        wanted = {name for each in self.missing for name in each.job.exclusions}
        for name in sorted(
            wanted - {each.name for each in client.list_calendars(self._saved.name)}
        ):
            create = partial(client.create_calendar, self._saved.calendars[name])
            plan.changes.append(Change("create calendar", name, create))
        for each in self.missing:
            job = replace(each.job, etag=0, paused=self._was_paused(each.job))
            restore = partial(
                client.restore_job, job, anchor_time=each.anchor_time, keep_pause=True
            )
            details = list(self._details(job, each))
            try:
                restore(validate_only=True)
            except REFUSALS as error:
                if error.reason != "CALENDAR_NOT_FOUND":
                    plan.refused[job.name] = str(error)
                    continue
            if (start := each.delay_start_time) and job.fixed_delay and not job.finished:
                restore = partial(restore, delay_start_time=start)
                details.append(f"next due {shown_instant(start + job.fixed_delay)}")
            plan.changes.append(Change("restore", job.name, restore, "; ".join(details)))
        if plan.changes:
            self._warn_of_losses(plan, [each.job for each in self.missing])
        plan.warn("paused by a prune or sync until --resume", (one.name for one in self._retired()))
        plan.warnings += self._lost_links()
        return plan

    def _details(self, job: Job, saved: SavedJob) -> Iterator[str]:
        if job.paused:
            yield "was paused" + (f": {job.pause_note}" if job.pause_note else "")
        if job.finished:
            if saved.other_runs or saved.timers:
                yield "has no scheduled time left, but had unfinished runs"
            else:
                yield "finished, and does not run again"
            return
        if job.max_runs:
            yield f"had used {job.occurrence_run_count} of max_runs {job.max_runs} at the backup"
        for each in job.schedules:
            if isinstance(each, At) and job.mark_time and job.mark_time < each.time <= self._now:
                yield f"does not run for {shown_instant(each.time)}, which has passed"

    def _warn_of_losses(self, plan: Plan, jobs: Sequence[Job]) -> None:
        since = f"{self._saved.time:%Y-%m-%dT%H:%M:%SZ}"
        plan.warnings += [
            "runs, results, checkpoints and backfills do not come back",
            "idempotency keys change, so a handler cannot recognize work that it has already done",
            "later edits, pauses, deletions and cancellations are unknown",
            f"times since the backup, at {since}, do not run, and those before the deletion may be "
            f"done; {_advice.listing(f'{self._saved.name}/')} shows the missed ones that matter",
        ]
        self._warn_of_runs(plan)
        names = {job.name for job in jobs}
        needed = (one for job in (*jobs, *self.live.values()) for one in full_needs(job))
        plan.warn(
            "a run that needs an earlier time of these jobs waits until you backfill that time, or "
            "use tocsin run retry --ignore-needs",
            (need.job for need in needed if need.job in names),
        )
        upstream = {name for job in jobs for name in comes_after(job)} - names - self.live.keys()
        plan.warn("these upstream jobs do not exist", filter(self._is_absent, sorted(upstream)))
        plan.warn(
            "the next sync of these applications deletes the jobs that their code does not declare",
            (job.labels[APP_LABEL] for job in jobs if APP_LABEL in job.labels),
        )

    def _warn_of_runs(self, plan: Plan) -> None:
        plan.warn("these runs were due, may not have run, and do not come back", self.lost_runs())
        plan.warn(
            "these jobs' runs from before the namespace's offboarding do not come back",
            (
                f"{each.job.name} ({each.foreign_count:,})"
                for each in self._deleted
                if each.foreign_count
            ),
        )

    def _is_absent(self, name: str) -> bool:
        try:
            self._client.get_job(name)
        except (NotFound, NotAllowed) as error:
            return isinstance(error, NotFound)
        return False

    def _retired(self) -> Iterator[Job]:
        """The jobs that a deploy has paused since the backup, as they were in the backup."""
        for old in (each.job for each in self._saved.jobs if not self._was_paused(each.job)):
            if (job := self.live.get(old.name)) and is_retired(
                job, PauseCause.PRUNE, PauseCause.SYNC
            ):
                yield old

    def _lost_links(self) -> Iterator[str]:
        """A prune removes `after` from a job that it can neither delete nor retire."""
        for old in (each.job for each in self._saved.jobs if each.job.after):
            if (job := self.live.get(old.name)) and not job.after:
                links = (each for each in old.after if isinstance(each, After))
                options = " ".join(f"--after {one.job}:{one.condition.lower()}" for one in links)
                fix = f"deploy it again, or run: tocsin job update {job.name} {options}"
                if APP_LABEL in job.labels:
                    fix = "declare it with its `after`, and sync its application"
                yield f"{job.name} has lost its `after`; {fix}"

    def timers(self, *, include_unknown: bool) -> Plan:
        plan = Plan()
        lines: dict[str, list[Trigger]] = defaultdict(list)  # by the prefix of a concurrency key
        for each in self._deleted:
            name = each.job.name
            if not (timers := self._future_timers(each)):
                continue
            if name not in self.live:
                plan.refused[name] = "it does not exist; first run this command without --timers"
                continue
            unset = self._unset(each, timers)
            triggers, unknown = unset[""], unset["KEY_UNKNOWN"]
            if self._predate_handover(triggers):
                plan.warnings.append(
                    f"the timers of {name} are from before its namespace was offboarded; the "
                    "team that has it now will be able to read them, and its workers will run them"
                )
            if include_unknown:
                triggers += unknown
            elif unknown:
                plan.refused[f"{len(unknown):,} timer{'s' * (len(unknown) > 1)} of {name}"] = (
                    "the job no longer knows which keys it has used or cancelled; add "
                    "--include-unknown to set them anyway"
                )
            keys = (str(one.key or one.request_id or "") for one in unknown)
            plan.warn(f"these keys of {name} may have been used or cancelled since", keys)
            if triggers and each.places:
                lines[each.job.concurrency_key.partition("{{")[0]] += triggers
            elif triggers:
                plan.changes.append(self._setting(triggers, include_unknown))
        for line in lines.values():
            line.sort(key=lambda one: self._places[one.request_id])
            plan.changes.append(self._setting(line, include_unknown))
        if plan.changes:
            plan.warnings += [
                "later cancellations are unknown: a timer that was cancelled or moved between the "
                "backup and the deletion comes back as it was",
                "timers keep their keys, but their run names and idempotency keys change",
            ]
        self._warn_of_runs(plan)
        return plan

    def _setting(self, triggers: Sequence[Trigger], include_unknown: bool) -> Change:
        first = shown_instant(min(one.at or self._now for one in triggers))
        jobs = " ".join(sorted({one.job for one in triggers}))
        apply = partial(self._set, triggers, include_unknown)
        return Change("set timers of", jobs, apply, f"{len(triggers):,}, the first due {first}")

    def _unset(self, saved: SavedJob, names: Iterable[str]) -> dict[str, list[Trigger]]:
        """The timers that the job has no run for, by the reason against setting them, or ""."""
        job = self._client.get_job(saved.job.name)
        keys = {run.name: run.key for run in self._client.list_runs(job.name)}
        used, found = set(keys.values()), []
        for name in names:
            each = saved.timer_for(name, job)
            if each.at and each.at <= self._now:  # A past time would start despite the hold.
                each = replace(each, at=None, delay="1s")
            # The cluster may remember the first request ID, and would take it for a repeat.
            id_ = "restored-" + hashlib.sha256(f"{name} {job.uid}".encode()).hexdigest()[:32]
            if name in saved.places:
                self._places[id_] = saved.places[name]
            if not (each.key in used or name in keys or manual_run_name(job.name, id_) in keys):
                found.append(replace(each, request_id=id_, keep_existing=each.key is not None))
        by_reason = defaultdict(list)
        results = self._client.restore_timers(found, validate_only=True, check=False)
        for each, result in zip(found, results, strict=True):
            # Any other refusal is reported when the timer is set.
            is_about_key = result.reason in ("KEY_USED", "KEY_UNKNOWN")
            by_reason[result.reason if is_about_key else ""].append(each)
        return by_reason

    def _predate_handover(self, known: Sequence[Trigger]) -> bool:
        """Only a warning follows, because the restore may be undoing a mistaken offboarding."""
        if not known:
            return False
        at = self._saved.time
        (result,) = self._client.restore_timers(
            known[:1], backup_time=at, validate_only=True, check=False
        )
        return result.reason == "KEY_UNKNOWN"

    def _set(self, triggers: Sequence[Trigger], include_unknown: bool) -> None:
        refused: list[ItemResult] = []
        for at in range(0, len(triggers), TIMERS_AT_ONCE):
            part = triggers[at : at + TIMERS_AT_ONCE]
            if part[0].request_id in self._places:
                part = self._with_rising_times(part)
            results = self._client.restore_timers(part, if_unknown=include_unknown, check=False)
            refused += (each for each in results if each.reason not in ("", "KEY_USED"))
        if refused:
            message = f"{len(refused):,} of {len(triggers):,} timers were refused, the first with"
            raise FailedPrecondition(f"{message}: {refused[0].message}")

    def _with_rising_times(self, triggers: Sequence[Trigger]) -> list[Trigger]:
        """Gives all past times one future time. With a delay, they would follow a near timer."""
        soon = (self._client.cluster_status().cluster_time or self._now) + _SENDING_TIME
        return [replace(each, at=max(each.at or soon, soon), delay=None) for each in triggers]

    def resumes(self) -> Plan:
        plan, retired = Plan(), {job.name for job in self._retired()}
        jobs = [self.live[each.job.name] for each in self._saved.jobs if each.job.name in self.live]
        # Subscriptions go first, because a paused one receives no events.
        for job in sorted(jobs, key=lambda job: job.notify is None):
            if job.paused_by is PauseCause.RESTORE or job.name in retired:
                detail = "paused by a prune or sync" if job.name in retired else ""
                plan.changes.append(Change("resume", job.name, partial(self._resume, job), detail))
            elif job.held_for_restore:
                end = partial(self._client.end_restore, job.name)
                plan.changes.append(Change("put back the pause of", job.name, end))
        resumed = {each.name for each in plan.changes if each.action == "resume"}
        left = {job.name for job in jobs if job.paused} - resumed
        plan.warn("these jobs stay paused until their pause ends, or tocsin job resume", left)
        plan.warn("these jobs are still missing", (each.job.name for each in self.missing))
        plan.warnings += self._lost_links()
        return plan

    def _resume(self, job: Job) -> None:
        if self._client.get_job(job.name).paused_by not in (None, job.paused_by):
            raise FailedPrecondition("it was paused again after the plan was made")
        self._client.resume_job(job.name)
