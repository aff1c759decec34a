"""A handler triggers and cancels its team's jobs with the worker's credential, and nothing else."""

import asyncio
import json

import pytest

from tests.support.api import rid, until
from tocsin import AsyncClient, Context, Worker
from tocsin.errors import NotAllowed
from tocsin.types import Trigger
from tocsin_node.core.access import Actor
from tocsin_node.core.command import RequestKey, TriggerJob
from tocsin_node.replica import Refused

SHELL = {"handler": "shell", "payload": json.dumps({"command": "true"}).encode()}


def claim(lease):
    return (("tocsin-lease", f"{lease.fencing_token} {lease.run}"),)


class Handler:
    """A worker of the queue `red` that holds a lease on a run of `red/charge`."""

    @classmethod
    async def start(cls, teams, *roles, node=None):
        self = cls()
        self.teams, self.user = teams, await teams.user("worker:red", *roles)
        await teams.root.create("red/charge")
        await teams.root.create("red/receipt", handler="other")
        await teams.root.trigger("red/charge")
        self.session = await self.user.work("red")
        self.lease = await self.session.lease()
        self.caller = teams.holder(self.user.secret, node)
        return self

    async def call(self, method, **fields):
        return await self.caller.call(method, metadata=claim(self.lease), **fields)

    async def refusal(self, method, reason="PERMISSION_DENIED", **fields):
        runs = dict(self.teams.server.group.replica.state.runs)
        error = await self.caller.error(method, metadata=claim(self.lease), **fields)
        assert error.reason == reason
        assert dict(self.teams.server.group.replica.state.runs) == runs
        return error.message

    async def refusals(self, name, reason="PERMISSION_DENIED"):
        """The message with which every way to trigger or cancel is refused."""
        messages = {
            await self.refusal("TriggerJob", reason, name=name),
            await self.refusal("TriggerJobLater", reason, name=name, delay={"seconds": 60}),
            await self.refusal("CancelByKey", reason, name=name, keys=["k"]),
        }
        if reason == "PERMISSION_DENIED":
            (result,) = (await self.call("TriggerJobs", triggers=[{"name": name}])).results
            messages.add(result.status.message)
        (message,) = messages
        return message


async def test_a_follower_passes_the_lease_on_and_the_log_names_the_run(teams_on_three):
    teams = teams_on_three
    handler = await Handler.start(teams, node=(await teams.cluster.followers())[0])
    timer = {"name": "receipt", "key": "k", "delay": {"seconds": 60}}
    run = (await handler.call("TriggerJobLater", args='{"order": 7}', **timer)).run
    assert (await handler.call("CancelByKey", name="receipt", keys=["k"])).cancelled_count == 1
    events = (await teams.root.call("ListAccessEvents")).events
    assert {(each.action, each.target, each.run) for each in events if each.run} == {
        ("TriggerJobLater", run.name, handler.lease.run),
        ("CancelByKey", run.name, handler.lease.run),
    }


async def test_another_namespace_is_refused(teams):
    handler = await Handler.start(teams, "worker:blue")
    await teams.root.create("blue/report")
    assert "may not trigger or cancel jobs of blue" in await handler.refusals("blue/report")


async def test_another_queue_or_a_shared_one_is_refused(teams):
    handler = await Handler.start(teams)
    await teams.policy("red", ["red", "red-gpu"])
    await teams.root.create("red/train", queue="red-gpu")
    assert "may not serve" in await handler.refusals("red/train")
    await teams.policy("blue", ["blue", "red"])
    assert "not granted to namespace red alone" in await handler.refusals("red/receipt")


async def test_an_ended_lease_or_that_of_another_worker_is_refused(teams):
    handler = await Handler.start(teams)
    own, handler.caller = handler.caller, await teams.user("worker:red")
    assert "does not belong to" in await handler.refusals("red/receipt")
    handler.caller = own
    await handler.session.report(items=[{"lease": handler.lease, "result": b""}])
    assert "has ended" in await handler.refusals("red/receipt")


async def test_a_lease_that_ends_before_the_trigger_is_applied_is_refused(teams):
    handler = await Handler.start(teams)
    lease = handler.lease
    actor = Actor(
        "w", handler.user.token_id, "TriggerJob", run=lease.run, lease_token=lease.fencing_token
    )
    await handler.session.report(items=[{"lease": lease, "result": b""}])
    with pytest.raises(Refused, match="has ended"):
        await teams.server.group.replica.execute(
            TriggerJob(RequestKey(rid(), b"", actor=actor), "red/receipt", None)
        )


async def test_a_revoked_token_is_refused(teams):
    handler = await Handler.start(teams)
    await teams.admin.revoke_token(handler.user.token_id)
    error = await handler.caller.error("TriggerJob", metadata=claim(handler.lease), name="receipt")
    assert error.reason == "UNAUTHENTICATED"


