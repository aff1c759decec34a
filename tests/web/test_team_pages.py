"""What a team sees of queues and tokens, and of the cluster's times."""

from datetime import UTC, datetime
from types import SimpleNamespace
from zoneinfo import ZoneInfo

from tests.support.web_cluster import web_cluster, working
from tocsin import Job, Permanent, Worker
from tocsin_node.web.pages.rendering import TEMPLATES


async def test_a_shared_worker_does_not_show_other_teams_queues(tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        shared = await web.teams.user("worker:red", "worker:blue")
        session = await shared.work("red", queues=["red", "blue"], worker_id="shared")
        team = await web.teams.user("viewer:red")
        found = await team.call("ListWorkers", with_counts=True)
        assert (found.workers[0].queues, dict(found.counts.queues)) == (["red"], {"red": 1})
        assert b"blue" not in (await web.http("/queues", token=team.secret)).content
        assert b"blue" in (await web.http("/queues")).content
        session.stream.cancel()


async def test_an_owner_manages_only_the_onboarded_tokens_that_are_the_teams_alone(tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        teams = web.teams
        await teams.policy("green", ["green", "common"])
        await teams.policy("blue", ["blue", "common"])
        own = [
            await teams.user("editor:red", name="red-editor"),
            await teams.user("worker:red", name="red-worker"),
        ]
        others = [
            await teams.user("editor:blue", name="blue-editor"),
            await teams.user("editor:green", "viewer:blue", name="green-editor"),
            await teams.user("worker:common", name="green-worker"),
            await teams.user("editor:red", name="red-lead"),
        ]
        owner = await teams.user("owner:red", "owner:green")
        listed = await owner.call("ListAccess")
        assert {each.id for each in listed.tokens} == {each.token_id for each in own}
        for user in others:
            assert (await owner.error("RevokeToken", id=user.token_id)).reason == "TOKEN_NOT_FOUND"
        for user in own:
            await owner.call("RevokeToken", id=user.token_id)
            assert (await user.error("WhoAmI")).reason == "UNAUTHENTICATED"
        assert b"green-worker" in (await web.http("/tokens?namespace=green")).content


def test_messages_have_local_times_and_commands_keep_theirs():
    view = SimpleNamespace(zone=ZoneInfo("Asia/Tokyo"), now=datetime(2030, 1, 1, tzinfo=UTC))

    def shown(text, name):
        return TEMPLATES.from_string("{{ text|" + name + " }}").render(view=view, text=text)

    command = "run tocsin job repair a/b --from 2030-01-31T17:00:00Z"
    assert shown(f"due at 2030-01-31T17:00:00Z; {command}", "sentence") == (
        f"Due at Feb 1, 02:00:00; {command}"
    )
    assert shown("2030-13-31T17:00:00Z", "local_times") == "2030-13-31T17:00:00Z"
    assert shown("a/b/20300131T170000Z@eu", "run_label") == "a/b of Feb 1, 02:00:00, part eu"
    assert shown("a/b/manual-x", "run_label") == "a/b/manual-x"


async def test_a_long_part_name_leaves_room_for_its_error(tmp_path):
    error = "card declined by the issuer of this card"

    async def bill(ctx):
        raise Permanent(error)

    async with web_cluster(tmp_path) as web:
        worker = Worker(web.config.path)
        worker.add_handler("bill", bill)
        await web.client.create_job(Job(name="bill", handler="bill", parts=["c" * 63]))
        async with working(worker):
            run = await (await web.client.trigger("bill")).wait()
        assert run.children.failed == ("c" * 63,)
        assert len(run.children.error.message) <= 80
        assert error.encode() in (await web.http("/runs")).content
