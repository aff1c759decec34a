"""A long export that resumes from a checkpoint, and a job that runs after it.

    python examples/export.py
    tocsin job trigger examples/export

The cluster stores each checkpoint, so the next attempt can resume on any worker.
`examples/notify` has no schedule: it runs after each successful export.
"""

import json

from tocsin import Client, Context, Worker, current

PAGES = 6

worker = Worker()


@worker.handler
def export(ctx: Context, name: str) -> dict[str, object]:
    state = json.loads(ctx.checkpoint or b'{"page": 0, "rows": 0}')
    began_at = state["page"]
    while state["page"] < PAGES:
        ctx.check()  # raises after a cancellation, a timeout or a lost lease
        state["rows"] += rows_on(state["page"])
        state["page"] += 1
        ctx.save_checkpoint(json.dumps(state).encode())
        ctx.progress(state["page"] / PAGES)
    return {"name": name, "rows": state["rows"], "began_at_page": began_at}


def rows_on(page: int) -> int:
    """Reads a page. To show a retry, the first attempt fails halfway through."""
    if page == PAGES // 2 and current().attempt == 1:
        raise ConnectionError(f"page {page} cannot be read")
    return 100


@worker.handler
def notify(ctx: Context) -> str:
    print(f"{ctx.upstream_run} is done", flush=True)
    return ctx.upstream_run


if __name__ == "__main__":
    with Client() as client:
        client.apply_job(
            "examples/export",
            handler="export",
            args={"name": "orders"},
            cron="30 4 * * *",
            tz="Asia/Tokyo",
            retry_initial="1s",
        )
        client.apply_job("examples/notify", handler="notify", after=["examples/export"])
    worker.run()
