"""Reads the operations of the log."""

from tocsin_node.core.batch import Fires, Grants, Successes, unpack
from tocsin_node.core.command import Grant


def single_commands(payload):
    """The commands of an operation, with its groups expanded."""
    found = []
    for one in unpack(payload):
        if isinstance(one, Grants):
            found += [Grant(run, one.worker_id, one.instance_id) for run in one.runs]
        elif isinstance(one, Fires | Successes):
            found += one.commands()
        else:
            found.append(one)
    return found
