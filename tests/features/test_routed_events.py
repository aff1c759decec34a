"""Selecting jobs by label, and what an event says about its job."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tocsin import InvalidArgument
from tocsin.workers._messages import Style, message_of
from tocsin.workers.notify import body_of

ON = "--handler work --notify-on dead_letter --notify-on recovered"


@pytest.fixture(autouse=True)
def _failing_job(team):
    team.failing.add("close")
    team.tocsin(
        "job create close --handler work --max-attempts 1 --label owner=pay --label severity=page "
        "--description 'Ask @everyone, or see https://wiki.example.com/close'"
    )


def webhook(event):
    return json.loads(body_of(SimpleNamespace(event=event, idempotency_key="", job="")))


def message(event, chars_max=2_000):
    return message_of(event, "", Style(chars_max))[1]


async def test_labels_and_description_are_sent_only_on_request(team):
    team.tocsin(f"job create ops {ON}")
    await team.run("close")
    team.tocsin("job update ops --notify-include-labels")
    await team.run("close")
    plain, labelled = team.events
    assert not {"labels", "description"} & webhook(plain).keys()
    assert "pay" not in message(plain)
    body = webhook(labelled)
    assert body["labels"] == {"owner": "pay", "severity": "page"}
    assert body["description"] == "Ask @everyone, or see https://wiki.example.com/close"
    assert body["error_line"].endswith("broken")
    assert "\nLabels: owner=pay severity=page\n" in message(labelled)
    assert "Ask @\u200beveryone, or see https://wiki.example.com/close\n" in message(labelled)
    largest = replace(labelled, labels={f"{n:063}": "v" * 63 for n in range(32)})
    text = message(replace(largest, description="d" * 1_024))
    assert len(text) < 2_000
    assert text.endswith("broken")


async def test_a_key_pairs_each_problem_with_its_end(team):
    pairs = {"dead_letter": "recovered", "alert_raised": "alert_cleared", "blocked": "unblocked"}
    await team.client.apply_job("ops", handler="work", notify_on=[*pairs, *pairs.values()])
    team.tocsin("job update close --must-succeed-within 1m")
    team.tocsin("job create orphan --handler work --queue deserted")
    await team.run("close")
    await team.cluster.advance(150)
    team.failing.clear()
    team.tocsin("job update orphan --queue default")
    team.tocsin("job repair close --yes --no-wait")
    await team.cluster.advance(30)
    keys = {body["event"]: body["problem_key"] for body in map(webhook, team.events)}
    assert [keys[start] for start in pairs] == [keys[end] for end in pairs.values()]
    assert len(set(keys.values())) == 3


async def test_an_alert_names_an_edit_since_the_last_success(team):
    team.tocsin(f"job create ops {ON}")
    team.tocsin("job update close --priority 3")
    await team.run("close")  # It has never succeeded.
    team.failing.clear()
    team.tocsin("job repair close --yes --no-wait")
    await team.cluster.advance(1)
    team.failing.add("close")
    team.tocsin("job pause --schedule-only close")
    team.tocsin("job resume close")
    await team.run("close")
    team.tocsin("job update close --priority 4")
    await team.run("close")
    edited = (await team.client.get_job("close")).update_time
    assert [event.job_change_time for event in team.events] == [None, None, None, edited]
    assert webhook(team.events[-1])["job_change_time"].startswith(f"{edited:%FT%T}")
    assert f"Changed since its last success: {edited:%F %T} UTC" in message(team.events[-1])


async def test_advice_follows_the_labels(team):
    async def unheard():
        groups = await team.client.list_warnings(kinds=["unwatched", "blocked_unwatched"])
        return {each.kind for each in groups}

    create = "notification create ops --update --destination chat --include-labels --label"
    await team.run("close")
    assert "watches nothing" in team.tocsin(f"{create} owner=pya").stderr
    assert await unheard() == {"unwatched"}
    created = team.tocsin(f"{create} owner=pay")
    assert "warning" not in created.stderr
    assert "(includes labels) for default/ with owner=pay" in created.stdout
    assert await unheard() == set()
    team.tocsin("notification create all --destination x --on dead_letter")
    assert await unheard() == {"blocked_unwatched"}


@pytest.mark.parametrize(
    "labels", [{"a b": "c"}, {"a": "b" * 64}, {f"k{n}": "" for n in range(33)}]
)
async def test_a_selector_has_the_limits_of_labels(team, labels):
    with pytest.raises(InvalidArgument, match=r"notify.labels"):
        await team.client.apply_job("ops", handler="work", notify_labels=labels)
