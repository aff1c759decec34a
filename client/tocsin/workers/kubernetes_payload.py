"""The payload of a job for the handler `kubernetes`: a pod template, as JSON.

This module checks only what the worker depends on. The API server validates the rest.
"""

import json
import re
from typing import Any

from tocsin._input.tree import shown
from tocsin.errors import TocsinError

HANDLER = "kubernetes"
ORPHAN_TIMEOUT_S = 120.0  # by default, Kubernetes stops a pod this long after its worker has died
STOP_MARGIN_S = 10.0  # beyond its grace period, for a node to confirm that a pod has stopped

Object = dict[str, Any]  # a Kubernetes object, or a part of one


class KubernetesPayloadError(TocsinError, ValueError):
    """The payload is not a pod template that the worker can use."""


def read_template(payload: bytes) -> Object:
    """Parses and checks a payload. Raises KubernetesPayloadError."""
    try:
        template = json.loads(payload, object_hook=_with_file_modes)
    except (ValueError, RecursionError) as error:
        raise KubernetesPayloadError(f"got bytes that are not JSON ({error})") from None
    _mapping("the pod template", template, only=("metadata", "spec"))
    metadata = _mapping("metadata", template.get("metadata") or {}, only=("labels", "annotations"))
    for key, pairs in metadata.items():
        for name, value in _mapping(f"metadata.{key}", pairs or {}).items():
            if not isinstance(value, str):
                raise _unexpected(f"metadata.{key}.{name}", value, "text; put it in quotes")
    spec = _mapping("spec", template.get("spec"))
    if not spec.get("containers"):
        raise KubernetesPayloadError("spec.containers: expected at least one container")
    for key in ("initContainers", "containers"):
        for path, container in _named_items(f"spec.{key}", spec.get(key)):
            for variable, entry in _named_items(f"{path}.env", container.get("env")):
                if not isinstance(entry.get("value"), str | None):
                    raise _unexpected(f"{variable}.value", entry["value"], "text; put it in quotes")
    if spec.get("restartPolicy") not in (None, "Never"):
        raise _unexpected(
            "spec.restartPolicy", spec["restartPolicy"], "Never; use max_attempts for retries"
        )
    return dict(template)


def template_bytes(template: object) -> bytes:
    """Checks a template and returns its canonical bytes. Raises KubernetesPayloadError."""
    checked = read_template(json.dumps(template).encode())
    return json.dumps(checked, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def _with_file_modes(mapping: Object) -> Object:
    """Manifests write a file mode as 0440, which a job file reads as text."""
    for key in ("defaultMode", "mode") if "path" in mapping else ("defaultMode",):
        if isinstance(mapping.get(key), str) and re.fullmatch(r"0o?[0-7]{3}", mapping[key]):
            mapping[key] = int(mapping[key], 8)
    return mapping


def _mapping(path: str, value: object, only: tuple[str, ...] = ()) -> Object:
    if not isinstance(value, dict):
        raise _unexpected(path, value, "a mapping")
    for key in value:
        if only and key not in only:
            raise KubernetesPayloadError(
                f"{path}: got the key {shown(key)}, expected only {' and '.join(only)}"
            )
    return value


def _named_items(path: str, value: object) -> list[tuple[str, Object]]:
    if not isinstance(value, list | None):
        raise _unexpected(path, value, "a list")
    items = [(f"{path}[{index}]", item) for index, item in enumerate(value or [])]
    for where, item in items:
        if not isinstance(_mapping(where, item).get("name"), str):
            raise _unexpected(f"{where}.name", item.get("name"), "a name")
    return items


def _unexpected(path: str, value: object, expected: str) -> KubernetesPayloadError:
    return KubernetesPayloadError(f"{path}: got {shown(value)}, expected {expected}")
