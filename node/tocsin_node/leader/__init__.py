"""The loops that run only on the leader. They propose commands and never change state directly.

- leases: tracks lease deadlines and renewals, and confirms leadership
- dispatch: tracks worker sessions and their free slots, and assigns runs
- ticker: fires due jobs

`start(term)` is called when the node becomes leader, and `stop()` when it steps down. Leases start
first, because every grant needs its lease tracked, and the ticker starts last. They stop in reverse
order. Their memory is not replicated: a new leader rebuilds it from the state.
"""
