"""`tocsin job graph`."""

import json


async def test_the_command_prints_text_and_json(team):
    team.tocsin("job create team/a --handler work")
    team.tocsin("job create team/b --handler work --after team/a")
    await team.client.trigger("team/a")
    await team.cluster.advance("1s")
    lines = [line.split() for line in team.tocsin("job graph team/b").stdout.splitlines()]
    assert [line[:2] for line in lines[2:]] == [["team/a", "succeeded"], ["team/b", "succeeded"]]
    assert lines[3][-2:] == ["after", "a"]
    found = json.loads(team.tocsin("job graph team/a 2020-01-01T00:00 -o json").stdout)
    assert [(node["after"], node["state"]) for node in found["nodes"]] == [
        ([], "no_run"),
        (["team/a"], "no_run"),
    ]
