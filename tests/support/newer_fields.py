"""Made-up rows for the table of request fields that an older leader would ignore."""

import functools

import pytest

from tocsin import _newer_fields


def make_newer(monkeypatch: pytest.MonkeyPatch, schema: int, *names: str) -> None:
    """Replaces the table with one in which these fields, such as `Job.priority`, need a schema."""
    monkeypatch.setattr(_newer_fields, "_SCHEMAS", {f"tocsin.v1.{name}": schema for name in names})
    monkeypatch.setattr(_newer_fields, "_NEWEST", schema)
    for name in "_fields_to_check", "_may_hold_any":
        with_own_cache = functools.cache(getattr(_newer_fields, name).__wrapped__)
        monkeypatch.setattr(_newer_fields, name, with_own_cache)
