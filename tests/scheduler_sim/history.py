"""What the log recorded and what handlers did. Checks are told of both as they happen."""

from collections import Counter
from typing import NamedTuple

from tocsin_node.core.model import Run


class Grant(NamedTuple):
    """A run and its payload, as the entry that leased it left them."""

    run: Run
    payload: bytes


class Start:
    """One call of a handler."""

    def __init__(self, worker, handler, payload, context):
        self.worker = worker
        self.handler = handler
        self.payload = payload
        self.context = context
        self.run = context.run
        self.token = context.fencing_token
        self.ended = False
        self.error = None  # that the handler raised


class History:
    def __init__(self, sim):
        self.state = None  # of the node that applied the newest entry
        self.grants = {}  # by run name and token
        self.results = {}  # likewise
        self.starts = []
        self.on_grant = []  # called with a worker id and a count of runs, until they return True
        self._index = 0
        self._sim = sim

    def applied(self, changes):
        """Takes in each entry once, from the first node that applies it."""
        if changes.index <= self._index:
            return
        self._index, self.state = changes.index, changes.state
        runs = [run for run in changes.latest_runs if run.job in self.state.jobs]  # not erased
        granted = Counter()
        for run in runs:
            self._sim.note(f"entry {changes.index}: {run.name} {run.state} {run.reason}")
            if run.lease is not None and run.lease.token == changes.index:
                self.grants[run.name, changes.index] = Grant(run, self.state.payload_of(run))
                granted[run.lease.worker_id] += 1
        for grant in granted.items():
            self.on_grant = [callback for callback in self.on_grant if not callback(*grant)]
        for run in runs:
            self._sim.check("run_changed", run)

    def started(self, start):
        self.starts.append(start)
        self._sim.check("started", start)

    def returned(self, start):
        """Returns a result that no other call of a handler has."""
        result = self.results[start.run, start.token] = b"%d" % self._sim.number()
        return result
