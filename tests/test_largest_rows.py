"""Everything that a team can send has a row in the benchmark of the largest messages."""

from bench.largest import calls, frames, team
from tocsin.v1 import worker_pb2
from tocsin_node.service.access.caller import Caller
from tocsin_node.service.methods import METHODS

TEAM = Caller("team", ("owner:team", "worker:team"))


def test_every_call_that_a_team_may_make_has_a_row():
    allowed = {method.name for method in METHODS.values() if method.permission.admits(TEAM)}
    assert allowed == {call.method for call in calls.CALLS} | {frames.METHOD}


def test_every_frame_has_a_row():
    kinds = worker_pb2.SessionRequest.DESCRIPTOR.fields_by_name
    assert set(kinds) == {frame.kind for frame in frames.FRAMES}


def test_the_rows_fit_their_messages():
    for call in calls.CALLS:
        if not callable(call.fields):
            assert team.request(call.method, call.fields).ByteSize() <= 4 * 1024 * 1024
