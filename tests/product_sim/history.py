"""Turns the records that entries store into the model, and tells the checks what has happened.

The records give only the order of events and what users are shown. What a definition says comes
from the user who wrote it, and what ran comes from the handlers.
"""

import json

from tests.product_sim import site
from tests.product_sim.definitions import is_left_out, nominal_times
from tests.product_sim.model import ENDS, Life, Run
from tests.scheduler_sim.process import Host
from tocsin.types import Job

_PLAIN = Job(name="", handler="")


class History:
    def __init__(self, sim):
        self.index = 0
        self.time_ms = 0  # of the newest entry
        self.schema = 0
        self.jobs = {}  # the lives that have not ended, by name
        self.runs = {}  # those that have not been evicted, by name
        self.lives = []
        self.requests = []  # that have no answer yet
        self.repairs = []  # every request for one
        self.verbs = []  # every `repair_undone` and `dismiss`
        self.keyed_writes = []  # the triggers and cancellations by key that have succeeded
        self.starts = []  # calls of handlers
        self.paused_subscriptions = set()
        self._deliveries = set()
        self._lives = {}  # the newest of each name
        self._grants = {}
        self._sim = sim

    @property
    def now_ms(self):
        return Host(self._sim.world).wall_ms()

    def may_count_from(self, request, start_ms):
        """Whether the delay of a request that takes effect in this entry may start at that time."""
        return request.sent_ms - 1 <= start_ms <= self.time_ms + 1

    def waiting(self):
        """The runs that count toward `limits.pending_runs`."""
        runs = (run for life in self._lives.values() for run in life.unfinished.values())
        return [run for run in runs if run.state != "LEASED"]

    def waiting_count(self):
        """How many runs count toward that limit, with the deliveries to `site.ON_CALL`."""
        deliveries = self._sim.replicas.state_of("admin").run_indexes.get(site.ON_CALL)
        return len(self.waiting()) + (len(deliveries.pending) if deliveries else 0)

    def asked(self, name, *methods):
        """The open requests of these kinds, by users who have a role for the job or run."""
        return [
            request
            for request in self.requests
            if request.method in methods and request.user.may_use(name)
        ]

    # From nodes

    def applied(self, changes):
        while self.index < changes.index:
            self.index += 1
            try:
                self._apply()
            except Exception as error:
                self._sim.crashed(error)

    def _apply(self):
        stored, state = self._sim.replicas.apply(self.index), self._sim.replicas.witness
        self.time_ms, self.schema = state.time_ms, state.schema
        holds = {name: pause.hold_index for name, pause in state.pauses.items()}
        # An entry in which a hold begins or ends counts as outside the hold.
        for life in self.jobs.values():
            life.holds_timers = state.schema >= 9
            if life.hold_index != holds.get(life.name):
                life.hold_index = 0
        for name, record in stored:
            if name.startswith(site.ON_CALL):
                continue
            if name.startswith(site.SUBSCRIPTIONS):
                self._subscription_stored(name, record)
            elif name.count("/") == 2:
                self._run_stored(name, record)
            elif record is not None:
                self._job_stored(record)
        for life in self.jobs.values():
            life.hold_index = holds.get(life.name, 0)
            life.holds_triggers = life.name in holds and state.pauses[life.name].holds_triggers
            if life.name in holds and (until_ms := state.pauses[life.name].until_ms):
                life.pause_ends.add(until_ms)
        self._sim.check("entry_applied")

    def _subscription_stored(self, name, record):
        """Takes the record of a subscription, or of one of its deliveries."""
        if name in site.SUBSCRIPTIONS:
            self.paused_subscriptions.discard(name)
            if record.paused:
                self.paused_subscriptions.add(name)
        elif name not in self._deliveries:
            self._deliveries.add(name)
            event = record.event
            self._sim.note(f"entry {self.index}: {record.job} gets {event.kind} of {event.run}")
            self._sim.check("delivered", record.job, event)

    def _job_stored(self, job):
        check, life = self._sim.check, self.jobs.get(job.name)
        if job.deleted:
            if life is not None:
                self.jobs.pop(job.name).deleted = True
                self._tell("deleted", life)
            return
        definition = self._sim.definitions[job.name, job.template.description]
        if life is None:
            life = Life(definition, job.mark_time_ms, self.index)
            life.has_returned = job.name in self._lives
            self.jobs[job.name] = self._lives[job.name] = life
            life.paused = job.paused
            self.lives.append(life)
            self._tell("defined", life, _differences(definition))
        life.changed_index = self.index
        for time_ms in life.undecided(job.mark_time_ms):
            life.times.setdefault(time_ms, None)
            if is_left_out(life.definition, time_ms):
                life.excluded.add(time_ms)
            check("decided", life, time_ms)
        life.mark_ms = job.mark_time_ms
        if definition is not life.definition:
            life.definition = definition
            life.definitions.append(definition)
            self._tell("defined", life, _differences(definition))
        if job.has_backlog != life.has_backlog:
            life.has_backlog = job.has_backlog
            check("backlog_changed", life)
        if job.paused != life.paused:
            life.paused = job.paused
            self._tell("paused" if job.paused else "resumed", life)

    def _run_stored(self, name, shown):
        if shown is None:
            if (run := self.runs[name]).is_next_time:
                del run.life.unfinished[name]  # `FixedDelays` requires its replacement.
            self._tell("evicted", self.runs.pop(name))
            return
        was_removed = name not in self.runs
        run = self._recreated(shown) if was_removed else self.runs[name]
        if run is None:
            self._create(shown)
            return
        before, run.shown = run.shown, shown
        if before.lease and not shown.lease:
            self._lease_ended(run, before.lease.token)
        run.life.changed_index = self.index
        if shown.origin.key and shown.payload != before.payload and self._replace(run):
            self._set_again(run, is_for_now=not run.request.delay)
            return
        if shown.due_time_ms != before.due_time_ms:
            self._set_again(run, is_for_now=False)
        elif shown.origin.set_index != before.origin.set_index:
            # A trigger kept it, or a request moved it to the time that it had.
            assert self.asked(run.name, "trigger", "reschedule_run"), f"nobody set {run} again"
            self._set_again(run, is_for_now=shown.origin.is_for_now)
        if shown.origin.key_state.name == "REPLACED" != before.origin.key_state.name:
            self._tell("superseded", run)
        was_ended = str(before.state) in ENDS
        is_retried = was_removed or shown.hand_retry_count != before.hand_retry_count
        if is_retried or (was_ended and run.state not in ENDS):
            self._restart(run, before)
            was_ended = False  # The dismissal of a part can end it again at once.
        elif run.times and shown.covers_to_ms != before.covers_to_ms:
            self._cover(run, before.covers_to_ms)
        is_same_try = not is_retried and str(before.state) not in ENDS
        if is_same_try and shown.version != before.version:
            run.definition = (run.parent or run.life).definition
            self._tell("updated", run, run.definition.description, before)
        if (
            run.state == str(before.state) == "RETRY_WAIT"
            and shown.ready_time_ms != before.ready_time_ms
        ):
            self._tell("hastened", run, "", before)
        is_recreated = shown.create_index != before.create_index and not is_same_try
        has_new_time = shown.due_time_ms != before.due_time_ms and not is_recreated
        if run.cause in ("TRIGGER", "FIXED_DELAY") and has_new_time:
            self._tell("rescheduled", run)
        if before.awaits_needs and not shown.awaits_needs:
            self._tell("released", run)
        if run.state == "LEASED" and str(before.state) != "LEASED":
            run.was_assigned = True
            self._grants[name, shown.last_token] = run, run.definition, shown
            self._tell("assigned", run)
        if str(before.state) in ("LEASED", *ENDS) and run.state in ("PENDING", "RETRY_WAIT"):
            self._tell("requeued", run, shown.reason)
        if shown.cancel_requested and not before.cancel_requested:
            self._tell("cancelled", run, shown.reason, before)
        if run.state in ENDS and not was_ended:
            self._end(run)

    def _recreated(self, shown):
        """repair.md: an evicted run can return under its old name, which counts as its retry."""
        # The repair of a period creates its runs after its reply.
        is_asked = self.repairs or self.asked(shown.name, "repair_undone", "dismiss")
        if shown.origin.child or not is_asked:
            return None
        life = self._lives[shown.job]
        lives = (each for each in reversed(self.lives) if each.name == life.name)
        earlier = (run for each in lives for run in reversed(each.runs))
        if run := next((each for each in earlier if each.name == shown.name), None):
            self.runs[run.name], run.was_assigned = run, False
            if run.life is not life:  # problems.md: a job that returns gets its rows back.
                run.life = life
                life.runs.append(run)
        return run

    def _lease_ended(self, run, token):
        """workers.md, "Busy workers". A withdrawn lease leaves no record."""
        outcome = next((each.outcome for each in run.shown.attempts if each.token == token), None)
        run.releases += outcome == "RELEASED"
        run.may_have_started |= outcome not in (None, "RELEASED")
        is_only_withdrawn = self.schema >= 13 and not run.shown.attempts
        if is_only_withdrawn or (run.releases >= 4 and not run.may_have_started):
            run.was_assigned = False

    def _set_again(self, run, *, is_for_now):
        if run.life.holds_timers:
            run.set_index, run.is_set_for_now = self.index, is_for_now

    def _replace(self, run):
        """Gives a keyed run the trigger whose payload it has. False if that is its own trigger."""
        number = json.loads(run.shown.payload)["timer"]
        if number == json.loads(run.request.payload)["timer"]:
            return False
        asked = self.asked(run.name, "trigger")
        run.request = next((each for each in asked if each.payload == run.shown.payload), None)
        assert run.request, f"nobody replaced {run}"
        run.definition = run.life.definition
        self._tell("replaced", run, run.request.request_id)
        return True

    def _create(self, shown):
        child, life = shown.origin.child, self._lives[shown.job]
        run = self.runs[shown.name] = Run(life, shown, child and self.runs[child.parent])
        life.runs.append(run)
        life.unfinished[run.name] = run
        life.changed_index = self.index
        if run.parent:
            run.parent.children.append(run)
        elif run.cause == "BACKFILL":
            self._backfill(run)
        elif run.cause in ("SCHEDULE", "MISFIRE"):
            self._cover(run, shown.covers_from_ms - 1)
        self._tell("created", run, shown.upstream)

    def _cover(self, run, after_ms):
        life = run.life
        times = nominal_times(life.definition, max(after_ms, life.mark_ms), run.shown.covers_to_ms)
        times = [each for each in times if not is_left_out(life.definition, each)]
        spanned = [each for each in life.times if run.times and after_ms < each <= life.mark_ms]
        count = len(run.times) + len({*spanned} - life.excluded) + len(times)
        assert count == run.shown.covers_count, f"{run} spans times that it does not cover"
        self._sim.note(
            f"entry {self.index}: {run} covers {[each // 1_000 % 3_600 for each in times]}"
        )
        self._sim.check("covers", run, times)
        run.times += times
        life.run_count += len(times)
        life.times.update(dict.fromkeys(times, run))

    def _backfill(self, run):
        """history.md: a run for one time, with the job's current definition."""
        time_ms = run.shown.nominal_time_ms
        run.definition, run.times, run.was_assigned = run.life.definition, [time_ms], False
        self._sim.check("backfilled", run)
        if not run.is_again:
            run.life.times[time_ms] = run

    def _restart(self, run, before):
        run.releases = 0
        run.life.unfinished[run.name], run.queue_index = run, self.index
        if run.parent and before.end_index:
            run.definition = run.parent.definition
        elif run.lapsed and run.times and not (run.is_again or before.cancel_requested):
            self._backfill(run)
        else:
            previous = run.definition
            run.definition = self._sim.definitions[run.life.name, run.shown.template.description]
            self._tell("retried", run, run.definition.description, before, previous)
        run.lapsed = False

    def _end(self, run):
        life = run.life
        del life.unfinished[run.name]
        if run.state != "SUCCEEDED" and "coalesced" not in run.shown.reason:
            run.lost_index = run.shown.end_index
        run.lapsed = run.shown.reason == "start deadline passed"
        if run.lapsed and not (run.is_again or run.shown.cancel_requested):
            life.times.update(dict.fromkeys(run.times))
        elif not (run.is_again and run.state == "CANCELLED" and not run.was_assigned):
            life.results.update(dict.fromkeys(run.times, run.state))
        self._tell("ended", run, f"{run.state} {run.shown.reason}")

    def _tell(self, event, subject, detail="", *args):
        self._sim.note(f"entry {self.index}: {subject.name} {event} {detail}")
        self._sim.check(event, subject, *args)

    # From workers

    def started(self, call):
        call.result = None
        self.starts.append(call)
        if (grant := self._grants.pop((call.run, call.token), None)) is None:
            self._sim.fail(f"{call.run} started with token {call.token}, which it was not granted")
            return
        run, call.definition, call.shown = grant
        run.calls.append(call)
        self._sim.check("called", run, call)

    def returned(self, call):
        call.result = b"%d" % self._sim.number()
        return call.result


def _differences(job):
    """A definition for the trace."""
    fields = (name for name in Job.__dataclass_fields__ if name != "name")
    pairs = ((name, getattr(job, name)) for name in fields)
    return ", ".join(f"{name}={value}" for name, value in pairs if value != getattr(_PLAIN, name))
