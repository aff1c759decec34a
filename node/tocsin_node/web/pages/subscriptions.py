"""The list of subscriptions."""

from starlette.responses import Response

from tocsin._convert.job import from_job
from tocsin._specs.subscription_words import option_words, watches_only_alarms
from tocsin.v1 import job_pb2
from tocsin_node.web.pages.definition import events_of, target_of
from tocsin_node.web.pages.view import View


async def subscriptions(view: View) -> Response:
    request = job_pb2.ListJobsRequest(
        parent=view.query("namespace"), filter="subscription=true", page_token=view.query("page")
    )
    found = await view.scan(request)
    rows = [
        (job, events_of(job), option_words(notify), watches_only_alarms(notify), target_of(job))
        for job in found.jobs
        if (notify := from_job(job).notify) is not None
    ]
    return await view.render("subscriptions", rows=rows, following=found.next_page_token)
