"""The events that a check can judge."""


class Check:
    """Each hook asserts what it can. A `life` and a `run` are those of model.py."""

    def __init__(self, sim):
        self.sim = sim
        self.history = sim.history

    # Users

    def sent(self, request):
        """A user has called the client."""

    def answered(self, request):
        """The call has its reply or error."""

    # Jobs

    def defined(self, life):
        """A job was created or edited."""

    def deleted(self, life):
        pass

    def paused(self, life):
        pass

    def resumed(self, life):
        pass

    def backlog_changed(self, life):
        """A job's due times have begun to wait for room, or have all fired."""

    def decided(self, life, time_ms):
        """The job's mark has passed a nominal time."""

    # Runs

    def covers(self, run, times):
        """A scheduled run is about to get these times."""

    def backfilled(self, run):
        """A backfill has created the run, or revived it."""

    def created(self, run):
        pass

    def rescheduled(self, run):
        """A triggered run has a new due time."""

    def replaced(self, run):
        """Another trigger with its key has become the run's `request`."""

    def superseded(self, run):
        """It is marked to get no further attempt, because its key has a newer run."""

    def updated(self, run, before):
        """It has another definition, but was neither retried nor replaced."""

    def hastened(self, run, before):
        """Its backoff has changed."""

    def released(self, run):
        """It no longer waits for its needs."""

    def assigned(self, run):
        """A worker was granted the run, or a parent has started."""

    def called(self, run, call):
        """A handler has begun."""

    def requeued(self, run):
        """It waits again, after an attempt or after its end."""

    def cancelled(self, run, before):
        """The run was told to end. `before` is the record that was shown until then."""

    def ended(self, run):
        pass

    def retried(self, run, before, previous_definition):
        pass

    def evicted(self, run):
        pass

    # Notifications

    def delivered(self, subscription, event):
        """One of `site.SUBSCRIPTIONS` has a new run."""

    # Time

    def entry_applied(self):
        pass

    def tick(self):
        """Called twice a second."""

    def healed(self):
        """All faults and actions have ended."""

    def awaited(self):
        """Describes what has yet to happen since `healed`. It must all happen in time."""
        return []

    def finished(self):
        """All that was awaited has happened. Only here may a check make requests of its own."""
