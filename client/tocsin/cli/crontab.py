"""`tocsin crontab`: turns crontabs into jobs, with a plan first.

What a line means is decided by `tocsin.crontab`, and what a deploy may do by `tocsin._deploy`. This
module names the jobs and stores them, and `_crontab_report` prints the plan.
"""

import contextlib
import functools
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from tocsin._deploy import plan as deploy
from tocsin._deploy.batches import validate_all
from tocsin._deploy.doubles import Double
from tocsin._deploy.outcome import Outcome, finish, predict
from tocsin._deploy.owners import DEPLOYS, is_paused_by_a_person, is_retired
from tocsin._deploy.team import team_jobs, with_queues_kept
from tocsin._imports.report import LEASE
from tocsin._input.files import (
    folder_entries,
    read_text,
    require_known_type,
    require_target,
    source_name,
)
from tocsin._input.tree import Node
from tocsin._losses import retired_suffix
from tocsin._owner_labels import owner_label
from tocsin._scripts import CRONTAB_LABEL
from tocsin._specs.job_documents import Document, namespace_of
from tocsin._specs.times import known_zone, zone_name
from tocsin._transport.partial import collecting
from tocsin.cli import _complete, _output
from tocsin.cli._crontab_report import Step, note_old_mail, print_plan, print_result, refused_count
from tocsin.cli._files import BadInput, file_errors, warn
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._schedule_notes import note_schedules
from tocsin.cli._values import DURATION, usage_errors
from tocsin.crontab import Entry, Plan, machine_zone, parse_crontab
from tocsin.crontab._copies import Copy, copies
from tocsin.crontab._edits import edited, has_related_work
from tocsin.crontab._machine import (
    current_user,
    insecure_reason,
    is_command,
    path_problems,
)
from tocsin.crontab._names import Name
from tocsin.crontab._plan import NotACrontab
from tocsin.crontab._stored import StoredLines, free_names, stored_names
from tocsin.errors import (
    ApiError,
    ConfigError,
    DeadlineExceeded,
    InvalidArgument,
    NotAllowed,
    OutcomeUnknown,
    Unavailable,
)
from tocsin.schedule import Cron
from tocsin.types import Job, JobResult, PauseCause, RetryPolicy
from tocsin.workers.shell_payload import HANDLER
lazy from tocsin.client import Client

# Labels a job with its source crontab, so that a later import can find removed lines.
LABEL = CRONTAB_LABEL
FOLDER_LABEL = "crontab-folder"  # Finds the jobs of a file that was removed from its folder.

# Debian's cron reads only these names in /etc/cron.d, which leaves out backups and *.dpkg-old.
_CRON_D_NAME = re.compile(r"[A-Za-z0-9_-]+")


def _needed(job: str, follower: str) -> str:
    return (
        f"--prune would delete {job}, but {follower} runs after it; keep its line as it was, or "
        "import without --prune and change the dependency first"
    )


def _source(gone: Sequence[Job]) -> deploy.Source:
    """An edited line is a new job, and so no rename. `_check_prune` refuses an empty crontab.

    Args:
        gone: The jobs whose lines the files lack.
    """

    def doubled(found: Sequence[Double]) -> str:
        """--prefix comes first, because --prune would remove the jobs of another host's file."""
        new, stored = found[0]
        removed = " ".join(job.name for job in gone if not is_paused_by_a_person(job))
        return (
            f"{new.name} is new, but has the command or schedule of {stored.name}, whose line is "
            "gone; both would run. If this is another host's or user's crontab, give it a name "
            "of its own with --prefix. If you have edited the line, pass --prune, which "
            + (f"removes: {removed}" if removed else "keeps a job that a person has paused")
        )

    return deploy.Source(cause=PauseCause.PRUNE, needed=_needed, doubles=edited, doubled=doubled)


class WouldRunTwice(BadInput):
    """Some lines already have jobs from a crontab of another name."""

    def __init__(self, found: Sequence[Copy], advice: str) -> None:
        more = f", as would {len(found) - 1:,} more" if len(found) > 1 else ""
        self.problem = f"{found[0].problem()}{more}"
        self.jobs = sorted({each.stored.name for each in found})
        super().__init__(f"{self.problem}. {advice}")


@click.group()
@global_options
def crontab() -> None:
    """Import crontabs as jobs.

    \b
    Examples:
      tocsin crontab import mycrontab --dry-run
      crontab -l | tocsin crontab import - --tz Europe/Berlin
    """


