"""`tocsin access offboard`: removes a team's access and jobs."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

import click

from tocsin._losses import Losses, total
from tocsin._specs import losses
from tocsin._specs.job_documents import comes_after
from tocsin.access import AccessPolicy, NamespacePolicy, Principal
from tocsin.cli import _output, _plan
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli._progress import Progress
from tocsin.cli.token import show_changes
from tocsin.client._access import team_of
from tocsin.errors import FailedPrecondition, NotFound
from tocsin.types import Job, QueueKind
lazy from tocsin.client import Client

NAMESPACE_ROLES = ("viewer", "operator", "editor", "owner")


@dataclass
class Plan:
    """The remaining steps by description, in an order that can be interrupted anywhere."""

    steps: dict[str, Callable[[], object]] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


@click.command()
@click.argument("team")
@click.option(
    "--keep-jobs", is_flag=True, help="Pause the jobs, and keep their runs, calendars and limits."
)
@click.option("--dry-run", is_flag=True, help="Show the changes without making them.")
@_plan.yes_option
@global_options
@pass_settings
def offboard(
    settings: Settings, /, *, team: str, keep_jobs: bool, dry_run: bool, yes: bool
) -> None:
    """Remove the roles, jobs, calendars, limits and grants of the namespace TEAM.

    Worker roles are removed for the queues that no other namespace has. A principal that is left
    without roles has its tokens revoked permanently, as has every principal named TEAM:name.
    Deleting a job cancels and deletes its runs.

    With --keep-jobs, the jobs pass to the namespace's next team. A kept job stays paused even if
    its pause had an --until. Only admins can see or change its earlier runs. The next team's
    subscriptions learn what happens to such a run, but not its name, error or output.

    Earlier runs that still wait do not start, and follow no edit of their job. An admin can cancel
    them, or release them with tocsin access grant --release-runs. An earlier run that an admin
    retries also waits for that release.

    The command prints its plan and asks; without a terminal it needs --yes. It is safe to repeat.

    \b
    Examples:
      tocsin access offboard billing --dry-run
      tocsin access offboard billing --keep-jobs --yes
    """
    team = team.removesuffix("/")
    with settings.client() as client:
        # Rejects "" and "*", which elsewhere mean every namespace.
        client.apply_access(AccessPolicy(namespaces=[NamespacePolicy(team)]), validate_only=True)
        plan = _make_plan(client, team, keep_jobs=keep_jobs)
        if not plan.steps:
            _output.note(f"nothing is left of namespace {team} to offboard, or it never existed")
        lost = _count(client, team, keep_jobs=keep_jobs) if plan.steps else Losses()
        if str(lost):
            plan.warnings.append(f"this deletes {lost}")
        if dry_run or not plan.steps:
            for text in plan.warnings:
                _output.note(f"warning: {text}")
        else:
            _plan.review(plan.steps, yes=yes, warnings=plan.warnings, required=True, losses=lost)
            if not yes:
                plan = _after_review(plan, _make_plan(client, team, keep_jobs=keep_jobs))
                lost = _count(client, team, keep_jobs=keep_jobs)
            _apply(plan)
            if _make_plan(client, team, keep_jobs=keep_jobs).steps:
                raise FailedPrecondition(
                    f"the plan was applied, but {team} changed meanwhile", hint="repeat the command"
                )
    show_changes(settings, list(plan.steps), dry_run=dry_run, losses=lost)


def _count(client: Client, team: str, *, keep_jobs: bool) -> Losses:
    return Losses() if keep_jobs else total(losses.of_jobs(client, [f"{team}/"]).values())


def _after_review(reviewed: Plan, current: Plan) -> Plan:
    """Roles are replaced whole, so a plan that waited for an answer may undo another change."""
    if current.steps.keys() - reviewed.steps.keys():
        raise FailedPrecondition(
            "the plan is out of date, so nothing was changed", hint="repeat the command"
        )
    return current


def _apply(plan: Plan) -> None:
    """A shard that misses a revocation fails the command, but does not stop the other steps."""
    progress = Progress("applied", len(plan.steps))
    behind: FailedPrecondition | None = None
    for step in plan.steps.values():
        try:
            with contextlib.suppress(NotFound):  # Someone else removed it.
                step()
        except FailedPrecondition as error:
            if error.reason != "SHARDS_BEHIND":
                raise
            behind = error
        progress.advance()
    if behind is not None:
        raise behind


def _make_plan(client: Client, team: str, *, keep_jobs: bool) -> Plan:
    plan, access, empty = Plan(), client.get_access(), NamespacePolicy(team)
    policy = next((each for each in access.namespaces if each.name == team), empty)
    others = {queue for each in access.namespaces if each.name != team for queue in each.queues}
    own_queues = set(policy.queues) - others

    # Sessions end first, so that an owner cannot replace the tokens that are being revoked.
    _plan_bindings(plan, client, access, team, own_queues)
    _plan_principals(plan, client, access, policy, own_queues)
    _plan_jobs(plan, client, team, keep=keep_jobs)
    if not keep_jobs:
        _plan_history(plan, client, team)
        for calendar in client.list_calendars(team):
            plan.steps[f"delete calendar {calendar.name}"] = partial(
                client.delete_calendar, calendar.name
            )
        for kind, names in ((QueueKind.NAMESPACE, {team}), (QueueKind.QUEUE, own_queues)):
            for name in sorted(names.intersection(_limited_or_paused(client, kind))):
                text = f"remove the limits and pause of {kind.name.lower()} {name}"
                plan.steps[text] = partial(client.delete_queue, name, kind)
    # Last, because a repeated command finds the team's queues in the policy.
    removal = AccessPolicy(namespaces=[empty])
    if client.apply_access(removal, offboard=True, validate_only=True):
        text = f"remove the grants and quotas of namespace {team}"
        plan.steps[text] = partial(client.apply_access, removal, offboard=True)
    return plan


def _plan_principals(
    plan: Plan, client: Client, access: AccessPolicy, policy: NamespacePolicy, own_queues: set[str]
) -> None:
    team, shared_queues = policy.name, set(policy.queues) - own_queues
    roles = {f"{role}:{team}" for role in NAMESPACE_ROLES} | {f"worker:{q}" for q in own_queues}
    shared_roles = {f"worker:{queue}" for queue in shared_queues}
    # Owners go first, so that they cannot replace the tokens that are being revoked.
    for principal in sorted(access.principals, key=lambda each: f"owner:{team}" not in each.roles):
        name, is_own = principal.name, team_of(principal.name) == team
        # `access onboard` made this principal for the team, even if its queue is shared.
        lost = roles | shared_roles if name == f"{team}-worker" else roles
        kept = [role for role in principal.roles if role not in lost and not is_own]
        plan.warnings += [
            f"{name} keeps {role}, because another namespace has that queue"
            for role in kept
            if role in shared_roles
        ]
        if len(kept) == len(principal.roles) and not is_own:
            continue
        if kept:
            plan.warnings.append(f"{name} keeps its tokens and the roles {', '.join(kept)}")
        for token in () if kept else access.tokens:
            is_final = token.status == "revoked" and token.reinstate_until_time is None
            if token.principal == name and not token.parent_id and not is_final:
                text = f"revoke token {token.id} of {name}"
                plan.steps[text] = partial(client.revoke_token, token.id)
        if removed := ", ".join(role for role in principal.roles if role not in kept):
            plan.steps[f"remove {removed} from {name}"] = partial(
                client.apply_access, AccessPolicy([Principal(name, kept)])
            )


def _plan_bindings(
    plan: Plan, client: Client, access: AccessPolicy, team: str, own_queues: set[str]
) -> None:
    roles = {f"{role}:{team}" for role in NAMESPACE_ROLES} | {f"worker:{q}" for q in own_queues}
    for binding in access.bindings:
        if lost := [role for role in binding.roles if role in roles]:
            kept = replace(binding, roles=[role for role in binding.roles if role not in lost])
            text = f"remove {', '.join(lost)} from binding {binding.name}, and end its sessions"
            plan.steps[text] = partial(client.apply_access, AccessPolicy(bindings=[kept]))
        plan.warnings += [
            f"binding {binding.name} still gives roles to {text.replace('{namespace}', team)};"
            " remove that at the provider, then repeat this command"
            for text in (binding.group, *binding.claims.values())
            if "{namespace}" in text
        ]

    def sessions() -> list[str]:
        return [
            session.id
            for session in client.list_sessions()
            if any(roles.intersection(each.roles) for each in session.bindings)
        ]

    def end_sessions() -> None:
        for session_id in sessions():
            client.end_sessions(session_id)

    if access.bindings and sessions():
        plan.steps[f"end the sign-in sessions that have a role in {team}"] = end_sessions


def _plan_jobs(plan: Plan, client: Client, team: str, *, keep: bool) -> None:
    for job in client.list_jobs():
        if not job.name.startswith(f"{team}/"):
            plan.warnings += [
                f"{job.name} runs after {other}, which will not run again"
                for other in comes_after(job)
                if other.startswith(f"{team}/")
            ]
        elif not keep:
            plan.steps[f"delete job {job.name} with its runs"] = partial(
                client.delete_job, job.name, cancel_active_runs=True, keep_archived_runs=False
            )
        else:
            # A pause alone does not stop the runs that another team's job starts.
            outside = any(not each.startswith(f"{team}/") for each in comes_after(job))
            hold = outside and bool(job.after)
            if not job.paused or job.resume_time or (hold and not job.held):
                plan.steps[f"pause job {job.name}"] = partial(_pause, client, job, hold=hold)


def _pause(client: Client, job: Job, *, hold: bool) -> None:
    """Pausing again removes the end of an earlier pause, and keeps its hold."""
    client.pause_job(job.name, job.pause_note or "offboarded", hold=hold)


def _plan_history(plan: Plan, client: Client, team: str) -> None:
    if client.erase_history(team, validate_only=True):
        text = f"erase the archived runs and definitions of namespace {team}"
        plan.steps[text] = partial(client.erase_history, team)


def _limited_or_paused(client: Client, kind: QueueKind) -> Iterator[str]:
    for condition in ("limited=true", "paused=true"):
        yield from (each.name for each in client.list_queues(kind, condition))
