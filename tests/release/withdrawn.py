"""The names of the previous release that this one removes. The changelog has a step for each."""

import re

# Commands, options, Python names and parameters, and proto methods, messages and fields.
# A method whose name something else still has is listed with its class.
WITHDRAWN: set[str] = {
    *("Client.repair", "JobRepair", "Repair", "RepairProblem"),
    *("RepairJob", "RepairJobRequest", "RepairJobResponse"),
}
# Proto fields whose names other messages still use, as in "GetJobResponse.failures".
WITHDRAWN_FIELDS: set[str] = set()
# The new defaults of Python parameters, as in {("pause_job", "hold"): "True"}.
NEW_DEFAULTS: dict[tuple[str, str], str] = {
    ("get_by_key", "with_archived"): "True",
    ("get_run", "with_archived"): "True",
}
# Names that the class never had. Its constructor set them on another object.
MISRECORDED = ("AsyncClient.claim_lease",)
# Options that no longer have a fixed default. An import's namespace now comes from the credential.
WITHDRAWN_DEFAULTS: set[str] = {
    "tocsin crontab import --namespace",
    "tocsin import celery --namespace",
    "tocsin import crontab --namespace",
    "tocsin import kubernetes --namespace",
    "tocsin import systemd --namespace",
    "tocsin job grid --tz",  # It is now the zone of the job's days.
}
# The values that an option no longer accepts, as in {"--on": {"default"}}.
WITHDRAWN_CHOICES: dict[str, set[str]] = {}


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
        if name in WITHDRAWN_DEFAULTS:
            del facts["default"]
        if gone := WITHDRAWN_CHOICES.get(_last_word(name)):
            facts["choices"] = [each for each in facts["choices"] if each not in gone]
    return kept


def _is_withdrawn(name):
    """A command takes its options with it, and a class its members."""
    if name.endswith(MISRECORDED):
        return True
    if name.endswith(tuple(each for each in WITHDRAWN if "." in each)):
        return True
    return not WITHDRAWN.isdisjoint(re.split(r"[ :./]", name))


def _last_word(name):
    """An option of a command, or a name in a module or class."""
    return name.split()[-1].replace(":", ".").rpartition(".")[2]
