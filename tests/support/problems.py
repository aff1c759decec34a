"""Selects among the problems of a job, or of a cluster."""


def blocking(job):
    """A job's problems of the kind `blocked`. It takes a dataclass or a message."""
    return [problem for problem in job.problems if problem.kind == "blocked"]


def blocked(groups):
    """The groups of blocked jobs, including those listed under the work that blocks them."""
    every = (each for group in groups for each in (group, *group.effects))
    return [group for group in every if group.problem.kind == "blocked"]


def undone_counts(groups):
    """By job, the number of undone items that are urgent."""
    problems = (group.problem for group in groups if group.problem.kind == "undone")
    return {problem.subject: problem.undone_count for problem in problems if problem.urgent}


def urgent(groups):
    """The job and kind of each urgent problem. Every group must name all its jobs."""
    every = [each for group in groups for each in (group, *group.effects) if each.problem.urgent]
    assert all(len(group.jobs) == group.job_count for group in every)
    return {(job, group.problem.kind) for group in every for job in group.jobs}