@crontab.command("import", short_help="Create a job for each crontab entry.")
@click.argument("files", nargs=-1, required=True, metavar="FILE...")
@click.option("--dry-run", is_flag=True, help="Print the plan without changing anything.")
@click.option("--offline", is_flag=True, help="With --dry-run, do not contact the cluster.")
@click.option(
    "--system", is_flag=True, help="Entries have a user field, as in /etc/crontab and /etc/cron.d."
)
@click.option(
    "--tz",
    metavar="ZONE",
    help="Time zone of lines without CRON_TZ.  [default: this machine's, if it is known]",
)
@click.option("--prefix", metavar="TEXT", help="Prefix for job names.  [default: the file name]")
@click.option(
    "--user",
    metavar="NAME",
    help="User that the shell workers run as. With --system, other users' entries are "
    "refused.  [default: the current user]",
)
@click.option(
    "--all-users",
    is_flag=True,
    help="Import every user's entries, each to run as its user. Implies --system.",
)
@click.option(
    "--lease",
    type=DURATION,
    metavar="DURATION",
    default=LEASE,
    show_default=True,
    help="How long a command survives a cluster outage.",
)
@click.option(
    "--namespace",
    metavar="NAME",
    shell_complete=_complete.namespaces,
    help="Namespace for the jobs.  [default: a team's credential's own, or else default]",
)
@click.option(
    "--queue",
    default="",
    metavar="NAME",
    shell_complete=_complete.queues,
    help="Queue for the jobs.  [default: a team's only queue, or else default]",
)
@click.option("--prune", is_flag=True, help="Delete jobs whose entries are no longer in the file.")
@click.option(
    "--skip-ignored",
    is_flag=True,
    help="In a directory, skip files that Debian's cron ignores for their owner, mode or syntax.",
)
@click.option("--partial", is_flag=True, help="If some lines are refused, import the others.")
@global_options
@pass_settings
def import_(settings: Settings, /, *, files: Sequence[str], **options: Any) -> None:
    """Create a job for each crontab entry and print the plan. A FILE of - reads stdin.

    An entry that would behave differently in Tocsin is refused, with a suggested fix. Without
    --partial, the command then imports nothing and exits with 4. Importing the same file again
    changes nothing.

    A directory such as /etc/cron.d is read as system crontabs, with --all-users unless you pass
    --user. `tocsin crontab import` and `tocsin import crontab` are the same command.

    \b
    Examples:
      tocsin crontab import mycrontab --dry-run
      tocsin crontab import /etc/crontab --system --user root
      tocsin import crontab /etc/cron.d --dry-run
      crontab -l | tocsin crontab import - --prefix ann --tz Europe/Berlin
    """
    if options["offline"] and not options["dry_run"]:
        raise click.UsageError("--offline needs --dry-run")
    if options["all_users"] and options["user"]:
        raise click.UsageError("--all-users and --user cannot be used together")
    is_named = options["namespace"] is not None
    options["namespace"] = options["namespace"] if is_named else "default"
    plans: list[Plan] = []
    steps: list[Step] = []
    scopes: list[tuple[str, str]] = []
    for name in files:
        folder = _folder_label(name, options)
        try:
            found = _plans(name, options, is_folder=bool(folder))
        except NotACrontab as error:
            raise BadInput(str(error)) from error
        if options["prune"]:
            _check_prune(name, found)
        plans += found
        steps += [_step(plan, entry, folder, options) for plan in found for entry in plan.entries]
        scopes += [
            (LABEL, _label(plan.source_name, options))
            for plan in found
            if plan.entries or not folder
        ]
        scopes += folder.items()
    _check_names(steps)
    _name_anew(steps, options["namespace"], taken=())
    if options["offline"]:
        print_result(settings, plans, steps, [], options, lost={}, at_stake={}, done=False)
        return
    with contextlib.ExitStack() as stack:
        try:
            client = stack.enter_context(settings.client())
            if not is_named:
                options["namespace"] = _implied_namespace(client, steps, scopes)
            plan, gone = _plan_deploy(client, steps, scopes, options)
            if not options["prefix"]:
                _check_copies(client, steps, plan, options["namespace"], is_named=is_named)
        except (ApiError, ConfigError) as error:
            # Show the parsed lines before reporting the error.
            print_plan(settings, plans, steps)
            if options["dry_run"] and isinstance(error, ConfigError | Unavailable):
                _output.note("note: add --offline for a dry run without a cluster")
            if isinstance(error, NotAllowed) and not is_named:
                _output.note("note: to import into another namespace, pass --namespace")
            raise
        if plan.refusals:
            raise BadInput("\n".join(plan.refusals))
        # The reader's own warnings are printed with their lines.
        known = {each.message for crontab in plans for each in crontab.warnings}
        warn(each for each in plan.warnings if not any(message in each for message in known))
        done = not options["dry_run"] and (options["partial"] or not refused_count(plans, steps))
        if done:
            _store(client, steps)
        outcome = finish(client, plan, plan.results) if done else predict(client, plan)
        _note_outcome(client, plan, outcome, done=done)
        note_old_mail(client, steps, options["namespace"])
    if options["prune"]:
        gone = [*outcome.names("delete"), *outcome.names("retire")]
    lost = {name: plan.lost[name] for name in outcome.names("delete")}
    at_stake = {name: plan.lost[name] for name in outcome.names("retire")}
    print_result(settings, plans, steps, gone, options, lost=lost, at_stake=at_stake, done=done)
    if outcome.errors():
        click.get_current_context().exit(1)


