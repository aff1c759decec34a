"""A team's token leaves out its namespace and queue over HTTP."""

import json

from tests.support.api import until
from tests.support.web_cluster import web_cluster, working
from tocsin import Worker


async def test_both_forms_of_a_job_are_stored_in_the_teams_namespace(tmp_path):
    async with web_cluster(tmp_path, secured=True) as site:
        editor, started = await site.teams.user("editor:red"), []

        async def post(method, body):
            response = await site.http(f"/v1/JobService/{method}", body, token=editor.secret)
            assert response.status == 200, response.content
            return json.loads(response.content)

        await post("CreateJob", {"job": {"name": "bill", "handler": "h"}})
        report = {"job": "report", "handler": "h", "after": ["bill"], "allow_missing": True}
        planned = await post("UpdateJob", report | {"validate_only": True})
        assert (planned["job"]["name"], planned["job"]["queue"]) == ("red/report", "red")
        await post("UpdateJob", report)
        worker = Worker(credentials=site.credential_file(await site.teams.user("worker:red")))
        worker.add_handler("h", lambda ctx: started.append(ctx.job))
        async with working(worker):
            await post("TriggerJob", {"name": "bill"})
            await until(lambda: started == ["red/bill", "red/report"])
