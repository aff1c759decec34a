"""`tocsin job`: the group of commands that define, inspect and control jobs."""

import click

from tocsin.cli._lazy import LazyGroup
from tocsin.cli._options import global_options

_COMMANDS = {
    "create": ("tocsin.cli.job.create", "Create or update a job."),
    "update": ("tocsin.cli.job.update", "Change some settings of a job."),
    "edit": ("tocsin.cli.job.update", "Edit a job in your editor."),
    "delete": ("tocsin.cli.job.delete", "Delete jobs."),
    "preview": ("tocsin.cli.job.preview", "Show when a schedule fires."),
    "validate": ("tocsin.cli.job.validate", "Check job files without a cluster."),
    "diff": ("tocsin.cli.job.files", "Show how files differ from the stored jobs."),
    "apply": ("tocsin.cli.job.files", "Create or update jobs from files."),
    "export": ("tocsin.cli.job.export", "Print jobs as YAML for `tocsin job apply`."),
    "sync": ("tocsin.cli.job.sync", "Store the jobs that a Python application declares."),
    "list": ("tocsin.cli.job.listing:list_", "List jobs."),
    "get": ("tocsin.cli.job.show", "Show a job."),
    "trigger": ("tocsin.cli.job.control", "Run a job now or later."),
    "pause": ("tocsin.cli.job.pausing", "Pause jobs."),
    "resume": ("tocsin.cli.job.pausing", "Resume paused jobs."),
    "occurrences": ("tocsin.cli.job.show", "Show the outcome of each occurrence."),
    "explain": ("tocsin.cli.job.audit", "Explain why a job did or did not run."),
    "audit": ("tocsin.cli.job.audit", "Check for lost or duplicated occurrences."),
    "grid": ("tocsin.cli.job.grid", "Show a pipeline's state by day or hour."),
    "graph": ("tocsin.cli.job.graph", "Show a job's upstream and downstream jobs."),
    "history": ("tocsin.cli.job.history", "Show who changed a job, when and how."),
    "backfill": ("tocsin.cli.job.backfill", "Run missed or skipped occurrences."),
    "repair": ("tocsin.cli.job.repair", "Run a job's failed and missed times again."),
    "reconcile": ("tocsin.cli.job.reconcile", "Cancel the runs that only a bad deploy created."),
    "dismiss": ("tocsin.cli.job.dismiss", "Stop listing failures that will not be repaired."),
}

# The sections of `tocsin job --help`. Every command must be in one.
_GROUPS = {
    "Define jobs": ("create", "update", "edit", "delete", "preview"),
    "Deploy from files or code": ("validate", "diff", "apply", "export", "sync"),
    "Inspect and control": ("list", "get", "trigger", "pause", "resume"),
    "Look back": ("occurrences", "explain", "audit", "grid", "graph", "history"),
    "Recover work": ("repair", "dismiss", "backfill", "reconcile"),
}


@click.group(cls=LazyGroup, lazy=_COMMANDS, sections=_GROUPS)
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
