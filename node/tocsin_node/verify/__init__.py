"""`tocsin verify`: injects faults into a temporary cluster and checks Tocsin's guarantees.

A drill is one run of a scenario (scenarios.py) with one seed. drill.py runs it, history.py defines
what it records, and checker.py checks that history, using linear.py for linearizability.
"""
