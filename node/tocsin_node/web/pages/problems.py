"""Places the cluster's problems on the overview and on a job's page, each of them once.

Undone work appears as the rows of its list. What those rows block appears below them, and every
other problem has an entry of its own.
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace

from tocsin.v1 import job_pb2
from tocsin_node.core.model import CHILD_MARK
from tocsin_node.web.pages import undone, undone_buttons
from tocsin_node.web.pages.undone_buttons import REPAIR, Button, is_repair
from tocsin_node.web.pages.view import View

Group = job_pb2.ProblemGroup

# The causes whose subject is a queue.
QUEUE_CAUSES = "queue_paused", "not_granted", "no_worker", "no_sender", "stranded"
JOBS_SHOWN = 5

_WITHOUT_ROWS = "hidden", "earlier_team"  # causes of undone work that the list does not show
_SHOWN_AS_PAUSE = "held", "auto_paused"  # on the job's own page


@dataclass(frozen=True, slots=True)
class Placed:
    """The problems of one page.

    Attributes:
        effects: by job, what its rows of undone work block, or wait for.
        others: the problems that have an entry of their own.
    """

    effects: dict[str, list[Group]] = field(default_factory=dict)
    others: list[Group] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class JobPage:
    """The problems on a job's page.

    Attributes:
        listing: the job's undone work, without a button that would repeat `main_button`.
        blocking: the jobs that wait for times of this one which are not on its list.
    """

    placed: Placed
    listing: undone.Listing
    blocking: list[Group]
    main_button: Button | None


async def read(view: View, namespace: str = "") -> job_pb2.ListProblemsResponse:
    """It has no `scan_time` if the problems are not known yet."""
    if not (view.has("viewer") or view.has("monitor")):
        return job_pb2.ListProblemsResponse()
    request = job_pb2.ListProblemsRequest(parent=namespace)
    found: job_pb2.ListProblemsResponse = await view.get(request)
    return found


def without_failing_deliveries(listing: undone.Listing, groups: Iterable[Group]) -> undone.Listing:
    """A subscription that cannot deliver is one problem, however many of its runs are stuck."""
    failing = {each.problem.subject for each in groups if each.problem.cause == "delivery_failing"}
    jobs = [job for job in listing.loud.jobs if job.name not in failing]
    return replace(listing, loud=replace(listing.loud, jobs=jobs))


def place(groups: Iterable[Group], listing: undone.Listing) -> Placed:
    placed = Placed()
    listed = {job.name for job in listing.loud.jobs}
    stuck = {row.run: row.job for row in _rows(listing.loud) if row.kind == "stuck"}
    waiting = {row.job for row in _rows(listing.loud) if undone_buttons.only_waits(row)}
    for group in groups:
        problem = group.problem
        if problem.cause == "no_worker" and group.job_count == 1 and group.jobs[0] in waiting:
            placed.effects.setdefault(group.jobs[0], []).append(group)
        elif problem.kind == "blocked" and (
            job := stuck.get(problem.blocked_by.partition(CHILD_MARK)[0])
        ):
            placed.effects.setdefault(job, []).append(_without_repair(group, job))
        elif problem.cause == "key_held" and problem.subject in listed:
            placed.effects.setdefault(problem.subject, []).append(
                _without_repair(group, problem.subject)
            )
        elif problem.kind != "undone" or problem.cause in _WITHOUT_ROWS:
            placed.others.append(group)
        elif problem.subject in listed:
            placed.effects.setdefault(problem.subject, []).extend(group.effects)
        elif group.effects or (problem.urgent and listing.problem):
            placed.others.append(group)  # Its rows are on another page, or could not be read.
    return placed


def _rows(section: undone.Section) -> list[job_pb2.UndoneWork]:
    return [row for job in section.jobs for row, _ in job.rows]


def _without_repair(group: Group, job: str) -> Group:
    """Drops advice that the button of one of the job's rows follows."""
    shown = Group()
    shown.CopyFrom(group)
    if is_repair(group.problem.advice, job):
        shown.problem.ClearField("advice")
    return shown


