"""A FastAPI service that builds reports in the background. Needs `fastapi` and `uvicorn`.

In this folder, run each of these in its own terminal:

    tocsin dev fastapi_app:worker
    uvicorn fastapi_app:app
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import date
from decimal import Decimal
from uuid import UUID

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel

from tocsin import ApiError, AsyncClient, InvalidArgument, NotFound, Worker

worker = Worker(app="reports")


class Report(BaseModel):
    day: date
    amounts: list[Decimal]


@worker.job(name="reports/build", max_attempts=5)
async def build(report: Report) -> dict[str, object]:
    return {"day": report.day, "total": sum(report.amounts)}


@worker.job(name="reports/clean-up", cron="0 3 * * *", tz="Europe/Berlin")
def clean_up() -> None:
    print("removing old reports")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[dict[str, AsyncClient]]:
    async with AsyncClient(timeout=10) as client:
        yield {"tocsin": client}


app = FastAPI(lifespan=lifespan)


@app.put("/reports/{report_id}", status_code=202)
async def start_report(report_id: UUID, report: Report, request: Request) -> dict[str, str]:
    # The request ID makes a repeated PUT return the first run.
    job = build.using(request.state.tocsin, request_id=str(report_id))
    run = await job.trigger_async(report)
    return {"run": run.name}


@app.get("/reports/{report_id}")
async def read_report(report_id: UUID, request: Request) -> dict[str, object]:
    run = await request.state.tocsin.get_run(f"{build.name}/manual-{report_id}")
    return {"state": run.state, "result": run.result_json}


@app.exception_handler(ApiError)
async def cluster_error(request: Request, error: ApiError) -> JSONResponse:
    status = {NotFound: 404, InvalidArgument: 422}.get(type(error), 503)
    return JSONResponse({"detail": error.reason}, status)
