"""Resuming a container's log, from recorded responses."""

import io
from types import SimpleNamespace

import pytest

from tocsin.workers.kubernetes import _api, _logs

ERROR = "failed to create fsnotify watcher: too many open files"
NOTE = f"[tocsin] the node reported an error in the log of main: {ERROR}\n"


@pytest.mark.parametrize(
    ("responses", "expected"),
    [
        ([f"@a\n{ERROR}", "@a\n@b\n"], f"a\n{NOTE}b\n"),
        ([f"@a\n{ERROR}\n", f"@a\n@b\n{ERROR}\n", "@a\n@b\n@c"], f"a\n{NOTE}b\nc"),
        ([ERROR, "@a", "@ab\n"], f"{NOTE}ab\n"),
        ([f"@a{ERROR}", "@ab\n"], f"{NOTE}ab\n"),
        ([f"@{ERROR}\n"], f"{ERROR}\n"),
        (["no\nstamps\n", "no\nstamps\nat all\n"], "no\nstamps\nat all\n"),
        pytest.param(
            [f"@{'x' * 99_000}\n", f"@{'x' * 99_000}\n@b\n"], f"{'x' * 99_000}\nb\n", id="split"
        ),
    ],
)
def test_each_line_and_each_error_appears_once(monkeypatch, responses, expected):
    """`@` stands for a timestamp. The container ends before the last response."""
    monkeypatch.setattr(_logs, "RETRY_S", 0)
    for module in (_api, _logs):
        monkeypatch.setattr(module, "LINE_BYTES_MAX", 1_000)
    left, written = list(responses), []

    def open_log(*_):
        body = io.BytesIO(left.pop(0).replace("@", "2027-01-01T00:00:00.1Z ").encode())
        if len(left) == 1:
            follower.ended.set()
        return SimpleNamespace(read1=body.read1, close=body.close, release_conn=body.close)

    api = _api.Api(SimpleNamespace(open=open_log), "jobs")
    log = _logs.PodLog(api, SimpleNamespace(add=written.append))
    follower = _logs._Follower(api, log, "pod", "main", b"")
    if len(left) == 1:
        follower.ended.set()
    follower.run()
    assert b"".join(written).decode() == expected
