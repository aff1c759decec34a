"""`tocsin backup restore-jobs`: brings one namespace's deleted jobs back into a running cluster."""

from pathlib import Path

import click

from tocsin._specs.times import shown_instant
from tocsin.cli import _output, _plan
from tocsin.cli._files import READABLE_FILE
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._progress import Progress
from tocsin_node.admission import NAME_PART
from tocsin_node.cli._returning import REFUSALS, Change, Plan, Returning
from tocsin_node.recovery import backups
from tocsin_node.shards.backup import namespace as saved_namespace


@click.command("restore-jobs", short_help="Bring back a namespace's deleted jobs.")
@click.argument("file", type=READABLE_FILE)
@click.option("--namespace", required=True, metavar="NAME", help="The namespace to bring back.")
@click.option("--timers", is_flag=True, help="Second step: set the jobs' future timers again.")
@click.option(
    "--include-unknown",
    is_flag=True,
    help="With --timers, also set those whose keys may have been used or cancelled since.",
)
@click.option("--resume", is_flag=True, help="Last step: resume the jobs that were not paused.")
@click.option("--dry-run", is_flag=True, help="Show the plan without changing anything.")
@_plan.yes_option
@global_options
@pass_settings
def restore_jobs(
    settings: Settings,
    /,
    *,
    file: Path,
    namespace: str,
    timers: bool,
    include_unknown: bool,
    resume: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Create the jobs of a namespace that are in the backup FILE, but not in the running cluster.

    The jobs come back paused, with their calendars. Nothing is overwritten. Each step
    prints its plan and asks, and is safe to repeat. Without a terminal, it needs --yes.

    This needs as much memory as a node. Exit code: 1 if the cluster refuses any item.

    \b
    Examples:
      tocsin backup restore-jobs monday.tocsin --namespace billing
      tocsin backup restore-jobs monday.tocsin --namespace billing --timers
      tocsin backup restore-jobs monday.tocsin --namespace billing --resume
    """
    if timers and resume:
        raise click.UsageError("--timers and --resume are separate steps; run --timers first")
    if include_unknown and not timers:
        raise click.UsageError("--include-unknown needs --timers")
    if not NAME_PART.fullmatch(namespace := namespace.removesuffix("/")):
        raise click.UsageError("--namespace takes the name of one namespace, such as billing")
    try:
        saved = saved_namespace.read(file, namespace)
    except backups.ERRORS as error:
        raise click.ClickException(str(error)) from error
    with settings.client() as client:
        found = Returning(client, saved)
        _output.note(
            f"{namespace} as of {shown_instant(saved.time.replace(microsecond=0))}: "
            f"jobs: {len(saved.jobs):,}, missing now: {len(found.missing):,}"
        )
        if timers:
            plan = found.timers(include_unknown=include_unknown)
        else:
            plan = found.resumes() if resume else found.jobs()
        if saved.cluster_id != found.cluster_id:
            plan.warnings.append(
                f"the backup is of cluster {saved.cluster_id}, not {found.cluster_id}"
            )
        _review(plan, yes=yes or dry_run)
        done = plan.changes if dry_run else _apply(plan)
    summary = f"changes {'planned' if dry_run else 'made'}: {len(done):,}"
    _output.show_object(
        settings,
        lambda: {
            "namespace": namespace,
            "dryRun": dry_run,
            "changes": [
                {"action": one.action, "name": one.name, "detail": one.detail} for one in done
            ],
            "refused": plan.refused,
            "lostRuns": list(found.lost_runs()),
            "warnings": plan.warnings,
        },
        name=" ".join(each.name for each in done),
        text=lambda: click.echo(summary + f", refused: {len(plan.refused):,}" * bool(plan.refused)),
    )
    if not (timers or resume) and (count := found.timer_count()):
        _output.note(f"next: repeat with --timers (future timers: {count:,}), then with --resume")
    elif done and not resume:
        _output.note("next: repeat with --resume, which lets the paused jobs run")
    if plan.refused:
        click.get_current_context().exit(1)


def _review(plan: Plan, *, yes: bool) -> None:
    refusals = [f"{name} cannot come back: {why}" for name, why in plan.refused.items()]
    warnings = [*plan.warnings, *refusals]
    for text in () if plan.changes else warnings:
        _output.note(f"warning: {text}")
    _plan.review(map(str, plan.changes), yes=yes, warnings=warnings, required=True)


def _apply(plan: Plan) -> list[Change]:
    """Makes one call at a time, which leaves room for other teams."""
    done, progress = [], Progress("processed", len(plan.changes))
    for change in plan.changes:
        try:
            change.apply()
            done.append(change)
        except REFUSALS as error:
            plan.refused[change.name] = str(error)
            _output.note(f"error: cannot {change.action} {change.name}: {error}")
        progress.advance()
    return done
