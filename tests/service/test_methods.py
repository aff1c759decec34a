"""The method table agrees with the proto files."""

import importlib
import pkgutil

from tocsin import v1
from tocsin_node.service.methods import METHODS, Effect, Route

RPCS = {
    f"/{service.full_name}/{rpc.name}": rpc
    for module in pkgutil.iter_modules(v1.__path__, "tocsin.v1.")
    if module.name.endswith("_pb2")
    for service in importlib.import_module(module.name).DESCRIPTOR.services_by_name.values()
    for rpc in service.methods
}


def test_every_rpc_has_a_row():
    assert METHODS.keys() == RPCS.keys()


def test_rows_match_their_requests():
    for path, rpc in RPCS.items():
        row, fields = METHODS[path], rpc.input_type.fields_by_name
        assert ("stale_ok" in fields) == (row.route is Route.LOCAL_IF_STALE_OK), path
        if "request_id" in fields:
            assert row.effect is Effect.WRITE, path
        if rpc.server_streaming:
            assert row.route in (Route.LOCAL, Route.LEADER_STREAM), path
        if row.name == "WorkerService/Park":
            # Every node holds the stream, but a follower redirects each session that begins on it.
            assert (row.effect, row.route) == (Effect.WRITE, Route.LOCAL)
        elif row.effect is Effect.WRITE:
            assert row.route in (Route.LEADER, Route.LEADER_STREAM), path
