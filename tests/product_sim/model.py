"""What the oracle knows of jobs and runs. Times are UTC milliseconds."""

from tests.product_sim.definitions import LISTING, due_ms, is_left_out, nominal_times

ENDS = ("SUCCEEDED", "FAILED", "CANCELLED")


def ms(time):
    """A datetime or timedelta in milliseconds."""
    return round((time.timestamp() if hasattr(time, "timestamp") else time.total_seconds()) * 1_000)


class Life:
    """A job from its creation to its deletion."""

    def __init__(self, definition, mark_ms, index):
        self.name = definition.name
        self.definition = definition  # as its user wrote it
        self.definitions = [definition]
        self.first_mark_ms = self.mark_ms = mark_ms  # the times up to the mark are decided
        self.times = {}  # each decided time, and the run that has it; None if it was left out
        self.excluded = set()  # the times that a calendar left out
        self.results = {}  # by time: the end of the run that ended last
        self.run_count = 0  # toward `max_runs`
        self.runs = []  # with children, and with runs that were evicted
        self.unfinished = {}  # by name
        self.paused = self.deleted = False
        self.has_backlog = False  # its due times wait for room
        self.has_returned = False  # a job of its name was deleted before
        self.pause_ends = set()  # every `until` that its pauses have had
        self.hold_index = 0  # of the entry that began the hold
        self.holds_timers = False  # the cluster's schema allows it
        self.holds_triggers = False  # the hold is not one of an earlier release
        self.create_index = self.changed_index = index

    def undecided(self, until_ms):
        return nominal_times(self.definition, self.mark_ms, until_ms)

    def overdue(self, until_ms):
        """The undecided times that should have fired by then."""
        job, times = self.definition, () if self.is_used_up else self.undecided(until_ms)
        return [t for t in times if due_ms(job, t) <= until_ms and not is_left_out(job, t)]

    @property
    def is_used_up(self):
        return 0 < self.definition.max_runs <= self.run_count

    def result_at(self, time_ms):
        """history.md, "Results in the ledger". None without a result."""
        if any(time_ms in run.times for run in self.unfinished.values()):
            return "UNFINISHED"
        return self.results.get(time_ms)


class Run:
    """A run, from its creation until it is evicted."""

    def __init__(self, life, shown, parent):
        self.life = life
        self.name = shown.name
        self.shown = shown  # the record that users are shown
        self.parent = parent
        self.children = []
        self.definition = (parent or life).definition
        self.times = []  # of its own job, that it stands for
        self.calls = []
        self.request = None  # the trigger or backfill that created it
        self.was_assigned = False  # False again after a withdrawal or four releases, if unstarted
        self.may_have_started = False
        self.releases = 0  # since its last manual retry
        self.is_stopped = False  # a parent, by `stop_on_failure`
        self.set_index = 0  # of the entry in which a request set this existing run again
        self.is_set_for_now = False  # that request was a trigger for now
        self.is_superseded = False  # under `per_key`, so that it gets no further attempt
        self.lost_index = 0  # of the last entry in which it failed or was cancelled for good
        self.lapsed = False  # it missed its start deadline
        self.create_index = self.queue_index = shown.create_index  # the latter moves with a retry

    def __repr__(self):
        return self.name

    @property
    def state(self):
        return str(self.shown.state)

    @property
    def cause(self):
        return str(self.shown.cause)

    @property
    def root(self):
        return self.parent or self

    @property
    def key(self):
        return getattr(self.root.request, "key", None)

    @property
    def is_next_time(self):
        """Whether it is a fixed delay's run that has not started, which an edit may remove."""
        is_waiting = self.state in ("PENDING", "RETRY_WAIT") and not self.was_assigned
        return self.cause == "FIXED_DELAY" and is_waiting and not self.lost_index

    @property
    def is_again(self):
        return self.cause == "BACKFILL" and "~" in self.name

    @property
    def is_parent(self):
        return self.parent is None and bool(self.definition.parts or self.definition.each_host)

    @property
    def is_listing(self):
        return self.shown.part_name == LISTING

    @property
    def only(self):
        """The parts or hosts that the user chose for a partial run."""
        return sorted(getattr(self.request, "only", None) or ())

    @property
    def is_unwanted(self):
        """An update has cancelled it. `Cancellations` checks that it had a reason."""
        return self.shown.stage.disposal.name == "WITHDRAW"

    @property
    def is_running(self):
        """Whether a worker holds it, or one of its children."""
        return any(run.shown.lease is not None for run in (self, *self.children))

    @property
    def is_held(self):
        """pausing.md: only `ignore_pause` passes a hold, unless an earlier release began it."""
        root = self.root
        was_asked = getattr(root.request, "ignore_pause", False)
        is_stored = root.shown.origin.ignored_hold_index > 0  # An older schema lacks the option.
        if self.life.holds_triggers and not (was_asked and is_stored):
            return bool(self.life.hold_index)
        is_timer = root.shown.due_time_ms > root.shown.create_time_ms
        is_timer = not root.is_set_for_now if root.set_index else is_timer
        is_exempt = self.is_set_during_hold and not (is_timer and self.life.holds_timers)
        return bool(self.life.hold_index) and not is_exempt

    @property
    def is_set_during_hold(self):
        root, since = self.root, self.life.hold_index
        return root.cause == "TRIGGER" and 0 < since <= (root.set_index or root.create_index)
