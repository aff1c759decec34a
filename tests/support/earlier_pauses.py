"""Pauses a job as a client of 0.10.0 does, so that a trigger for now still starts."""

from tocsin._transport.retry import new_request_id
from tocsin.v1 import job_pb2


async def pause_except_triggers(client, job):
    request = job_pb2.PauseJobRequest(name=job, hold=True, request_id=new_request_id())
    await client._pool.call(lambda stubs: stubs.jobs.PauseJob, request, within=client.timeout)
