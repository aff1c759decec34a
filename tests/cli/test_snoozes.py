"""Commands that snooze, and how the CLI shows them."""

import json

import pytest

from tocsin.workers.shell import create_shell_worker
from tocsin.workers.shell_payload import ShellPayload, ShellPayloadError
from tocsin_node.leader.dispatch import features


@pytest.mark.parametrize(
    ("code", "options", "count"),
    [
        (75, "", 0),
        (75, "--snooze 1m", 2),
        (3, "--snooze 1m --snooze-exit-code 3", 2),
        (75, "--snooze 1m --snooze-exit-code 3", 0),
    ],
)
async def test_a_command_snoozes_only_as_its_job_says(team, code, options, count):
    team.tocsin(f"job create a --command 'echo no file; exit {code}' --max-attempts 1 {options}")
    await team.cluster.serve(create_shell_worker("127.0.0.1:1"))
    await team.client.trigger("a")
    await team.cluster.advance(90)
    run = json.loads(team.tocsin("run get a -o json").stdout)
    assert run["state"] == ("RUN_STATE_RETRY_WAIT" if count else "RUN_STATE_FAILED")
    assert run["snoozeCount"] == str(count)
    for line in ("run get a", "run list", "job get a") if count else ():
        text = team.tocsin(line).stdout
        assert "2 snoozes since" in text
        assert "manual retry" not in text
        assert "last error" not in text


async def test_the_keys_survive_an_update_and_an_export(team):
    await team.client.apply_job("a", command="true", snooze="1m", snooze_exit_code=3)
    team.tocsin("job update a --snooze 2m")
    exported = team.tocsin("job export").stdout
    assert "snooze: 2m" in exported
    await team.client.delete_job("a")
    team.tocsin("job apply -f -", exported)
    payload = ShellPayload.from_json_bytes((await team.client.get_job("a")).payload)
    assert payload == ShellPayload("true", snooze_s=120, snooze_exit_code=3)


@pytest.mark.parametrize(
    ("delay", "code"), [(0.5, None), (1e9, None), ("1m", None), (1, 0), (1, True), (None, 3)]
)
def test_bad_settings_are_refused(delay, code):
    with pytest.raises(ShellPayloadError, match="snooze"):
        ShellPayload("true", snooze_s=delay, snooze_exit_code=code)


def test_older_workers_get_no_such_command():
    payload = ShellPayload("true", shell="/bin/sh", snooze_s=1).to_json_bytes()
    assert features.of_payload("shell", payload) == ("shell-snooze",)
