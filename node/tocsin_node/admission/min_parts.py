"""Infers `min_parts`. A broken source often looks like an empty list, so that fails by default."""

from msgspec.structs import replace

from tocsin_node.core.model import JobSpec

SETTING = "min_parts"  # only jobs with listed parts list it as inferred
DEFAULT = 1


def applied(spec: JobSpec) -> JobSpec:
    return with_default(spec) if spec.infers(SETTING) else spec


def with_default(spec: JobSpec) -> JobSpec:
    if spec.fan_out is None or not spec.is_listed:
        return spec
    return replace(spec, fan_out=replace(spec.fan_out, min_parts=DEFAULT))


def outdated(spec: JobSpec) -> list[str]:
    """The settings of a job with earlier defaults that a deploy changes, unless it names them."""
    is_unset = spec.fan_out is not None and spec.is_listed and not spec.fan_out.min_parts
    return [SETTING] if is_unset else []
