"""notifications.md and pausing.md: who hears of failures and recoveries, and when."""

from collections import Counter, defaultdict

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import upstream_of
from tests.product_sim.model import ms
from tocsin_node.core import schemas
from tocsin_node.core.rules.events import failed_runs
from tocsin_node.core.rules.undone_work import undone

UNDELIVERED_KEPT = 100  # limits.md: for each subscription, even at the limit on pending runs
_OF_JOBS, _OF_QUEUES = ("pause_job", "resume_job"), ("pause_queue", "resume_queue")


class Notifications(Check):
    """Each event has a cause, and arrives once. In the end, everybody knows what is wrong."""

    def __init__(self, sim):
        super().__init__(sim)
        self._causes = defaultdict(list)  # by life: the kind, run and time of each event, in order
        self._failing = set()  # lives
        self._first_failures = {}  # by life: the entry in which it began to fail
        self._owed = defaultdict(Counter)  # by subscription: the causes that no pause held back
        self._with_open_times = set()  # recoveries that may stand in for a held-back dead letter
        self._heard = defaultdict(list)  # by subscription
        self._silent_until = Counter()  # by team: the latest end that was asked for
        self._was_silent = set()  # lives whose current failures may have been held back
        self._was_paused = set()  # subscriptions
        self._unselected = defaultdict(Counter)  # by subscription: the causes its labels exclude
        self._witnesses = defaultdict(set)  # by life: who selected one of its current failures
        self._ended = {}  # the keyed runs, by name
        self._streaks = {}  # by life and key: its superseded runs that started, and who has heard
        self._successes = set()  # the name and time of each
        self._recoverers = set()  # the same, as `recovered` events have named them
        self._interrupted = set()  # failing lives whose newest run succeeded
        self._new_series = set()  # the dead letters that have followed such a success
        self._knows_key = set()  # each subscription and job, if it has heard of a failing key

    def sent(self, request):
        if getattr(request, "silent", False):
            team = site.team_of(request.name)
            self._silent_until[team] = max(self._silent_until[team], ms(request.until))
        elif request.method == "pause_job":
            self._was_paused.add(request.name)

    def ended(self, run):
        life, now_ms = run.life, self.history.time_ms
        if run.parent or life.deleted:
            return
        if run.key:
            streak = self._streaks.pop((life, run.key), ([], set()))
            self._ended[run.name] = run, *streak
            if run.is_superseded and run.state == "CANCELLED":
                streak[0].extend([run] * run.was_assigned)
                self._streaks[life, run.key] = streak
        if run.state == "FAILED":
            if self._has_recovered_in_this_entry(life):
                self._recover(life)
            if life not in self._failing:
                self._first_failures[life] = self.history.index
            self._failing.add(life)
            if now_ms <= self._silent_until[site.team_of(life.name)]:
                self._was_silent.add(life)
            cause = "DEAD_LETTER", run.name, now_ms
            if life in self._interrupted:
                self._interrupted.remove(life)
                self._new_series.add(cause)
            self._note(life, cause)
        elif run.state == "SUCCEEDED":
            self._successes.add((run.name, now_ms))
            if life not in self._failing or (run.only and not self._waits_for_work):
                return
            if not self._still_fails(life):
                self._recover(life)
            elif not run.only:
                self._interrupted.add(life)

    def entry_applied(self):
        """A request can settle a job's last undone work."""
        for life in sorted(self._failing, key=lambda life: life.name):
            state = self._state_of(life)
            if life.deleted or life.name not in state.jobs or life.name in state.failing:
                continue
            if state.subscriptions:  # Without any, the cluster does not track failing jobs.
                assert self._waits_for_work, f"{life.name} recovers without a success"
            self._recover(life)

    def _has_recovered_in_this_entry(self, life):
        """A dismissal can share its entry with the job's next failure."""
        if life not in self._failing or self._first_failures[life] == self.history.index:
            return False
        state = self._state_of(life)
        return self._waits_for_work and state.failing.get(life.name) == state.index

    @property
    def _waits_for_work(self):
        return self.history.schema >= schemas.RECOVERS_WHEN_DONE

    def _state_of(self, life):
        return self.sim.replicas.state_of(site.team_of(life.name))

    def _recover(self, life):
        self._failing.remove(life)
        self._interrupted.discard(life)
        self._note(life, ("RECOVERED", life.name, self.history.time_ms))
        self._was_silent.discard(life)

    def _still_fails(self, life):
        """notifications.md: a job with urgent undone work has not recovered."""
        state = self._state_of(life)
        owes = undone.count(state, life.name) or failed_runs.earlier_count(state, life.name)
        if not (self._waits_for_work and owes and life.name in state.failing):
            return False
        # A failure in this entry is a new one, unless it is the one that the success follows.
        is_first = self._first_failures[life] == self.history.index
        return is_first or state.failing[life.name] < state.index

    def _note(self, life, cause):
        self._causes[life].append(cause)
        for name, notify in self.sim.subscriptions.items():
            if self._selects(name, life, cause[0]):
                self._witnesses[life].add(name)
            else:
                self._unselected[name][cause] += 1
                continue
            may_wait = life in self._was_silent or name in self._was_paused
            if site.watches(name, life.name) and not (may_wait or notify.after_failures):
                self._owed[name][cause] += 1
        if cause[0] == "RECOVERED":
            self._witnesses[life].clear()

    def _selects(self, name, life, kind):
        if kind == "RECOVERED" and name in self._witnesses[life]:
            return True
        return self.sim.subscriptions[name].labels.items() <= life.definition.labels.items()

    def _check_labels(self, subscription, event):
        if self.sim.subscriptions[subscription].include_labels:
            job = self.sim.definitions.get((event.job, event.description))
            assert job, f"{subscription} gets no description of its job in {event}"
            assert dict(event.labels) == job.labels, f"{event} has the wrong labels"
        else:
            assert (event.labels, event.description) == ((), ""), f"{subscription} gets {event}"

    def delivered(self, subscription, event):
        is_end = event.kind.name == "RECOVERED"
        cause = event.kind.name, event.job if is_end else event.run, event.time_ms
        if is_end and event.run:
            self._recoverers.add((event.run, event.time_ms))
        self._check_labels(subscription, event)
        if not self._is_about_a_key(subscription, event.run, cause):
            self._heard[subscription].append(cause)
        was_held = subscription in self._was_paused or self._silent_until[site.team_of(event.job)]
        if event.failed_times_ms or (event.failed_run_count and was_held):
            self._with_open_times.add(cause)
        if subscription == site.ALL_NAMESPACES:
            return  # another shard learns of its pause later
        assert subscription not in self.history.paused_subscriptions, f"{subscription} is paused"
        assert site.watches(subscription, event.job), f"{subscription} is sent {event}"
        linked = self._nameable(event.job)
        for job in site.JOBS:
            is_visible = site.watches(subscription, job) or job in linked
            assert is_visible or job not in repr(event), f"{subscription} is sent {event}"

    def _is_about_a_key(self, subscription, name, cause):
        """timers.md: a key that keeps failing is reported once, and so is its next success."""
        kind = cause[0]
        if name not in self._ended:
            return False
        run, streak, told = self._ended[name]
        if kind == "DEAD_LETTER" and run in streak and cause not in self._causes[run.life]:
            assert len(streak) > 1, f"{subscription} hears of one superseded failure, {run}"
            assert subscription not in told, f"{subscription} hears again of the key of {run}"
            told.add(subscription)
            self._knows_key.add((subscription, run.life))
            return True
        if kind == "RECOVERED" and run.state == "SUCCEEDED" and subscription in told:
            told.remove(subscription)
            self._with_open_times.add(cause)
            return cause not in self._causes[run.life] or cause in self._unselected[subscription]
        return False

    def _nameable(self, name):
        """pipelines.md: the search for a cause names the first job of another namespace."""
        found, left = set(), [name]
        while left:
            current = left.pop()
            own = (life for life in self.history.lives if life.name == current)
            upstream = {
                each for life in own for job in life.definitions for each in upstream_of(job)
            }
            left += (each for each in upstream - found if site.team_of(each) == site.team_of(name))
            found |= upstream
        return found

    def awaited(self):
        assert self._recoverers <= self._successes, "a recovery names a run that did not succeed"
        causes = Counter(cause for each in self._causes.values() for cause in each)
        for name in self.sim.subscriptions:
            heard = Counter(self._heard[name])
            extra = heard - (causes - self._unselected[name])
            assert not extra, f"{name} got, twice or without a cause, {extra}"
            if heard.total() >= UNDELIVERED_KEPT and self.sim.limits["pending_runs"] < 1_000:
                continue  # No worker takes these deliveries. swarm/floods.py judges a full backlog.
            yield from (f"{name} did not get {cause}" for cause in self._owed[name] - heard)
            for life in self.history.jobs.values():
                if site.watches(name, life.name):
                    yield from self._unknown(name, life, heard)

    def _unknown(self, name, life, heard):
        """What a subscription has yet to hear of a job."""
        knows_failure, series_heard = False, 0
        was_unselected = False  # A job's new owner can hear only of its recovery.
        for cause in self._causes[life]:
            is_heard, heard[cause] = heard[cause] > 0, heard[cause] - 1
            if cause[0] == "DEAD_LETTER":
                series_heard *= cause not in self._new_series
                was_unselected |= cause in self._unselected[name]
                knows_failure, series_heard = knows_failure or is_heard, series_heard + is_heard
                if series_heard > 1 and self.sim.subscriptions[name].after_failures:
                    yield f"{name} got a second dead letter, {cause}"
                continue
            if (
                is_heard
                and not (knows_failure or was_unselected or (name, life) in self._knows_key)
                and cause not in self._with_open_times
            ):
                yield f"{name} got {cause}, but no dead letter"
            knows_failure, series_heard = knows_failure and not is_heard, 0
            was_unselected &= name in self._was_paused
        if name in self._witnesses[life] and not knows_failure:
            yield f"{name} has not heard that {life.name} fails"
        elif knows_failure and life not in self._failing:
            yield f"{name} has not heard that {life.name} recovered"