def _implied_namespace(
    client: Client, steps: Sequence[Step], scopes: Sequence[tuple[str, str]]
) -> str:
    """Moves the steps to the credential's namespace, and returns it.

    Raises:
        BadInput: Only another namespace has jobs of these lines, which would then run twice.
    """
    namespace = client._own_namespace() or "default"
    for step in steps:
        step.job = replace(step.job, name=f"{namespace}/{step.job.name.partition('/')[2]}")
    known_files = {label for label, _ in _with_jobs(steps, _imported(client, scopes, namespace))}
    new = [step for step in steps if step.job.labels[LABEL] not in known_files]
    if not new:
        return namespace
    with collecting(None):  # A shard that does not answer may have them.
        everywhere = _imported(client, scopes, "")
    if found := next(_with_jobs(new, everywhere), None):
        _, name = found
        raise BadInput(
            f"a line of this crontab is already the job {name}, and would run twice. To update "
            f"that import, pass --namespace {namespace_of(name)}. For a second copy, pass "
            f"--namespace {namespace}"
        )
    if namespace != "default":
        _output.note(
            f"note: the jobs go to {namespace}, the only namespace that this credential can see; "
            "if someone has imported these lines into another, delete those jobs"
        )
    return namespace


def _with_jobs(steps: Sequence[Step], jobs: Mapping[str, Job]) -> Iterator[tuple[str, str]]:
    """Yields a file's label and a job's name, for each line that has a job from that file."""
    stored = StoredLines(jobs.values())
    for label, entry in (step.line for step in steps):
        if own := next((job for job in stored.of(entry) if job.labels.get(LABEL) == label), None):
            yield label, own.name


def _check_copies(
    client: Client, steps: Sequence[Step], plan: deploy.Plan, namespace: str, *, is_named: bool
) -> None:
    """Raises WouldRunTwice if a new line has a job that this import neither defines nor prunes."""
    entries = {step.job.name: step.entry for step in steps}
    created = [(new.where, entries[new.name], plan.answers[new.name].job) for new in plan.created()]
    if not created:
        return
    files = {step.job.labels[LABEL] for step in steps}
    known = {step.job.labels[LABEL] for step in steps if step.action in ("update", "no change")}
    # As in `_implied_namespace`, only a new file can belong to another namespace.
    scope = namespace if is_named or files == known else ""
    own = {step.job.name for step in steps} | {job.name for job in plan.obsolete}
    with collecting(None):
        stored = client.list_jobs(scope, f"handler={HANDLER}")
        others = (job for job in stored if job.name not in own and not is_retired(job, *DEPLOYS))
        found = copies(created, others)
    if found:
        is_new_file = found[0].new.labels[LABEL] not in known
        advice = found[0].advice(is_new_file=is_new_file, is_alone=len(files) == 1)
        raise WouldRunTwice(found, advice)


def _plan_deploy(
    client: Client,
    steps: Sequence[Step],
    scopes: Sequence[tuple[str, str]],
    options: Mapping[str, Any],
) -> tuple[deploy.Plan, list[str]]:
    """Sets the action of each step. Returns the plan, and the jobs whose lines are gone."""
    stored = _imported(client, scopes, options["namespace"])
    _keep_names(client, steps, stored, options["namespace"])
    defined = {step.job.name for step in steps}
    gone = [job for name, job in stored.items() if name not in defined and _is_own(job)]
    pause_notes = _inherit_pauses(steps, stored, gone)
    documents = [_document(step) for step in steps]
    documents = with_queues_kept(client, documents, team_jobs(client, documents))
    # An import keeps what cron did, even if that is a known mistake.
    answers = validate_all(
        client, documents, lambda count: None, refused=(InvalidArgument,), refuse_mistakes=False
    )
    plan = deploy.plan_jobs(client, _source(gone), documents, answers)
    plan.warnings += pause_notes
    for step, document, result in zip(steps, documents, plan.results, strict=True):
        step.job = document.job
        step.action = _action(result)
        step.why = result.message
    if options["prune"] and plan.is_accepted:
        edits = edited([document.job for document in plan.created()], gone)
        deploy.plan_removals(client, plan, gone, replaced={old.name for _, old in edits})
    elif options["prune"] and gone:
        plan.warnings.append("no job is pruned, because a refused line may be an edit of its own")
    if plan.is_accepted or options["partial"]:
        deploy.plan_leftovers(plan, gone)
    return plan, [job.name for job in gone]


