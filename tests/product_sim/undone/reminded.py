"""Oracle 4: a team with undone work is sent one reminder a day, and never two in a day."""

from datetime import timedelta

from tests.product_sim import site

DAY = timedelta(days=1)
GRACE = timedelta(minutes=15)  # for the leader to find a problem, or to take over


class Reminders:
    """Judges the reminders that one team's subscription delivers."""

    def __init__(self, model, team):
        self._model = model
        self._team = team
        self._seen = {}  # when each piece of work that is still undone was first reviewed
        self.times = {}  # of each delivered reminder, by log index and time

    def delivered(self, event):
        if (key := (event.log_index, event.time)) in self.times:
            return  # Delivery is at least once.
        if any(abs(event.time - time) < DAY for time in self.times.values()):
            yield f"{self._team} gets two reminders within a day, at {event.time}"
        self.times[key] = event.time
        for job in event.problem_jobs:
            if site.team_of(job) != self._team:
                yield f"{self._team} is reminded of {job}"

    def faults(self, now, running_since):
        """Call this at each review. `running_since` is the end of the last outage."""
        self._seen = {entry: self._seen.get(entry, now) for entry in self._loud_entries()}
        if not self._seen or now - running_since < GRACE:
            return
        told = max([min(self._seen.values()), *self.times.values()])
        if now - told > DAY + GRACE:
            yield f"{self._team} has undone work, but no reminder since {told}"

    def _loud_entries(self):
        for job in self._model.with_rows():
            if job.spec.team == self._team and not job.is_silent:
                for work in job.entered:
                    if work.entry.is_certain and work.entry.quiet is False:
                        yield work, work.entry.since
