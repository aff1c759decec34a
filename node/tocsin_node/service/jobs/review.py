"""Finds likely mistakes in a valid definition, for `Job.warnings`."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice

from msgspec.structs import replace

from tocsin._specs.payload import check_built_in
from tocsin._specs.times import shown_duration
from tocsin.v1 import job_pb2
from tocsin.workers.http_payload import HttpPayload
from tocsin_node import admission
from tocsin_node.admission import Violations, inference, pods
from tocsin_node.config import Config
from tocsin_node.core.model import (
    ALARM_EVENTS,
    DAY_MS,
    DEFAULT_NAMESPACE,
    SECOND_MS,
    JobSpec,
    KeyState,
    Need,
    Notify,
    Overlap,
    ScheduleKind,
    namespace_of,
)
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.store.state import State
from tocsin_node.planning import deletions, gaps
from tocsin_node.planning.longest_wait import Waits
from tocsin_node.planning.needs import time_text
from tocsin_node.planning.pairing import Pairing, Timeline
from tocsin_node.planning.returning import Returns
from tocsin_node.planning.windows import decided_before, shifted_ms
from tocsin_node.schedule import BadSchedule
from tocsin_node.service.jobs import (
    _past_times,
    date_review,
    key_review,
    mistakes,
    rollback_review,
    script_review,
)

RELATED_MAX = 32
_RUNS_MAX = 1_000  # most waiting runs of the reviewed job that are examined
_JUST_PASSED_MS = 60_000


def read_related(
    jobs: Sequence[job_pb2.Job], faults: Violations, config: Config
) -> Iterator[dict[str, JobSpec]]:
    """Parses the other definitions that the caller is about to store, and yields each by name.

    An invalid one yields an empty dict. Its errors are reported when the caller stores it.
    """
    if len(jobs) > RELATED_MAX:
        faults.expected("related", f"{len(jobs)} jobs", f"at most {RELATED_MAX}")
        return
    for job in jobs:
        own = Violations()
        name, spec = admission.job_name(job.name, "name", own), admission.job_spec(job, own, config)
        yield {} if own.found else {name: inference.completed_with_payload(spec)}


@dataclass(frozen=True, slots=True)
class Review:
    """Finds the warnings for a definition, taking other jobs into account.

    The other jobs are the stored ones that the caller may see, and `related`, the definitions that
    the caller is about to store.
    """

    state: State
    related: Mapping[str, JobSpec]
    sees: Callable[[str], bool]
    now_ms: int
    knows_stored: bool = True  # false offline, where the cluster's stored jobs are unknown
    returns: Returns | None = None

    def warnings(self, name: str, written: job_pb2.Job, spec: JobSpec) -> list[str]:
        """Returns the warnings for a definition.

        Call this before storing the job, because some warnings are given only for a setting that
        the stored job lacks.
        """
        spec = self._with_links(name, spec)
        stored = self.state.job(name)
        before = None if stored is None else stored.template
        found = list(self._of_after(written, spec))
        found += self._of_start(name, spec, before)
        found += date_review.warnings(spec, before, self._spec)
        found += self._of_success_window(name, spec)
        found += (*_of_payload(written, spec), *self._of_bare_names(name, written))
        earlier = stored.spec if stored else None
        found += mistakes.warnings(spec, earlier)
        found += script_review.warnings(spec, earlier)
        found += pods.warnings(spec.handler, spec.payload)
        if stored is None or deletions.of_retired(self.state, stored):
            created = self.returns.created(self.state, name) if self.returns else ()
            now_ms = self.now_ms
            anchor_ms = now_ms if stored is None else stored.anchor_time_ms
            gap = (
                self.returns.gap(self.state, name, spec, anchor_ms, now_ms) if self.returns else ()
            )
            found += gaps.return_warnings(
                self.state, name, spec, now_ms, created=created, entries=gap
            )
        if stored is not None:
            found += rollback_review.of_waiting_runs(self.state, stored, spec, self.now_ms)
            found += rollback_review.of_followers(self.state, stored, self._with_links(name, spec))
        found += _past_times.warnings(self.state, name, spec, self.now_ms)
        found += rollback_review.of_contradiction(self.state, name, spec, before)
        found += key_review.warnings(spec)
        found += key_review.of_shared_prefix(self.state, name, spec, self.related)
        if spec.overlap is Overlap.PER_KEY:
            found += self._of_old_inputs(name)
        if spec.notify is not None and self.knows_stored:
            found += self._of_subscription(name, spec.notify)
        for need in spec.needs:
            try:
                found += self._of_pairing(name, spec, need)
            except BadSchedule:
                continue  # A stored schedule that cannot be planned raises its own alert.
        return found

    def refuse_mistakes(self, name: str, spec: JobSpec) -> None:
        mistakes.refuse_new(self.state, name, self._with_links(name, spec))

    def _with_links(self, name: str, spec: JobSpec) -> JobSpec:
        own = self.related.get(name)
        return spec if own is None else replace(spec, needs=own.needs, after=own.after)

    def _spec(self, name: str) -> JobSpec | None:
        if name in self.related:
            return self.related[name]
        job = self.state.job(name) if self.sees(name) else None
        return None if job is None else job.spec

    def _of_start(self, name: str, spec: JobSpec, before: JobSpec | None) -> Iterator[str]:
        """Warns of an interval that was meant to start now. An older start only sets its phase."""
        known = {each.start_time_ms for each in before.schedules} if before else ()
        starts = {each.start_time_ms for each in spec.schedules if each.kind is ScheduleKind.EVERY}
        for start_ms in sorted(filter(None, starts.difference(known))):
            if 0 <= self.now_ms - start_ms <= _JUST_PASSED_MS:
                at = time_text(start_ms)
                yield (
                    f"its first time, {at}, has already passed and gets no run; to give it one, "
                    f"run: tocsin job backfill {name} --from {at} --to {at} --again"
                )

    def _of_success_window(self, name: str, spec: JobSpec) -> Iterator[str]:
        """A window that equals the wait is too short as well, because runs vary in length."""
        window_ms = spec.must_succeed_within_ms
        if not window_ms or spec.after or not (spec.schedules or spec.fixed_delay_ms):
            return
        named = filter(None, map(self.state.calendars.get, spec.exclusions))
        calendars = [each.spec for each in named]
        try:
            waits = Waits(self._timeline(name, spec), calendars, self.now_ms)
            wait_ms = waits.longest_ms(at_least_ms=window_ms)
        except BadSchedule:
            return
        if wait_ms >= window_ms:
            wait = shown_duration(timedelta(seconds=wait_ms // SECOND_MS))
            yield (
                f"it waits up to {wait} for its next run, so must_succeed_within raises an alert "
                "although no run fails; make it longer than that wait and a run, or use "
                "finish_within"
            )

    def _of_bare_names(self, name: str, written: job_pb2.Job) -> Iterator[str]:
        """A bare name in `after` means a job in `default`, unlike one in `needs`."""
        for bare in (each.job for each in written.after if "/" not in each.job):
            own, default = f"{namespace_of(name)}/{bare}", f"{DEFAULT_NAMESPACE}/{bare}"
            if own not in (name, default) and self._spec(own) and self._spec(default):
                yield f"it runs after {default}, not {own}; write the full name"

    def _of_subscription(self, name: str, notify: Notify) -> Iterator[str]:
        if notify.all_namespaces or ALARM_EVENTS.issuperset(notify.events):
            return
        namespace = namespace_of(name)
        if not notify.jobs and not self._has_jobs(namespace, name):
            yield (
                f"it watches nothing, because namespace {namespace} has no jobs; create it in the "
                "namespace of your jobs, as NAMESPACE/NAME, or as an admin use --all-namespaces "
                "(notify_all_namespaces in a job file)"
            )
        missing = [job for job in notify.jobs if self._spec(job) is None]
        # If `related` is at its limit, the caller may be about to store further jobs, including the
        # missing ones. Give no warning then.
        if missing and len(self.related) < RELATED_MAX:
            what = "nothing" if len(missing) == len(notify.jobs) else "less than it lists"
            yield (
                f"it watches {what}, because there is no job {' or '.join(missing)}; correct the "
                "name, or create the job"
            )

    def _has_jobs(self, namespace: str, subscription: str) -> bool:
        """Whether a namespace has a job besides the subscriptions that watch all of it."""
        state = self.state
        own = {subscription, *state.subscriptions.get(namespace, ()), *state.access.all_watchers}
        count = sum(name in state.jobs and namespace_of(name) == namespace for name in own)
        return state.jobs_by_namespace[namespace] > count or any(
            namespace_of(name) == namespace for name in self.related
        )

    def _of_old_inputs(self, name: str) -> Iterator[str]:
        """An edit to `per_key` cancels nothing. Only the next trigger of a key does."""
        state = self.state
        active = map(state.runs.__getitem__, islice(state.active.get(name, ()), _RUNS_MAX))
        old = [run for run in active if run.origin.key_state is KeyState.SUPERSEDED]
        if names := [run.name for run in old if not offboarding.is_earlier(state, run)]:
            yield (
                f"{len(names)} of its runs can still retry an old input after a newer one; trigger "
                f"their keys again, or cancel them, as in: tocsin run cancel {' '.join(names[:3])}"
            )

    def _of_pairing(self, name: str, spec: JobSpec, need: Need) -> list[str]:
        if (upstream := self._spec(need.job)) is None or not upstream.schedules:
            return []
        pairing = Pairing(self._timeline(name, spec), need, self._timeline(need.job, upstream))
        if (day := pairing.moved_day(self.now_ms)) is not None:
            fix = "use match: day, with an offset in whole days if you need one"
            if pairing.job.zone.key != pairing.upstream.zone.key and not need.offset_ms % DAY_MS:
                fix = "give both jobs one time zone" + ("" if need.same_day else f", or {fix}")
            return [
                f"when the clocks change, its run of {day} needs a different run of {need.job} "
                f"than usual; {fix}"
            ]
        if pairing.uses_an_earlier_day(self.now_ms):
            return [
                f"it is due before {need.job}, so it uses that job's run from an earlier day; add "
                "match: day to wait for the same day's, and offset: -1d to keep the day before's"
            ]
        return list(self._of_first_input(name, pairing)) if self.knows_stored else []

    def _of_first_input(self, name: str, pairing: Pairing) -> Iterator[str]:
        """Warns if a job's next run needs only times from before its upstream job began."""
        state, need, spec = self.state, pairing.need, pairing.job.spec
        is_paused = stored.paused if (stored := state.job(name)) else spec.start_paused
        time_ms = pairing.job.following(self.now_ms)
        if time_ms is None or is_paused or not _repeats(pairing.upstream.spec):
            return
        until_ms = shifted_ms(spec, need, time_ms)
        input_ms = pairing.upstream.newest(until_ms) or 0
        if input_ms > pairing.upstream.anchor_time_ms:
            return
        if (upstream := state.job(need.job)) is not None:
            runs = islice(state.runs_by_job.get(need.job, ()), _RUNS_MAX)
            is_backfilled = any(state.runs[run].nominal_time_ms == input_ms for run in runs)
            if is_backfilled or decided_before(state, upstream, until_ms):
                return
        fix = "give it a later start"
        if input_ms:
            at = time_text(input_ms)
            fix += f", or first run: tocsin job backfill {need.job} --from {at} --to {at} --again"
        yield (
            f"its run of {time_text(time_ms)} will start without any run of {need.job}, because "
            f"times before a job's first are not required; {fix}"
        )

    def _timeline(self, name: str, spec: JobSpec) -> Timeline:
        job = self.state.job(name)
        return Timeline(spec, self.now_ms if job is None else job.anchor_time_ms)

    def _of_after(self, written: job_pb2.Job, spec: JobSpec) -> Iterator[str]:
        if not spec.after or spec.schedules:
            return
        if written.overlap_policy and spec.overlap in (Overlap.SKIP, Overlap.CANCEL_RUNNING):
            yield (
                f"overlap {spec.overlap} applies only to scheduled runs; every run that "
                "after starts is queued, and none is dropped"
            )


def _repeats(spec: JobSpec) -> bool:
    return any(each.kind is not ScheduleKind.AT for each in spec.schedules)


def _of_payload(job: job_pb2.Job, spec: JobSpec) -> Iterator[str]:
    """Only a warning, because a user's own worker may offer a handler of the same name."""
    if job.handler in ("http", "shell") and len(job.payload) <= mistakes.PAYLOAD_BYTES_MAX:
        try:
            check_built_in(job.handler, job.payload)
        except ValueError as error:
            problem = error.__cause__ or error
            yield f"`tocsin worker {job.handler}` cannot run this payload: {problem}"
            return
        if (
            job.handler == "http"
            and "request-timed-out" in spec.retry.non_retryable_errors
            and (spec.retry.max_attempts != 1 or spec.uncounted_drains)
            and HttpPayload.from_json_bytes(job.payload).method in ("POST", "PATCH")
        ):
            yield (
                "despite non_retryable, its request can be sent again after a drain, an attempt "
                "timeout or a lost lease; to prevent that, set max_attempts: 1 without "
                "uncounted_drains"
            )
