"""An in-memory cluster with manually advanced time, which tocsin.testing runs.

    loop.py     an event loop with virtual time
    engine.py   stands in for Raft: one log, applied on every node that is up
    wire.py     stands in for the network: in-memory calls through the real API
    cluster.py  the nodes, and how time passes

Everything else is what a real node runs: admission, the state machine, the leader loops, the API.
"""
