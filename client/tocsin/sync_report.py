"""The result of `Worker.sync`."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from tocsin._losses import Losses, retired_suffix, suffix


@dataclass(frozen=True, kw_only=True)
class SyncReport:
    """What `Worker.sync` changed, or would change in a dry run. Print it to see the difference.

    Attributes:
        app: The application's name.
        dry_run: Nothing was changed.
        created, updated, unchanged: The full names of the declared jobs.
        resumed: Jobs that an earlier sync retired, and that are declared again.
        deleted: Jobs that are no longer declared.
        paused: Jobs that are no longer declared and are retired, each with its number of unfinished
            runs. They are deleted once those and their undone work are done or dismissed. A task
            stays for at least a day.
        kept: Jobs that are no longer declared, but that a person paused. No sync deletes them.
        diff: The changed settings and times, as `tocsin job diff` prints them.
        warnings: Jobs that will not run, options that probably do not have the intended effect,
            and waiting runs or other jobs that the new code cannot take.
        notes: Jobs that will not run because their definitions say so, and the handlers of changed
            jobs that no worker offers yet.
        next_runs: When the created and updated jobs are next due, for up to 50 of them.
        renames: For each likely rename, a line with its effects and the option that keeps the old
            job. The line for a job that returns to an earlier name has no option.
        losses: What goes with each job in `deleted`, and stays with each in `paused`.
    """

    app: str
    dry_run: bool = False
    created: tuple[str, ...] = ()
    updated: tuple[str, ...] = ()
    unchanged: tuple[str, ...] = ()
    resumed: tuple[str, ...] = ()
    deleted: tuple[str, ...] = ()
    paused: Mapping[str, int] = field(default_factory=dict)
    diff: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    kept: tuple[str, ...] = ()
    renames: tuple[str, ...] = ()
    losses: Mapping[str, Losses] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    next_runs: Mapping[str, datetime] = field(default_factory=dict, compare=False)

    def __str__(self) -> str:
        lines, lost = [*self.diff], defaultdict(Losses, self.losses)
        lines += [f"~ {name}: declared again, so it is resumed" for name in self.resumed]
        lines += [f"- {name}{suffix(lost[name])}" for name in self.deleted]
        lines += [
            f"! {name}: retired{retired_suffix(lost[name])}"
            for name in self.paused
            if name not in self.kept
        ]
        lines += [f"note: {note}" for note in (*self.renames, *self.notes)]
        lines += [f"warning: {warning}" for warning in self.warnings]
        kinds = ("created", "updated", "resumed", "deleted", "paused", "kept", "unchanged")
        counts = [f"{len(names)} {kind}" for kind in kinds if (names := getattr(self, kind))]
        title = f"{self.app} (dry run)" if self.dry_run else self.app
        return "\n".join([*lines, f"{title}: {', '.join(counts) or 'no jobs'}"])
