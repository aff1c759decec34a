"""`tocsin job`: the group of commands that define, inspect and control jobs."""

from __future__ import annotations

import click

from tocsin.cli._lazy import LazyGroup
from tocsin.cli._options import global_options
from tocsin.cli.job import (
    audit,
    backfill,
    control,
    create,
    delete,
    dismiss,
    files,
    graph,
    grid,
    history,
    move_runs,
    pausing,
    preview,
    repair,
    show,
    sync,
    update,
    validate,
)

# The sections of `tocsin job --help`. Every command must be in one.
_GROUPS = {
    "Define jobs": ("create", "update", "edit", "delete", "preview"),
    "Deploy from files or code": ("validate", "diff", "apply", "export", "sync"),
    "Inspect and control": ("list", "get", "trigger", "pause", "resume"),
    "Look back": ("occurrences", "explain", "audit", "grid", "graph", "history"),
    "Recover work": ("backfill", "repair", "move-runs", "dismiss"),
}


@click.group(
    cls=LazyGroup,
    lazy={},
    sections=_GROUPS,
    commands=[
        audit.audit,
        audit.explain,
        backfill.backfill,
        delete.delete,
        move_runs.move_runs,
        control.trigger,
        create.create,
        dismiss.dismiss,
        files.apply,
        files.diff,
        files.export,
        graph.graph,
        grid.grid,
        history.history,
        pausing.pause,
        pausing.resume,
        preview.preview,
        repair.repair,
        show.get,
        show.list_,
        show.occurrences,
        sync.sync,
        update.edit,
        update.update,
        validate.validate,
    ],
)
@global_options
def job() -> None:
    """Create, inspect and control jobs.

    Job names have the form NAMESPACE/JOB. The namespace `default` can be omitted.

    \b
    Examples:
      tocsin job create hello --every 5s --command 'echo hi'
      tocsin job list
      tocsin job preview --cron '30 2 * * *' --tz America/New_York
    """
