"""Older workers and leaders are given no script, and no shell with options."""

import asyncio

import pytest

from tests.support.leader import JOB, Node, virtual
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.core import command as c
from tocsin_node.leader.dispatch import features

SCRIPT = "#!/bin/bash\ntrue"


@pytest.mark.parametrize(
    ("keys", "is_newer"),
    [
        ({"command": SCRIPT}, True),
        ({"command": "true", "shell": "/bin/bash -e"}, True),
        ({"command": "true", "shell": "/usr/bin/env bash"}, True),
        ({"command": "true", "shell": "/usr/bin/nice /bin/bash"}, True),
        ({"command": SCRIPT, "shell": "/bin/sh"}, False),
        ({"command": "#!/bin/sh\ntrue"}, False),
        ({"command": "true", "shell": "/my tools/sh", "env": {"shebang": "1"}}, False),
    ],
)
def test_which_payloads_need_the_feature(keys, is_newer):
    payload = ShellPayload(**keys).to_json_bytes()
    assert features.of_payload("shell", payload) == ("scripts",) * is_newer


@virtual
async def test_a_script_waits_for_a_worker_with_the_feature():
    async with Node() as node:
        await node.create(handler="shell", payload=ShellPayload(SCRIPT).to_json_bytes())
        old, new = node.worker(slots=5), node.worker(worker_id="new", slots=5)
        old.hello.handlers[:] = new.hello.handlers[:] = ["shell"]
        new.hello.features.append("scripts")
        await old.greet()
        await asyncio.sleep(1)
        trigger = c.TriggerJob(node.request(), JOB, None)
        (made,) = await node.dispatcher.execute_many([trigger])
        run = made.value.name
        assert not node.engine.applied(c.Grant)
        await asyncio.sleep(1)
        assert node.dispatcher.explain(node.run(run)).endswith("supports scripts; upgrade one")
        await new.greet()
        assert await new.take_runs(1) == [run]


@pytest.mark.parametrize(
    ("line", "required"),
    [
        (".venv/bin/python", ("scripts-2",)),
        ("/usr/bin/perl -w # a comment", ("scripts-2",)),
        ("/usr/bin/env -S perl -w # a comment", ("scripts",)),
        ("venv/bin/python", ("scripts",)),
        ("/bin/sh", ()),
        ("~/bin/bash", ("scripts",)),  # The line is a comment, so the default shell applies.
    ],
)
def test_only_a_line_that_release_0_6_cannot_run_needs_the_second_feature(line, required):
    payload = ShellPayload(f'#!{line}\necho "$0"').to_json_bytes()
    assert features.of_payload("shell", payload) == required
