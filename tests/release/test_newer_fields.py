"""No request field that a release lacks can reach its leader unnoticed."""

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorSet

from tests.protos.test_rules import files
from tests.support.released import each_release
from tocsin._newer_fields import FIELDS, newest_field
from tocsin.v1 import access_pb2, job_pb2, queue_pb2
from tocsin_node.admission import RequestError
from tocsin_node.service import newer_fields

# Fields that an older leader may ignore, by the reason.
EXEMPT = {
    "output only": """
        Job.paused_by Job.skipped_from_time Job.skipped_to_time Queue.paused_by
        Queue.earlier_resume_time Queue.earlier_pause_note Queue.admin_pause Queue.team_pause
        Stall.repair_from_time Stall.repair_to_time Stall.repairs_failure
        Stall.blocked_by Job.skipped_run_count Job.skipped_timer_count Job.held_for_restore
        Job.held_for_removal Job.effective_latest_only Job.undone_count Job.quiet_undone_count
        Job.dropped_run_count Job.last_dropped_run_time Job.unrepaired_count
        Job.first_unrepaired_time Job.last_unrepaired_time
        Job.failed_run_count Job.first_failed_run_time Job.failed_runs_outdated
        Job.deferred_run_count Job.next_deferred_time Job.only_deferred Queue.deferred_run_count
        Job.stalls Job.last_run Job.last_run_state Job.last_run_time Job.payload_hidden Job.held
        Job.resume_time Job.held_run_count Job.catchup_count Queue.resume_time
        Job.due_allowance Job.run_allowance Job.idle_allowance GetJobRequest.with_allowances
        Token.reinstate_until_time Job.catchup_run_count Job.warnings Job.silent Queue.silent
        Job.listing_warning Job.listing_warning_run
    """,
    "it only shapes the answer to a read": """
        GetStatusRequest.own_shard_only GetRunRequest.with_payload ListWorkersRequest.page_size
        ListWorkersRequest.page_token ListAccessRequest.parent ListEndpointsRequest.full
        GetDiagnosticsRequest.compare_states UpdateJobRequest.related SearchJobsRequest.blocked
        LocateLogRequest.others LocateLogRequest.Other.run LocateLogRequest.Other.fencing_token
        ListStallsRequest.notifications ListStallsRequest.undone ListStallsRequest.ignored_shebangs
        ListStallsRequest.failing ListStallsRequest.undone_work ListStallsRequest.single_host
        ListStallsRequest.script_warnings GetJobRequest.with_failures GetJobRequest.with_subscribers
        ListStallsRequest.short_leases ListWorkersRequest.queue ListWorkersRequest.query
        ListWorkersRequest.state ListWorkersRequest.with_counts ListRunsRequest.with_small_payloads
    """,
    "an older node has no archive, and answers as one whose archive is off": """
        GetRunRequest.with_archived ListRunsRequest.with_archived GetJobGridRequest.with_archived
        GetChildGridRequest.with_archived GetDurationsRequest.with_archived
    """,
    "it does not change what runs": """
        Job.description TriggerJobRequest.traceparent TriggerJobRequest.tracestate
        TriggerJobsRequest.Trigger.traceparent TriggerJobsRequest.Trigger.tracestate
        Completions.Item.details Heartbeat.stopping Heartbeat.stuck AttemptDetails.signalled_by
        Hello.machine
    """,
    "it offers a feature, or is sent only after the leader has offered one": """
        Hello.reads_groups Hello.reads_columns Hello.reads_confirmations Hello.forgotten_token
        Hello.reads_pace Hello.fleet_return Hello.prefetches Credit.prefetch
        Credit.prefetch_handlers Hello.reads_standbys Hello.reads_ready_in
        Hello.features Hello.host Hello.reads_shards Completions.successes Completions.credit
        Completions.Item.withdrawn ApplyJobsRequest.columns Completions.logs Completions.Item.parts
        Hello.listing_handlers
    """,
    "only a retry at schema 7 reads it": """
        TriggerJobRequest.default_args TriggerJobsRequest.Trigger.default_args
        TriggerJobLaterRequest.default_args
    """,
    "the same report has the failure that an older cluster records instead": """
        Completions.Item.snooze Completions.Item.snooze_message
    """,
    "an older cluster has no job with in_order": "TriggerJobsRequest.may_overtake",
    "an older cluster counts every expired lease anyway": "Heartbeat.Stopping.interrupted",
    "without it, a sign-in gets only the roles of its ID token": "SignInRequest.access_token",
    "an older cluster keeps the cause in the note": "PauseJobRequest.paused_by",
    "a prune works on an older cluster, and its plan counts the runs that it erases": """
        DeleteJobRequest.keep_archived_runs
    """,
    "an older cluster restores those timers anyway": "TriggerJobsRequest.RestoredTimer.backup_time",
    "an older cluster retries those runs anyway": "RetryRunsRequest.include_cancelled_keys",
    "an older cluster reinstates no team that has lost its roles": "ApplyAccessRequest.offboard",
    "an older cluster has no bindings to prune": "ApplyAccessRequest.prune_bindings",
    "0.2.0 has it, but cannot be asked for its schema; the upgrade page warns of 0.1.0": """
        RetryRunsRequest.current_definition Drain.deadline DrainWorkerRequest.deadline
    """,
}


