"""Stand-ins that store data as releases before the floor did."""

import contextlib
import dataclasses
from unittest import mock

from msgspec import Struct
from msgspec.structs import replace

from tocsin_node.admission import inference
from tocsin_node.core import command as c
from tocsin_node.core import schemas
from tocsin_node.core.compat import for_schema, required_schema
from tocsin_node.embedded import cluster as embedded
from tocsin_node.replica import Replica
from tocsin_node.runlogs.store import Store


def downgraded(value, schema):
    """A command or record without the fields that are newer than a schema."""
    if schema == c.SCHEMA or required_schema(value) <= schema:
        return value
    if isinstance(value, tuple):
        return tuple(downgraded(each, schema) for each in value)
    if not isinstance(value, Struct):
        return value
    fields = {name: downgraded(getattr(value, name), schema) for name in value.__struct_fields__}
    return for_schema(replace(value, **fields), schema)


def held_at(schema):
    """Makes the embedded clusters that start within this context hold a schema."""
    config = embedded._config
    return mock.patch.object(
        embedded, "_config", lambda nodes: dataclasses.replace(config(nodes), held_schema=schema)
    )


@contextlib.contextmanager
def leading_at(schema):
    """Lets the nodes of this process lead at an old schema, which their configuration must hold.

    This stands in for an earlier release in tests of the state that it leaves behind. Only the
    rules are those of that release, so assert nothing about its answers before the upgrade.
    """
    execute_many, in_use = Replica.execute_many, schema

    async def without_newer_fields(replica, batch, **options):
        nonlocal in_use
        older = [downgraded(each, max(schema, replica.state.schema)) for each in batch]
        try:
            return await execute_many(replica, older, **options)
        finally:
            in_use = replica.state.schema

    with (
        mock.patch.object(schemas, "FLOOR", schema),
        mock.patch.object(Replica, "execute_many", without_newer_fields),
        inferring_nothing(lambda: in_use < schemas.INFERRED_SETTINGS),
    ):
        yield


def inferring_nothing(is_old=lambda: True):
    """While `is_old()`, the nodes of this process store jobs as releases before 0.10.0 did."""

    def stand_in(infer):
        def inferred(spec, *others, **options):
            return replace(spec, inferred=None) if is_old() else infer(spec, *others, **options)

        return inferred

    steps = "completed", "with_new_listing", "after_edit"
    return mock.patch.multiple(inference, **{s: stand_in(getattr(inference, s)) for s in steps})


class FolderStore(Store):
    """Gives every new run log a folder, as releases before the small-log database did."""

    def _add_to_row(self, small, part, *, is_upload):
        return bool(small) and super()._add_to_row(small, part, is_upload=is_upload)
