"""Looks at a node's run logs in either layout. A second `Store` would write to the files."""

from tocsin_node.runlogs.slots import Slots


def small_logs(folder):
    return {small.key: small for small, _ in Slots(folder).load()}


def keys_in(folder):
    return small_logs(folder).keys() | {path.name for path in folder.glob("?" * 64)}