class Silences(Check):
    """A run that fails during a silent pause is not reported while that pause lasts."""

    def __init__(self, sim):
        super().__init__(sim)
        self._newest = {}  # by job or queue: a request to pause or resume it that met no other
        self._silences = {}  # by job or queue: from when until when it is certainly silent

    def sent(self, request):
        if request.method in (*_OF_JOBS, *_OF_QUEUES):
            self._silences.pop(request.name, None)
            others = self.history.asked(request.name, *_OF_JOBS, *_OF_QUEUES)
            is_alone = all(each is request or each.name != request.name for each in others)
            self._newest[request.name] = request if is_alone else None

    def answered(self, request):
        is_silent = getattr(request, "silent", False) and not request.error
        if is_silent and self._newest.get(request.name) is request:
            self._silences[request.name] = self.history.now_ms, ms(request.until)

    def entry_applied(self):
        """deploys.md: the hold of a reconcile replaces a job's timed pause, and so its silence."""
        for life in self.history.jobs.values():
            if life.name in self._newest and self.history.asked(life.name, "reconcile_runs"):
                self._forget(life)

    def deleted(self, life):
        self._forget(life)

    def _forget(self, life):
        self._silences.pop(life.name, None)
        self._newest.pop(life.name, None)

    def delivered(self, subscription, event):
        life = self.history.jobs.get(event.job)
        if life is None or event.kind.name != "DEAD_LETTER":
            return
        # An edit can take a job out of its queue's silence.
        queues = {job.queue for job in life.definitions}
        for name in life.name, *(queues if len(queues) == 1 else ()):
            from_ms, until_ms = self._silences.get(name, (0, 0))
            is_silent = from_ms < event.time_ms and self.history.time_ms < until_ms
            assert not is_silent, f"{subscription} hears of {event.run} while {name} is silent"