def _inherit_pauses(
    steps: Sequence[Step], stored: Mapping[str, Job], gone: Sequence[Job]
) -> list[str]:
    """Makes the job of an edited line start paused if its earlier job is. Returns the warnings.

    An edit must not restart work that someone has stopped.
    """
    new_steps: dict[str, Step] = {}
    for step in steps:
        if (own := stored.get(step.job.name)) is None:
            new_steps[step.job.name] = step
        else:  # The setting stays in the definition, and dropping it would be an edit.
            step.job = replace(step.job, start_paused=own.start_paused)
    warnings = []
    for new, old in edited([step.job for step in new_steps.values()], gone):
        if old.paused and not is_retired(old, *DEPLOYS) and has_related_work(new, old):
            new_steps[new.name].job = replace(new, start_paused=True)
            warnings.append(
                f"{new.name} starts paused, because it replaces the paused job {old.name}; "
                f"to start it, run: tocsin job resume {new.name}"
            )
    return warnings


def _is_own(job: Job) -> bool:
    """Whether an imported job has not been handed over to an application or a user since."""
    label = owner_label(job)
    return label is None or label[0] == LABEL


def _document(step: Step) -> Document:
    line = step.entry.line_number
    return Document(f"{step.source}:{line}", step.job, Node({}, line))


def _note_outcome(client: Client, plan: deploy.Plan, outcome: Outcome, *, done: bool) -> None:
    for name in outcome.names("retire"):
        verb = "retired" if done else "would retire"
        _output.note(f"{verb} {name}{retired_suffix(plan.lost[name])}")
    changed = [document.job for document in plan.changed()]
    note_schedules(client, changed, plan.outlooks.stopped(), warn=False)
    for note in plan.notes:
        _output.note(f"note: {note}")
    warn(outcome.warnings)
    for error in outcome.errors():
        _output.note(f"error: {error}")


@usage_errors()
@file_errors()
def _plans(name: str, options: dict[str, Any], *, is_folder: bool) -> list[Plan]:
    if options["tz"] is not None:
        known_zone(options["tz"])
    all_users = options["all_users"] or (is_folder and not options["user"])
    plans = [
        parse_crontab(
            read_text(file, "a crontab"),
            system=options["system"] or all_users or is_folder,
            default_zone=zone_name(options["tz"]) if options["tz"] else machine_zone(),
            worker_user=options["user"] or current_user(),
            source_name=source_name(file),
            job_prefix=options["prefix"],
            all_users=all_users,
            is_command=functools.cache(is_command),
        )
        for file in (_crontabs_in(Path(name), prune=options["prune"]) if is_folder else [name])
    ]
    return [
        replace(plan, problems=(*plan.problems, *path_problems(plan)))
        for plan in plans
        if not (is_folder and _skip_ignored(plan, skip=options["skip_ignored"]))
    ]


def _skip_ignored(plan: Plan, *, skip: bool) -> bool:
    """Reports a file of a folder that Debian's cron does not run. Returns whether to skip it."""
    reason = insecure_reason(Path(plan.source_name)) or plan.syntax_error
    if reason:
        kind, fix = ("skipped", "") if skip else ("warning", "; --skip-ignored leaves it out")
        _output.note(
            f"{plan.source_name}: {kind}: Debian's cron runs none of its lines, because "
            f"{reason}{fix}"
        )
    return bool(reason) and skip


def _crontabs_in(folder: Path, *, prune: bool) -> list[str]:
    if re.search(r"/cron\.(hourly|daily|weekly|monthly|yearly)$", os.path.abspath(folder)):
        raise click.UsageError(f"{folder} holds scripts: import /etc/crontab, which runs them")
    if "/spool/cron" in os.path.abspath(folder):
        raise click.UsageError(f"the files in {folder} have no user field: import each by name")
    files = []
    for path in folder_entries(folder):
        if _CRON_D_NAME.fullmatch(path.name):
            require_known_type(path)
            if prune:
                require_target(path)
        if not path.is_file():
            _output.note(f"{path}: skipped: not a regular file")
        elif not _CRON_D_NAME.fullmatch(path.name):
            _output.note(f"{path}: skipped: Debian's cron ignores this name; name it to import it")
        else:
            files.append(str(path))
    if not files:
        raise click.UsageError(f"there is no crontab in {folder}")
    return files


