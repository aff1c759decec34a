"""Counts the bytes of user data in the state. The totals are derived and not replicated."""

from __future__ import annotations

from collections import OrderedDict

from tocsin_node.core.model import Run


class Usage:
    """Byte totals, and the runs that have output: a result, error messages or details."""

    __slots__ = ("_outputs", "checkpoint_bytes", "output_bytes", "payload_bytes")

    def __init__(self) -> None:
        self.payload_bytes = 0  # of jobs, their past versions and triggered runs
        self.checkpoint_bytes = 0
        self.output_bytes = 0
        # Output size by run, grouped by the log index that ended the run's last attempt.
        self._outputs: OrderedDict[int, dict[str, int]] = OrderedDict()

    def change_run(self, before: Run | None, after: Run | None) -> None:
        """Accounts for a run that was created, changed or removed."""
        sizes = None
        if before is not None:
            stage = before.stage
            self.payload_bytes -= len(before.origin.payload or b"")
            self.checkpoint_bytes -= len(stage.checkpoint)
            if stage.attempts and (sizes := self._outputs.get(key := stage.attempts[-1].end_index)):
                self.output_bytes -= sizes.pop(before.name, 0)
        if after is not None:
            stage = after.stage
            self.payload_bytes += len(after.origin.payload or b"")
            self.checkpoint_bytes += len(stage.checkpoint)
            size = len(after.result)
            for attempt in stage.attempts:
                if attempt.error_message or attempt.details:
                    size += len(attempt.error_message.encode()) + len(attempt.details)
            if size:
                self.add_output(after.name, stage.attempts[-1].end_index, size)
        if sizes is not None and not sizes:  # last, so that a refilled group keeps its place
            del self._outputs[key]

    def add_output(self, run: str, end_index: int, size: int) -> None:
        """Accounts for the output of a run that had none."""
        sizes = self._outputs.get(end_index)
        if sizes is None:
            sizes = self._outputs[end_index] = {}
        sizes[run] = size
        self.output_bytes += size

    def oldest_outputs(self) -> list[str]:
        """The runs whose output is oldest, in an order that is the same on every node."""
        return sorted(next(iter(self._outputs.values()), ()))

    def sort(self) -> None:
        """Restores the age order after runs were loaded from a snapshot."""
        for key in sorted(self._outputs):
            self._outputs.move_to_end(key)
