"""Finds the result of a Django task: in the outbox, a test's record, or the cluster."""

import json
from datetime import datetime

from django.tasks.exceptions import TaskResultDoesNotExist

from tocsin.django import _outbox, _recorder, _store, _task_results
from tocsin.django._task_job import TaskJob
from tocsin.django._task_types import AnyResult
from tocsin.django._testing import is_test
from tocsin.django._worker import project_worker
from tocsin.errors import NotFound
from tocsin.v1 import job_pb2


def read(job: TaskJob, request_id: str) -> AnyResult:
    """The outbox is read first, because a row is deleted only after its run was created."""
    name = f"{job.triggering.declared_name}/manual-{request_id}"
    result_id = job.result_id(name)
    if unsent := _unsent(job, request_id):
        request, create_time = unsent
        payload = job_pb2.TriggerJobsRequest.Trigger.FromString(request).payload_override
        return _task_results.ready(job.task, result_id, json.loads(payload or b"{}"), create_time)
    if _outbox.is_recording():
        raise TaskResultDoesNotExist(result_id)
    try:
        run = project_worker()._client().get_run(name, with_archived=True)
    except NotFound:
        raise TaskResultDoesNotExist(result_id) from None
    return _task_results.of_run(job.task, result_id, run)


def _unsent(job: TaskJob, request_id: str) -> tuple[bytes, datetime | None] | None:
    """The request of a trigger that has not reached the cluster, and the time of its call."""
    name = job.triggering.declared_name
    if is_test():  # A test may query only the databases that it names.
        for call in _recorder.calls():
            entry = call.ticket.entry
            if (entry.job, entry.request_id) == (name, request_id) and not call.ticket.is_accepted:
                return entry.request, call.time
        return None
    for alias in filter(_store.has_outbox, _store.aliases()):
        if row := _store.rows(alias).filter(job=name, request_id=request_id).first():
            return bytes(row.request), row.create_time
    return None
