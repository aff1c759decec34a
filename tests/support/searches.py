"""Ends searches of the archive after a number of queries, as their time limit would."""

from tocsin_node.archive.records import TimedOut
from tocsin_node.service.history import runs
from tocsin_node.service.history.reading import Reading

_QUERY = Reading.query


def allow_queries(monkeypatch, count, window=0):
    """Gives each request `count` queries. Two read a window, which can be limited to some rows."""

    async def query(self, *arguments):
        self.query_count = getattr(self, "query_count", 0) + 1
        if self.query_count > count:
            raise TimedOut
        return await _QUERY(self, *arguments)

    monkeypatch.setattr(Reading, "query", query)
    if window:
        monkeypatch.setattr(runs, "ROWS_MAX", window)
        monkeypatch.setattr(runs, "WINDOW_MAX", window)