def _check_prune(name: str, plans: Sequence[Plan]) -> None:
    """Refuses --prune for an empty or partly refused file, which would delete too much."""
    if not any(plan.entries for plan in plans):
        raise click.UsageError(
            f"{source_name(name)} has no line to import, and --prune would delete every job "
            "imported from it: if you intend that, delete them by name"
        )
    for plan in plans:
        if plan.refused:
            raise click.UsageError(
                f"{plan.source_name} has refused lines, and --prune would delete the jobs "
                "imported from them earlier: correct them first"
            )


def _step(plan: Plan, entry: Entry, labels: dict[str, str], options: dict[str, Any]) -> Step:
    entry = replace(entry, time_zone=zone_name(entry.time_zone))
    job = Job(
        name=f"{options['namespace']}/{entry.job_name}",
        handler=HANDLER,
        schedules=(Cron(entry.schedule, time_zone=entry.time_zone),),
        payload=entry.payload().to_json_bytes(),
        queue=options["queue"],
        labels={LABEL: _label(plan.source_name, options), **labels},
        lease_duration=options["lease"],
        retry_policy=RetryPolicy(max_attempts=1),  # as in cron
    )
    return Step(plan.source_name, entry, job)


def _folder_label(name: str, options: dict[str, Any]) -> dict[str, str]:
    """The label for the jobs of a folder; empty for a file."""
    if name == "-" or not os.path.isdir(name):
        return {}
    return {FOLDER_LABEL: _label(os.path.abspath(name), options)}


def _label(source: str, options: dict[str, Any]) -> str:
    text = options["prefix"] or Path(source).name
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text)[:63]


def _check_names(steps: Sequence[Step]) -> None:
    """Rejects files with the same name, whose jobs would overwrite each other."""
    sources: dict[tuple[str, str], str] = {}
    for step in steps:
        line = Name.of(step.job.name).words, step.entry.line_digest
        other = sources.setdefault(line, step.source)
        if other != step.source:
            raise click.UsageError(
                f"{other} and {step.source} produce the same job names: import them separately, "
                "each with its own --prefix"
            )


def _keep_names(
    client: Client, steps: Sequence[Step], imported: Mapping[str, Job], namespace: str
) -> None:
    """Gives each line the name of its stored job, or else one that no job has."""
    lines = [step.line for step in steps]
    jobs = list(imported.values())
    names = stored_names(lines, jobs)
    if None in names:  # A job that has lost its label keeps its line, and its name.
        jobs += (job for job in client.list_jobs(namespace) if job.name not in imported)
        names = stored_names(lines, jobs)
    new = []
    for step, name in zip(steps, names, strict=True):
        if name is None:
            new.append(step)
        else:
            step.job = replace(step.job, name=name)
    _name_anew(new, namespace, taken=(job.name for job in jobs))


def _name_anew(steps: Sequence[Step], namespace: str, *, taken: Iterable[str]) -> None:
    names = free_names((step.entry for step in steps), taken)
    for step, name in zip(steps, names, strict=True):
        step.job = replace(step.job, name=f"{namespace}/{name}")


def _store(client: Client, steps: Sequence[Step]) -> None:
    """Stores all changed jobs, or none: validating one at a time cannot foresee a full quota."""
    stored: list[Job] = []
    replaced: dict[str, Job] = {}
    try:
        for step in steps:
            if step.action == "update":
                replaced[step.job.name] = client.get_job(step.job.name)
            if step.action in {"create", "update"}:
                stored.append(client.apply_job(step.job).job)
    except Unavailable, OutcomeUnknown, DeadlineExceeded:
        _output.note("note: some lines may have been imported; repeat the command")
        raise
    except ApiError:
        for job in stored:
            if job.name in replaced:
                client.apply_job(replace(replaced[job.name], etag=job.etag))
            else:
                client.delete_job(job.name, cancel_active_runs=True, keep_archived_runs=True)
        _output.note("note: nothing was imported")
        raise


def _action(result: JobResult) -> str:
    if not result.ok:
        return "refused"
    return "create" if result.created else "update" if result.changed else "no change"


def _imported(client: Client, scopes: Sequence[tuple[str, str]], namespace: str) -> dict[str, Job]:
    """The jobs of earlier imports, by name."""
    return {
        job.name: job
        for key, value in dict.fromkeys(scopes)
        for job in client.list_jobs(namespace, f"label.{key}={value}")
    }
