"""The immutable records of the replicated state: the core's in jobs.py and runs.py.

They have no behaviour; transitions are in machine.py. Instants are integer UTC milliseconds and end
in `_time_ms`, and durations end in `_ms`. Fields are stored by position (`array_like`): append new
ones with a default, and never remove or reorder any.
"""

# ruff: noqa: F403  # every record is imported from here
from tocsin_node.core.model.base import *
from tocsin_node.core.model.features import *
from tocsin_node.core.model.jobs import *
from tocsin_node.core.model.merged import *
from tocsin_node.core.model.runs import *
