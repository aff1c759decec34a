"""The names of the previous release that this one removes. The changelog has a step for each."""

import re

# Options, Python parameters and proto fields.
WITHDRAWN = {"--keep-paused-times", "keep_paused_times"}
WITHDRAWN |= {"listing_warning", "listing_warning_run", "compresses_failures"}
WITHDRAWN |= {"--strict", "strict"}
WITHDRAWN |= {"--move-runs", "move-runs", "move_runs", "update_runs", "RunUpdate", "moved"}
WITHDRAWN |= {"MoveRuns", "MoveRunsRequest", "MoveRunsResponse"}
WITHDRAWN |= {"list_stalls", "ListStalls", "ListStallsRequest", "ListStallsResponse"}
WITHDRAWN |= {"stalls", "Stall", "StallGroup", "with_failures", "Failures", "FailureGroup"}
WITHDRAWN |= {"unrepaired_count", "first_unrepaired_time", "last_unrepaired_time"}
WITHDRAWN |= {"failed_run_count", "first_failed_run_time", "failed_runs_outdated"}
WITHDRAWN |= {"dropped_run_count", "last_dropped_run_time", "failing_count", "alert_jobs"}
WITHDRAWN |= {"unserved"}
# Proto fields whose names other messages still use.
WITHDRAWN_FIELDS = {"GetJobResponse.failures", "GetOverviewResponse.failures"}
WITHDRAWN_FIELDS |= {"GetOverviewResponse.alert_count", "SearchJobsResponse.Match.failing"}
WITHDRAWN_FIELDS |= {"SearchJobsRequest.failing", "SearchJobsRequest.blocked"}
# The new defaults of Python parameters, by method and parameter.
NEW_DEFAULTS = {("apply_jobs", "check"): "True", ("pause_job", "hold"): "True"}
NEW_DEFAULTS |= {(job, "min_parts"): "None" for job in ("tocsin:Job", "types:Job")}
NEW_DEFAULTS |= {("delete_job", "keep_archived_runs"): "True"}
# The values that an option no longer accepts.
WITHDRAWN_CHOICES = {"--on": {"default"}, "--notify-on": {"default"}}


def without_withdrawn(interface):
    """A recorded interface without the options and parameters that were withdrawn."""
    kept = {name: dict(facts) for name, facts in interface.items() if not _is_withdrawn(name)}
    for facts in kept.values():
        if "parameters" in facts:
            facts["parameters"] = [each for each in facts["parameters"] if each[0] not in WITHDRAWN]
    for name, facts in kept.items():
        if "parameters" in facts:
            method = name.rpartition(".")[2]
            facts["parameters"] = [
                [parameter, kind, NEW_DEFAULTS.get((method, parameter), default)]
                for parameter, kind, default in facts["parameters"]
            ]
        if gone := WITHDRAWN_CHOICES.get(_last_word(name)):
            facts["choices"] = [each for each in facts["choices"] if each not in gone]
    return kept


def _is_withdrawn(name):
    """A command takes its options with it, and a class its members."""
    return not WITHDRAWN.isdisjoint(re.split(r"[ :./]", name))


def _last_word(name):
    """An option of a command, or a name in a module or class."""
    return name.split()[-1].replace(":", ".").rpartition(".")[2]