def by_queue(groups: Iterable[Group], served: Collection[str]) -> list[Group]:
    """Joins the groups of a queue that has no worker at all, which the node reports by handler."""
    found: list[Group] = []
    first_of: dict[str, Group] = {}
    for group in groups:
        problem = group.problem
        if problem.cause != "no_worker" or problem.subject in served:
            found.append(group)
        elif problem.subject in first_of:
            _join(first_of[problem.subject], group)
        else:
            first_of[problem.subject] = Group()
            first_of[problem.subject].CopyFrom(group)
            found.append(first_of[problem.subject])
    return found


def _join(first: Group, group: Group) -> None:
    joined, problem = first.problem, group.problem
    joined.message = f"no worker serves queue {problem.subject!r}"
    joined.advice.CopyFrom(job_pb2.Advice(check=f"start the workers of queue {problem.subject}"))
    joined.run_count += problem.run_count
    if 0 < problem.since_time.seconds < joined.since_time.seconds:
        joined.since_time.CopyFrom(problem.since_time)
    jobs = [job for job in group.jobs if job not in first.jobs]
    first.job_count += group.job_count - (len(group.jobs) - len(jobs))
    first.jobs.extend(jobs[: JOBS_SHOWN - len(first.jobs)])


async def of_job(view: View, found: job_pb2.GetJobResponse, listing: undone.Listing) -> JobPage:
    job = found.job
    own = [
        Group(problem=problem, job_count=1, jobs=[job.name])
        for problem in job.problems
        if problem.cause not in _SHOWN_AS_PAUSE
    ]
    placed = place(own, listing)
    groups = (await read(view)).groups if found.dependants else ()
    caused = [group for group in groups if group.problem.subject == job.name]
    effects = [effect for group in caused for effect in group.effects]
    placed.effects.setdefault(job.name, []).extend(
        effect for effect in effects if list(effect.jobs) != [job.name]
    )
    blocking = [group for group in caused if group.problem.HasField("repair_from_time")]
    if listing.loud:
        button, listing = _take_repair(job.name, listing)
    else:
        button = _unlisted_repair(job, [group.problem for group in blocking])
    return JobPage(placed, listing, blocking, button)


def _take_repair(name: str, listing: undone.Listing) -> tuple[Button | None, undone.Listing]:
    """Moves the button that repairs all of a job's rows from its list to the top of its page."""
    if not listing.loud.jobs:
        return None, listing
    (work,) = listing.loud.jobs
    rows = work.rows
    button = Button("Repair", REPAIR, {"parent": name})
    if len(rows) == 1 and not listing.loud.is_paged:
        ((row, offered),) = rows
        rows = [(row, replace(offered, repair=None))]
        if offered.repair is not None and not is_repair(row.advice, name):
            button = offered.repair
    if button.body == {"parent": name} and not (listing.loud.is_paged or _can_repair(work)):
        return None, listing
    work = replace(work, rows=rows, buttons=replace(work.buttons, repair=None))
    return button, replace(listing, loud=replace(listing.loud, jobs=[work]))


def _can_repair(work: undone.JobWork) -> bool:
    return undone_buttons.repair_all([row for row, _ in work.rows]) is not None


def _unlisted_repair(job: job_pb2.Job, blocking: Sequence[job_pb2.Problem]) -> Button | None:
    """For times that other jobs need, but that are not on the list, or only quietly."""
    if not (blocking and job.schedules) or any(problem.advice.check for problem in blocking):
        return None
    first = min(problem.repair_from_time.ToJsonString() for problem in blocking)
    last = max(problem.repair_to_time.ToJsonString() for problem in blocking)
    kind = "failed" if any(problem.repairs_failure for problem in blocking) else "missing"
    label = f"Repair the {kind} time" + "s" * (first != last)
    return undone_buttons.repair_period(label, job.name, first, last)
