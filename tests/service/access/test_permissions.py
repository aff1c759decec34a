"""Calls every method in the proto descriptors with every kind of credential."""

from datetime import UTC, datetime, timedelta

import grpc
import pytest

from tests.support.access import RPCS, secured
from tests.support.api import config
from tocsin._transport.credentials import new_token
from tocsin_node.service.access import guard

TEAM = ("viewer:red", "operator:red", "editor:red", "owner:red")
ROLES = (*TEAM, "worker:red", "monitor", "backup", "")

# The roles besides admin that may call each method. Deliberately separate from the method table.
ALLOWED = {
    method: roles
    for roles, methods in {
        ROLES: """WhoAmI GetStatus RequireSchema ListEndpoints OpenSession CloseSession
            ListIssuers SignIn GetDirectory""",
        TEAM: """GetJob ListJobs PreviewFireTimes ListOccurrences AuditJobs ExplainOccurrence
            GetBackfill GetRun ListRuns WatchRuns GetCalendar ListCalendars PreviewCalendar
            GetOverview GetForecast SearchJobs GetTimeline GetJobGraph GetChildGrid ExportRuns
            GetJobGrid GetDurations ListJobChanges ListJobsAsOf ListUndone""",
        TEAM[1:]: """PauseJob ResumeJob TriggerJob TriggerJobs StreamTriggers BackfillJob
            TriggerJobLater CancelBackfill CancelRuns RetryRuns RescheduleRun
            DismissFailures GetByKey CancelByKey CountLosses ReconcileRuns
            RepairUndone""",
        TEAM[2:]: """CreateJob UpdateJob DeleteJob ApplyJobs CreateCalendar UpdateCalendar
            DeleteCalendar""",
        ("owner:red",): "ApplyAccess ListAccess RevokeToken",
        ("worker:red",): "Session Standby Park AdvanceFence AppendLogs GetUpstream",
        ROLES[:5]: "GetFence",
        ROLES[1:5]: "LocateLog",
        ROLES[:6]: "ListWorkers ListHosts ListQueues GetQueue ListDemand",
        (*TEAM, "monitor"): "ListUsage ListProblems ListWarnings",
        ("monitor",): "GetTzdata ListMembers GetDiagnostics ListShards ListMoves PlanBalance",
        ("backup",): "StreamSnapshot",
        (): """DrainWorker UpdateQueue PauseQueue ResumeQueue DeleteQueue TransferLeadership
            EraseHistory
            SkipHandled RemoveHost TrustClock PreviewTzdata ApplyTzdata PlanAccess FinalizeUpgrade
            ListAccessEvents AddMember RemoveMember ListSessions EndSessions
            AddShard RemoveShard MoveNamespaces AbortMove""",
    }.items()
    for method in methods.split()
}


@pytest.fixture
async def teams_on_three(tmp_path):
    """Hundreds of calls without retries need a leader that outlasts a stall of the shared loop."""
    async with secured(config(tmp_path, 3, secured=True, timeout="[3s, 4s]")) as found:
        yield found


def test_every_method_has_an_expected_permission():
    assert ALLOWED.keys() == RPCS.keys()


async def test_invalid_tokens_are_rejected_everywhere(teams_on_three, monkeypatch):
    teams = teams_on_three
    monkeypatch.setattr(guard, "FAILURES_PER_TICK_MAX", 10**6)
    expired = await teams.user("admin", expire_time=datetime.now(UTC) - timedelta(minutes=1))
    revoked = await teams.user("admin")
    await teams.admin.revoke_token(revoked.token_id)
    await teams.replicated()
    secrets = {
        "requires": "",
        "not known": new_token(),
        "expired": expired.secret,
        "revoked": revoked.secret,
    }
    for node in (teams.leader, (await teams.cluster.followers())[0]):
        for word, secret in secrets.items():
            user = teams.holder(secret, node)
            assert (await user.error("SignIn")).reason == "FIELD_INVALID"  # it needs no token
            for method in RPCS.keys() - {"SignIn"}:
                error = await user.error(method)
                assert error.code is grpc.StatusCode.UNAUTHENTICATED, (node, word, method)
                assert word in error.message
                assert "tocsin_" not in repr(error)


async def test_each_role_may_call_exactly_its_methods(teams_on_three):
    teams = teams_on_three
    first_frames = {"Session": {"credit": {}}, "Park": {"leave": {}}, "StreamTriggers": {"seq": 1}}
    for node in (teams.leader, (await teams.cluster.followers())[0]):
        for role in ROLES:
            user = await teams.user(*role.split(), node=node)
            await teams.replicated()
            for method in RPCS:
                if role not in ALLOWED[method]:
                    error = await user.error(method)
                    assert error.code is grpc.StatusCode.PERMISSION_DENIED, (node, role, method)
                    assert f"needs the role {error.detail['role']}" in error.message
                elif node == teams.leader or method not in first_frames:
                    code = await code_of(user.call(method, **first_frames.get(method, {})))
                    assert code in ("OK", "INVALID_ARGUMENT", "NOT_FOUND"), (node, role, method)


@pytest.mark.parametrize(
    ("roles", "in_default"),
    [("editor:red", "default/"), ("owner:red", "default/"), ("owner:red viewer:green", "")],
)
async def test_no_method_accepts_a_name_in_another_namespace(teams, roles, in_default):
    red = await teams.user(*roles.split())
    tried = 0
    for method, rpc in RPCS.items():
        for namespace, prefix in (("blue", "blue/"), ("default", in_default)):
            job, run = f"{prefix}red", f"{prefix}red/manual-1"
            is_queue = "Queue" in method or method == "ListDemand"
            values = {
                "name": run if method == "GetRun" else namespace if is_queue else job,
                "names": ["red/a/manual-1", run],
                "parent": namespace,
                "job": {"name": job},
                "calendar": {"name": job},
                "exclusions": [job],
                "resource": job,
            }
            for field in values.keys() & rpc.input_type.fields_by_name.keys():
                if (method, field) != ("PreviewCalendar", "calendar"):  # reads nothing stored
                    error = await red.error(method, **{field: values[field]})
                    assert error.reason == "PERMISSION_DENIED", (method, field, namespace)
                    tried += 1
    assert tried >= 60


async def code_of(call):
    try:
        await call
    except grpc.aio.AioRpcError as error:
        return error.code().name
    return "OK"
