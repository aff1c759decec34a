"""Indexes the subscriptions to `succeeded` and their backlogs. Nothing here is replicated."""

from collections import Counter

from tocsin_node.core.model import FINAL_STATES, EventKind, Job, Run, namespace_of


class SuccessIndex:
    def __init__(self) -> None:
        self.subscriptions: set[str] = set()  # including copies from the home shard
        self.unsent: set[str] = set()  # the unfinished runs that deliver successes
        self.counts: Counter[str] = Counter()  # of `unsent`, by subscription and by namespace

    def put_job(self, name: str, job: Job | None) -> None:
        notify = None if job is None or job.deleted else job.template.notify
        if notify is not None and EventKind.SUCCEEDED in notify.events:
            self.subscriptions.add(name)
        else:
            self.subscriptions.discard(name)

    def put(self, run: Run) -> None:
        if run.state in FINAL_STATES:
            self.remove(run)
        elif run.event and run.event.is_success and run.name not in self.unsent:
            self.unsent.add(run.name)
            self.counts.update((run.job, namespace_of(run.job)))

    def remove(self, run: Run) -> None:
        if run.name in self.unsent:
            self.unsent.remove(run.name)
            for key in run.job, namespace_of(run.job):
                if left := self.counts.pop(key) - 1:
                    self.counts[key] = left
