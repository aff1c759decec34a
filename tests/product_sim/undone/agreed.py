"""Oracle 5: every view of a team's problems agrees with `ListProblems`, and that with its list."""

KINDS = "undone", "blocked", "overdue"
WITHOUT_A_RECORD = "stuck", "retrying", "removed", "held"  # rows that the leader derives from runs


def faults(client, team, rows, series):
    """`rows` is the team's undone work, and `series` has the labels that all leaders export."""
    jobs = list(client.list_jobs(team))
    expected = {(job.name, each.kind) for job in jobs for each in job.problems if each.urgent}
    groups = [each for group in client.list_problems(team) for each in (group, *group.effects)]
    yield from _compare_groups(groups, expected)
    for kind in KINDS:
        found = {(job.name, kind) for job in client.list_jobs(team, filter=f"problem={kind}")}
        yield from _compare(
            f"problem={kind}", found, {each for each in expected if each[1] == kind}
        )

    paged = {
        (each["tocsin_job"], each["kind"]) for each in series if each["tocsin_namespace"] == team
    }
    # A page for work that has only just come due can wait for the next scan.
    waiting = {(job.name, "blocked") for job in jobs if job.active_run_count} - paged
    yield from _compare("the series", paged, expected - waiting)

    listed = {row.job for row in rows if row.kind not in WITHOUT_A_RECORD}
    undone = {job.name for job in jobs for each in job.problems if each.kind == "undone"}
    for name in sorted(listed - undone):
        yield f"{name} has undone work, but no such problem"
    for name in sorted(undone - {row.job for row in rows}):
        yield f"{name} is undone, but its list is empty"


def _compare_groups(groups, expected):
    """A group is urgent if it is for any of its jobs, and it names only some of them."""
    urgent = [group for group in groups if group.problem.urgent]
    for group in urgent:
        is_whole = len(group.jobs) == group.job_count
        if is_whole and not any((job, group.problem.kind) in expected for job in group.jobs):
            yield f"only ListProblems has the urgent problem {group.problem.message!r}"
    named = {(job, group.problem.kind) for group in urgent for job in group.jobs}
    partial = {group.problem.kind for group in urgent if len(group.jobs) < group.job_count}
    for job, kind in sorted(expected - named):
        if kind not in partial:
            yield f"ListProblems lacks that {job} is {kind}"


def _compare(view, found, expected):
    for job, kind in sorted(found - expected):
        yield f"only {view} says that {job} is {kind}"
    for job, kind in sorted(expected - found):
        yield f"{view} does not say that {job} is {kind}"
