"""The dashboard's pages. They only read; their buttons go through `dialogs`."""

from pathlib import Path

from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from tocsin_node.web.pages import (
    calendar_editor,
    calendars,
    cluster,
    dialogs,
    editor,
    graph,
    grid,
    history,
    jobs,
    overview,
    runs,
    subscriptions,
    tokens,
    trigger,
    usage,
)
from tocsin_node.web.pages.frame import login, page

_JOB = "/jobs/{namespace}/{job}"

ROUTES = [
    Route("/", page(overview.overview)),
    Route("/forecast", page(overview.forecast)),
    Route("/grid", page(grid.grid)),
    Route("/changes", page(history.of_namespace)),
    Route("/jobs", page(jobs.search)),
    Route("/jobs/new", page(editor.new)),
    Route(_JOB, page(jobs.job)),
    Route(_JOB + "/graph", page(graph.graph)),
    Route(_JOB + "/history", page(history.history)),
    Route(_JOB + "/edit", page(editor.edit)),
    Route(_JOB + "/backfill", page(jobs.backfill)),
    Route(_JOB + "/trigger", page(trigger.form)),
    Route("/editor/choices", editor.choices, methods=["POST"]),
    Route("/editor/preview", editor.preview, methods=["POST"]),
    Route("/editor/review", editor.review, methods=["POST"]),
    Route("/dialog", dialogs.respond, methods=["POST"]),
    Route("/runs", page(runs.search)),
    Route("/runs/{namespace}/{job}/{run}", page(runs.run)),
    Route("/calendars", page(calendars.calendars)),
    Route("/calendars/{namespace}/{calendar}", page(calendars.calendar)),
    Route("/calendars/new", page(calendar_editor.new)),
    Route("/calendars/{namespace}/{calendar}/edit", page(calendar_editor.edit)),
    Route("/calendar-editor/preview", calendar_editor.preview, methods=["POST"]),
    Route("/calendar-editor/review", calendar_editor.review, methods=["POST"]),
    Route("/subscriptions", page(subscriptions.subscriptions)),
    Route("/subscriptions/new", page(editor.new_subscription)),
    Route("/queues", page(cluster.queues)),
    Route("/usage", page(usage.usage)),
    Route("/cluster", page(cluster.members)),
    Route("/tokens", page(tokens.tokens)),
    Route("/access", page(cluster.access_log)),
    Route("/login", login),
    Mount("/static", StaticFiles(directory=Path(__file__).with_name("static"))),
]
