"""Finds the runs that have yet to follow an edit, and indexes those that cannot.

rules/by_request/following.py explains both.
"""

from tocsin_node.core.model import Run, Update
from tocsin_node.core.store.by_namespace import ByNamespace
from tocsin_node.core.store.run_index import OrderedSet


def is_stale(updates: dict[str, Update], run: Run) -> bool:
    """Whether it is still undecided what the last edit of a run's job does to the run."""
    update = updates.get(run.job)
    return update is not None and max(run.version, run.stage.judged_version) < update.version


class Misfits(ByNamespace[OrderedSet]):
    """By job, the unfinished runs that have a `Misfit`. It is derived from the runs."""

    __slots__ = ()

    def put_run(self, run: Run) -> None:
        if not run.stage.misfit:
            self.remove_run(run)
            return
        if run.job not in self:
            self[run.job] = {}
        self[run.job][run.name] = None

    def remove_run(self, run: Run) -> None:
        if (names := self.get(run.job)) is not None:
            names.pop(run.name, None)
            if not names:
                del self[run.job]
