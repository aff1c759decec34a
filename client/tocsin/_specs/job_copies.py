"""Builds another job from a function's declared options, for `JobFunction.as_job`."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import FrameType
from typing import Any

from tocsin._input.tree import matching_key
from tocsin._owner_labels import APPLICATION, with_owner
from tocsin._signature import is_declared
from tocsin._specs import fixed_dates, job_code, job_defaults
from tocsin._specs.origins import Site
from tocsin.types import Job
from tocsin.worker._declaring._declared import declared_name, param_values

_FIXED = ("job", "handler", "params")
_SCHEDULES = ("cron", "every", "every_local", "at", "schedule", "schedules", "fixed_delay")


@dataclass(frozen=True)
class Template:
    """A declared job, with the options and application settings that it was read from."""

    declaration: job_code.Declaration
    options: Mapping[str, Any]
    namespace: str | None
    tz: str | None

    def job(self, name: str, given: Mapping[str, Any], caller: FrameType) -> Job:
        declared = self.declaration.document
        if not isinstance(name, str):
            raise TypeError(f"expected the job's name, got {type(name).__name__}")
        if "/" not in name and "/" in declared.job.name:
            name = f"{declared.name.partition('/')[0]}/{name}"
        if name in (declared.name, declared.job.name):
            raise ValueError(f"{declared.name} is the declared job; choose another name")
        for key in filter(None, (matching_key(each, given) for each in _FIXED)):
            raise TypeError(f"{key} cannot be an option of as_job")
        inherited, zone = dict(self.options), self.tz
        inherited.pop(matching_key("job", inherited) or "", None)
        if any(matching_key(key, given) for key in _SCHEDULES):
            for key in _SCHEDULES:
                inherited.pop(matching_key(key, inherited) or "", None)
            # The declared zone becomes a default, because not every schedule takes one.
            zone = inherited.pop(matching_key("tz", inherited) or "", zone)
        merged = job_defaults.merged(inherited, given)
        options = {key: value for key, value in merged.items() if value is not None}
        if "/" not in name:
            options = {key: _with_declared_names(value) for key, value in options.items()}
        values = {}
        if isinstance(args := options.get("args"), Mapping):
            named = [param for param in declared.job.params if param.name in args]
            values = param_values(named, args)
            options["args"] = {key: args[key] for key in args if key not in values}
        parameters = self.declaration.parameters
        read = job_code.read(parameters, options | {"job": name}, namespace=self.namespace, tz=zone)
        params = tuple(
            replace(param, default=values[param.name]) if param.name in values else param
            for param in read.document.job.params
        )
        job = replace(read.document.job, params=params)
        job_code.check_arguments(parameters, job)
        fixed_dates.refuse_in_copy(job, given.get("args") or {}, Site.of(caller))
        return with_owner(job, APPLICATION)


def _with_declared_names(option: Any) -> Any:
    """Replaces the functions in an option such as `after`, so that bare names stay bare."""
    if isinstance(option, list | tuple):
        return [declared_name(each) if is_declared(each) else each for each in option]
    return declared_name(option) if is_declared(option) else option