def short(descriptor):
    return descriptor.full_name.removeprefix("tocsin.v1.")


def added_fields(release):
    """The fields that the release lacks, in the requests of the methods that it has."""
    released = FileDescriptorSet.FromString((release.data / "protos.binpb").read_bytes()).file
    methods = {(s.name, each.name) for file in released for s in file.service for each in s.method}
    messages = [(each.name, each) for file in released for each in file.message_type]
    for name, message in messages:
        messages += [(f"{name}.{each.name}", each) for each in message.nested_type]
    known = {f"{name}.{field.name}" for name, message in messages for field in message.field}
    requests = [
        method.input_type
        for file in files()
        for service in file.services_by_name.values()
        for method in service.methods
        if (service.name, method.name) in methods
    ]
    for message in requests:
        for field in message.fields:
            inner = field.message_type
            if short(field) not in known:
                yield short(field)
            elif inner and inner.file.package == "tocsin.v1" and inner not in requests:
                requests.append(inner)


def listed(newer_than=0):
    return {
        f"{message}.{name}"
        for schema, messages in FIELDS.items()
        for message, names in messages.items()
        for name in names
        if schema > newer_than
    }


def exempt():
    return {name for names in EXEMPT.values() for name in names.split()}


@each_release
def test_every_added_request_field_is_listed_or_exempt(release):
    missing = set(added_fields(release)) - listed(release.schema) - exempt()
    assert not missing, "add these to tocsin/_newer_fields.py, or to EXEMPT with a reason"


def test_both_tables_name_only_fields_that_exist():
    pool = job_pb2.DESCRIPTOR.pool
    assert all(pool.FindFieldByName(f"tocsin.v1.{name}") for name in listed() | exempt())
    assert not listed() & exempt()


def in_columns(**job):
    return job_pb2.ApplyJobsRequest(
        columns={"definitions": [job_pb2.Job(**job).SerializeToString()]}
    )


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("finish_within", job_pb2.CreateJobRequest(job={"finish_within": {"seconds": 5}})),
        ("after_failures", job_pb2.UpdateJobRequest(job={"notify": {"after_failures": 2}})),
        ("each_host", job_pb2.ApplyJobsRequest(jobs=[{}, {"each_host": {}}])),
        ("keep_runs", in_columns(keep_runs=3)),
        ("resume_time", queue_pb2.PauseQueueRequest(resume_time={"seconds": 5})),
        ("max_priority", access_pb2.ApplyAccessRequest(namespaces=[{"max_priority": 0}])),
    ],
)
def test_a_node_forwards_a_newer_field_only_at_its_schema(name, message):
    newer_fields.refuse(message, 6)
    with pytest.raises(RequestError, match=f"too old for the field {name}"):
        newer_fields.refuse(message, 5)


@pytest.mark.parametrize(
    "message",
    [
        job_pb2.CreateJobRequest(job={"labels": {"a": "b"}, "notify": {}, "finish_within": {}}),
        in_columns(handler="h"),
        job_pb2.ApplyJobsRequest(columns={"definitions": [b"\xff"]}),  # The leader rejects it.
    ],
)
def test_a_request_without_newer_fields_needs_no_schema(message):
    assert newest_field(message, 0) is None
