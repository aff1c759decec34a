"""Oracle 3: a job has the series of `TocsinJobUndone` exactly while it has a loud stored entry."""


def faults(model, paged):
    """`paged` has the job of each series, from all leaders."""
    for name in sorted({*paged}):
        if paged.count(name) > 1:
            yield f"{name} has {paged.count(name)} series"
        if name not in (job.spec.name for job in model.with_rows()):
            yield f"{name} has a series, but does not exist"
    for job in model.with_rows():
        name = job.spec.name
        counted = [row.kind for row in job.counts.values() if not row.quiet]
        possible = [work for work in job.entered if not work.entry.quiet]
        is_failing = any(work.is_failing for work in job.work.values())
        certain = [w for w in possible if w.entry.is_certain and w.entry.quiet is not None]
        if name in paged and job.is_silent:
            yield f"{name} has a series during a silent pause"
        elif name in paged and not (possible or counted or is_failing):
            yield f"{name} has a series, but no stored entry that is not quiet"
        elif name not in paged and not job.is_silent:
            for work in certain[:1]:
                yield f"{work} is undone ({work.entry.why}), but its job has no series"
            for kind in counted:
                yield f"{name} has a count of {kind} work, but no series"
