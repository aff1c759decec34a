"""The table of `tocsin shard list`, and the refusals of other shard commands."""

import pytest

from tocsin.errors import NotAllowed
from tocsin.shards import Shard, ShardState
from tocsin_node.service.access.caller import Caller, Role


@pytest.mark.parametrize(
    ("state", "error", "unreachable", "status"),
    [
        (ShardState.ACTIVE, "", (), "ok"),
        (ShardState.ACTIVE, "", ("n2", "n3"), "cannot reach n2, n3"),
        (ShardState.ACTIVE, "no leader", (), "no leader"),
        (ShardState.FOUNDING, "", (), "founding"),
        (ShardState.FOUNDING, "no leader", (), "founding: no leader"),
    ],
)
def test_the_status_column(tocsin, client, *, state, error, unreachable, status):
    shard = Shard(
        id=1,
        port_offset=10,
        state=state,
        api_addresses={"n1": "a.example:7112"},
        raft_addresses={"n1": "a.example:7111"},
        http_addresses={},
        error=error,
        leader_id="" if error else "n1",
        namespace_count=0,
        job_count=0,
        active_run_count=0,
        cpu_load=0.0,
        unreachable_ids=unreachable,
    )
    client.list_shards = lambda: [shard]
    result = tocsin("shard", "list")
    assert result.exit_code == (8 if error else 0)
    header, row = result.stdout.splitlines()
    assert row[header.index("STATUS") :].strip() == status


@pytest.mark.parametrize(
    ("command", "role"),
    [("abort", "admin"), ("balance", "admin"), ("balance --dry-run", "monitor")],
)
def test_a_refusal_names_the_role_that_the_whole_command_needs(tocsin, client, command, role):
    def refuse(**options):
        error = Caller("ann", ()).missing(Role.MONITOR)
        raise NotAllowed(error.message, reason=error.reason, metadata=error.detail)

    client.list_moves = client.plan_balance = refuse
    assert f"ann needs the role {role}" in tocsin("shard", *command.split()).stderr
