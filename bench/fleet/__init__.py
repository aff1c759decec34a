"""Benchmarks with thousands of workers. `company.py` has the set-up that they share."""
