"""A run is assigned only to a worker that has the features that it requires."""

import asyncio

import pytest

from tests.support.leader import JOB, Node, virtual
from tocsin_node.core.model import Overlap, RunState
from tocsin_node.leader.blocked.diagnosis import Diagnosis
from tocsin_node.leader.dispatch import features


@pytest.fixture(autouse=True)
def payload_names_a_feature(monkeypatch):
    monkeypatch.setattr(features, "required_by", lambda run, _: ("x",) if run.payload else ())


@virtual
async def test_a_run_waits_for_a_worker_with_its_feature_and_holds_up_no_other() -> None:
    async with Node() as node:
        await node.create(overlap=Overlap.ALLOW)
        special, plain = await node.trigger(payload=b"1"), await node.trigger()
        old = node.worker(slots=5)
        old.hello.features.append("other")
        await old.greet()
        assert await old.take_runs(1) == [plain]
        await asyncio.sleep(1)
        assert node.run(special).state is RunState.PENDING
        why = node.dispatcher.explain(node.run(special))
        assert why.endswith("supports x; upgrade one")
        state = node.replica.state
        diagnosis = Diagnosis(state, state.time_ms, node.dispatcher.sessions.serving, bool)
        (stall,) = diagnosis.of(state.jobs[JOB])
        assert (stall.kind.name, stall.message, stall.runs) == ("no_worker", why, (special,))

        new = node.worker(worker_id="new", slots=5)
        new.hello.features.append("x")
        await new.greet()
        assert await new.take_runs(1) == [special]


@pytest.mark.parametrize(
    ("sdks", "advice"),
    [
        (["tocsin-python/0.7.0"], "upgrade one"),
        (["tocsin-javascript/0.9.0", "tocsin-python/0.7.0"], "upgrade a Python one"),
        (["tocsin-javascript/0.9.0"], "the JavaScript worker cannot, so use a Python worker"),
        (["acme-go/1.2", ""], "use a worker that does, such as the Python worker"),
    ],
)
@virtual
async def test_only_a_python_worker_is_told_to_upgrade(sdks, advice):
    async with Node() as node:
        await node.create()
        run = await node.trigger(payload=b"1")
        for number, sdk in enumerate(sdks):
            worker = node.worker(worker_id=f"w{number}")
            worker.hello.sdk = sdk
            await worker.greet()
        assert node.dispatcher.explain(node.run(run)).endswith(f"supports x; {advice}")