@pytest.mark.parametrize("value", [None, "", "x red/charge/a", "1 " + "a" * 513])
async def test_a_worker_without_a_lease_is_refused(teams, value):
    handler = await Handler.start(teams)
    metadata = () if value is None else (("tocsin-lease", value),)
    error = await handler.caller.error("TriggerJob", metadata=metadata, name="red/receipt")
    assert "only from a handler" in error.message


@pytest.mark.parametrize("roles", [(), ("operator:red",)])
async def test_a_built_in_handler_takes_only_parameters(teams, roles):
    handler = await Handler.start(teams, *roles)
    await teams.root.create("red/script", params=[{"name": "day"}], **SHELL)
    script = {"name": "red/script", "params": {"day": "monday"}}
    for given in ({"payload_override": SHELL["payload"]}, {"args": "{}"}, {"env": {"A": "b"}}):
        assert "editor:red" in await handler.refusal("TriggerJob", **script, **given)
    assert "environment" in await handler.refusal("TriggerJob", name="receipt", env={"A": "b"})
    assert (await handler.call("TriggerJob", **script)).run.name.startswith("red/script/")


async def test_a_lease_gives_no_other_right(teams):
    handler = await Handler.start(teams)
    timer = {"name": "red/receipt", "key": "k", "delay": {"seconds": 60}}
    run = (await teams.root.call("TriggerJobLater", args='{"card": 1}', **timer)).run
    job = {"name": "red/receipt", "handler": "h", "queue": "red", "priority": 9}
    await handler.refusal("UpdateJob", job=job)
    await handler.refusal("CreateJob", job={**job, "name": "red/new"})
    await handler.refusal("PauseJob", name="red/receipt")
    await handler.refusal("GetRun", name=run.name)
    await handler.refusal("GetByKey", name="red/receipt", key="k")
    await handler.refusal("CancelRuns", names=[run.name])
    await handler.refusal("RetryRuns", names=[run.name])
    restored = {**timer, "restored": {"backup_time": {"seconds": 1}}}
    (result,) = (await handler.call("TriggerJobs", triggers=[restored])).results
    assert "to restore a timer" in result.status.message
    kept = (await handler.call("TriggerJobLater", keep_existing=True, **timer)).run
    assert (kept.name, kept.payload, kept.key) == (run.name, b"", "")


async def test_a_retried_handler_triggers_once_with_the_workers_credential(teams, tmp_path):
    issued = await teams.admin.create_token("red-worker", ["worker:red"])
    credential = json.loads(teams.cluster.admin_file.read_text()) | {"token": issued.secret}
    (path := tmp_path / "red-worker.cred").write_text(json.dumps(credential))
    path.chmod(0o600)
    worker, sent, done = Worker(app="shop", queues=["red"], credentials=path), [], []

    @worker.job(overlap="allow")
    def receipt(ctx: Context, order_id: int):
        sent.append((order_id, ctx.idempotency_key))

    @worker.job(retry_initial="1s")
    def charge(ctx: Context, order_id: int):
        receipt.trigger(order_id)
        if ctx.attempt == 1:
            raise ConnectionError
        done.append("charge")

    @worker.job
    async def fan_out():
        await asyncio.gather(*map(receipt.trigger_async, (1, 2, 3)))
        async with AsyncClient() as client:  # It has no settings but those of the worker.
            await client.trigger_many([Trigger("receipt", args={"order_id": 4})])
        done.append("fan_out")

    @worker.job
    def impatient():
        run = receipt.trigger(5)
        with pytest.raises(NotAllowed, match=f"{run.name} was created.*after=") as refused:
            run.wait(timeout=30)
        done.append(refused.value)

    editor = await teams.admin.create_token("red-editor", ["editor:red"])
    (editors := tmp_path / "red-editor.cred").write_text(
        json.dumps(credential | {"token": editor.secret})
    )
    editors.chmod(0o600)
    stop = asyncio.Event()
    async with AsyncClient(credentials=editors) as client:
        await worker.sync_async(client)
        serving = asyncio.create_task(worker.serve(stop))
        try:
            await client.trigger("charge", args={"order_id": 7})
            await client.trigger("fan_out")
            await client.trigger("impatient")
            await until(lambda: len(done) == 3 and len(sent) >= 7)
            with pytest.raises(NotAllowed, match="only from a handler"):
                await receipt.trigger_async(8)
        finally:
            stop.set()
            await serving
            worker._use_client(None)
    assert sorted(order for order, _ in set(sent)) == [1, 2, 3, 4, 5, 7]


async def test_a_handler_cannot_start_a_run_during_a_pause(teams):
    handler = await Handler.start(teams)
    error = await handler.caller.error(
        "TriggerJob", metadata=claim(handler.lease), name="red/receipt", ignore_pause=True
    )
    assert "to start a run during a pause" in error.message
