"""Counts what each namespace holds of the shared limits. The counts follow from the records."""

from __future__ import annotations

from tocsin_node.core.model import Run
from tocsin_node.core.shares import Holdings
from tocsin_node.core.store.ranking import Ranking
from tocsin_node.core.store.shelves import Shelf


class Usage:
    """Usage by namespace. A run's output is its result, error messages and details."""

    __slots__ = (
        "all_outputs",
        "calendars",
        "checkpoints",
        "finished",
        "output_bytes",
        "outputs",
        "payloads",
    )

    def __init__(self) -> None:
        self.payloads = Holdings()  # bytes of jobs, their past versions and triggered runs
        self.checkpoints = Holdings()  # bytes
        self.calendars = Holdings()
        self.finished: Ranking[Shelf] = Ranking()
        self.outputs: Ranking[Shelf] = Ranking()  # by the log index that ended the last attempt
        self.output_bytes = 0
        # Before schema 6, outputs are evicted in one order for the whole cluster.
        self.all_outputs: Shelf | None = Shelf("")

    @property
    def payload_bytes(self) -> int:
        return self.payloads.total

    @property
    def checkpoint_bytes(self) -> int:
        return self.checkpoints.total

    def use_schema(self, schema: int) -> None:
        if schema >= 6:
            self.all_outputs = None

    def change_run(self, outputs: Shelf, before: Run | None, after: Run) -> None:
        """Accounts for a new or changed run, given the output shelf of its namespace."""
        stage = after.stage
        payload, checkpoint = len(after.origin.payload or b""), len(stage.checkpoint)
        size = output_size(after) if stage.attempts else 0
        if before is not None:
            payload -= len(before.origin.payload or b"")
            checkpoint -= len(before.stage.checkpoint)
            if before.stage.attempts and (old_size := output_size(before)):
                if size and stage.attempts[-1].end_index == before.stage.attempts[-1].end_index:
                    self._resize_output(outputs, size - old_size)
                    size = 0  # it keeps its place
                else:
                    self._remove_output(outputs, before.name, old_size)
        if size:
            self.add_output(outputs, after.name, stage.attempts[-1].end_index, size)
        if payload:
            self.payloads.add(outputs.name, payload)
        if checkpoint:
            self.checkpoints.add(outputs.name, checkpoint)

    def remove_run(self, outputs: Shelf, run: Run) -> None:
        if size := output_size(run):
            self._remove_output(outputs, run.name, size)
        if run.origin.payload:
            self.payloads.add(outputs.name, -len(run.origin.payload))
        if run.stage.checkpoint:
            self.checkpoints.add(outputs.name, -len(run.stage.checkpoint))

    def add_output(self, outputs: Shelf, run: str, end_index: int, size: int) -> None:
        """Accounts for the output of a run that had none."""
        outputs.fresh[run] = end_index
        outputs.held += size
        self.output_bytes += size
        if outputs.held > outputs.rank:
            self.outputs.grew(outputs)
        if self.all_outputs is not None:
            self.all_outputs.fresh[run] = end_index

    def _resize_output(self, outputs: Shelf, added: int) -> None:
        outputs.held += added
        self.output_bytes += added
        if outputs.held > outputs.rank:
            self.outputs.grew(outputs)

    def _remove_output(self, outputs: Shelf, run: str, size: int) -> None:
        outputs.remove(run)
        outputs.held -= size
        self.output_bytes -= size
        if self.all_outputs is not None:
            self.all_outputs.remove(run)

    def sort(self) -> None:
        """Restores the age order of outputs after runs were loaded from a snapshot."""
        for shelf in self.outputs.values():
            shelf.sort()
        if self.all_outputs is not None:
            self.all_outputs.sort()


def output_size(run: Run) -> int:
    size = len(run.result)
    for attempt in run.stage.attempts:
        if attempt.error_message or attempt.details:
            size += len(attempt.error_message.encode()) + len(attempt.details)
    return size
