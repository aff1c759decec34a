"""What is likely to be a mistake is said, before it is one where it can be."""

from __future__ import annotations

from collections.abc import Callable

from click.testing import Result

from tests.support.cli import FakeClient, make_job, make_worker
from tocsin.types import After, AfterCondition

Tocsin = Callable[..., Result]


def follow(client: FakeClient) -> None:
    client.jobs["default/hello"] = make_job("default/hello")
    client.jobs["default/then"] = make_job(
        "default/then", after=[After("default/hello", AfterCondition.SUCCESS)]
    )


def test_deleting_what_others_come_after_needs_yes(tocsin: Tocsin, client: FakeClient) -> None:
    follow(client)
    refused = tocsin("job", "delete", "hello")
    assert refused.exit_code == 2
    assert "default/then would no longer be triggered" in refused.stderr
    assert "default/hello" in client.jobs
    done = tocsin("job", "delete", "hello", "--yes")
    assert done.exit_code == 0
    assert "warning: hello will no longer trigger default/then" in done.stderr
    assert "default/hello" not in client.jobs


def test_deleting_them_together_is_no_mistake(tocsin: Tocsin, client: FakeClient) -> None:
    follow(client)
    result = tocsin("job", "delete", "hello", "then")
    assert result.exit_code == 0
    assert not client.jobs


def test_a_queue_that_nothing_uses_is_noted(tocsin: Tocsin, client: FakeClient) -> None:
    client.jobs.clear()
    for command in ("get", "pause"):
        result = tocsin("queue", command, "biling")
        assert result.exit_code == 0
        assert "no jobs or workers in queue biling" in result.stderr


def test_a_limit_without_effect_is_noted(tocsin: Tocsin, client: FakeClient) -> None:
    create = ("job", "create", "hello", "--every", "5s", "--command", "true")
    lone = tocsin(*create, "--max-concurrent", "3")
    assert "--max-concurrent 3 has no effect without --overlap allow" in lone.stderr
    allowed = tocsin(*create, "--max-concurrent", "3", "--overlap", "allow", "--update")
    assert "no effect" not in allowed.stderr


def test_what_no_worker_takes_is_said_with_the_worker_to_start(
    tocsin: Tocsin, client: FakeClient
) -> None:
    client.workers = []
    create = ("job", "create", "hello", "--every", "5s", "--queue", "default")
    alone = tocsin(*create, "--command", "true")
    assert alone.exit_code == 0
    assert "no worker offers handler shell on queue default yet" in alone.stderr
    assert alone.stderr.endswith("start one: tocsin worker shell\n")
    elsewhere = tocsin(*create[:-1], "slow", "--url", "https://example.com", "--update")
    assert elsewhere.stderr.endswith("start one: tocsin worker http --queue slow\n")
    own = tocsin(*create, "--handler", "reprot", "--update")
    assert own.stderr.endswith("no worker offers handler reprot on queue default yet\n")
    assert "no worker" not in tocsin(*create, "--command", "true", "--dry-run").stderr
    hook = ("--webhook", "https://example.com", "--secret", "ops")
    told = tocsin("notification", "create", "ops", *hook)
    assert told.stderr.endswith("start one: tocsin worker notify --secret default/ops=FILE\n")
    called = tocsin("notification", "create", "ops", "--update", "--", "true")
    assert called.stderr.endswith("start one: tocsin worker notify --allow-commands\n")
    client.workers = [make_worker()]
    assert tocsin(*create, "--command", "true", "--update").stderr == (
        "default/hello runs at noon\n"
        "  - handler: reprot\n"
        "  + command: true\n"
        "--update resets omitted options; tocsin job update keeps them\n"
    )


def test_a_handler_of_ones_own_may_be_called_notify(tocsin: Tocsin, client: FakeClient) -> None:
    create = ("job", "create", "hello", "--handler", "notify", "--payload", '{"user": 1}')
    assert tocsin(*create).exit_code == 0
    refused = tocsin(*create, "--update", "--notify-on", "dead_letter")
    assert refused.exit_code == 2
    assert "for handler notify" in refused.stderr
