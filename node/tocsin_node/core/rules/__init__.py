"""What each command does to the state.

The modules here are the core: firing (occurrences.py), a run's life (runs.py), leases (lease.py)
and fences (fence.py). Each folder holds the rules of one group of features.
"""
