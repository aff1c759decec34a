"""Caches the searchable text of jobs by ranges of names, so that a search can skip whole ranges."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence

from tocsin_node.core.model import Job
from tocsin_node.replica import Changes
from tocsin_node.service._pages import SortedNames

RANGE_JOBS = 250
_END = "\x7f"  # sorts after every name


def search_text(job: Job) -> str:
    spec = job.template
    return " ".join(sum(spec.labels, (job.name, spec.description))).casefold()


class SearchTexts:
    """Splits the sorted job names into ranges, and caches the searchable words of each range.

    Range i holds the names after `_bounds[i]`, up to and including `_bounds[i + 1]`. A range's text
    is built by the first search that reaches it, and dropped when a job in it is created, edited or
    deleted.
    """

    def __init__(self) -> None:
        self._bounds = ["", _END]
        self._texts: dict[str, str] = {}  # each range's text, by the range's lower bound

    def on_changes(self, changes: Changes) -> None:
        if changes.restored or len(self._bounds) > 2 + len(changes.state.jobs):
            self._bounds, self._texts = ["", _END], {}
        for name in changes.edited if self._texts else ():
            self._texts.pop(self._bounds[bisect_left(self._bounds, name) - 1], None)

    def batches(
        self,
        jobs: Mapping[str, Job],
        index: SortedNames,
        words: Sequence[str],
        *,
        prefixes: Sequence[str],
        after: str,
    ) -> Iterator[list[str]]:
        """Yields batches of candidate job names for a search, in order.

        Each name starts with one of `prefixes`. A range is skipped if its text lacks any of
        `words`. The caller must still check each yielded job against the words.
        """
        for prefix in prefixes:
            cursor = max(prefix, after)
            while cursor < prefix + _END:
                at = bisect_right(self._bounds, cursor) - 1
                text = self._texts.get(self._bounds[at])
                if text is None:
                    self._build(jobs, index, at)
                start, cursor = cursor, self._bounds[at + 1]
                if text is None or all(word in text for word in words):
                    names = index.after(start, most=RANGE_JOBS)
                    yield [name for name in names if name <= cursor and name.startswith(prefix)]
                else:
                    yield []  # skip the range, but give the caller a chance to pause

    def _build(self, jobs: Mapping[str, Job], index: SortedNames, at: int) -> None:
        start, end = self._bounds[at : at + 2]
        names = [name for name in index.after(start, most=RANGE_JOBS + 1) if name <= end]
        if len(names) > RANGE_JOBS:
            names.pop()
            self._bounds.insert(at + 1, names[-1])
        text = " ".join(map(search_text, filter(None, map(jobs.get, names))))
        self._texts[start] = " ".join(set(text.split()))
