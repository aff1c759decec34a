"""The loops that run only on the leader. They propose commands and never change state directly.

Three are the core: ticker.py fires due jobs, dispatch/ grants runs to workers, and leases.py renews
and expires leases. Most others drive one feature. Start with docs/internals/tour.md.

group.py lists all loops in the order in which leadership.py starts them after an election. They
stop in reverse order. Their memory is not replicated: a new leader rebuilds it from the state.
"""
