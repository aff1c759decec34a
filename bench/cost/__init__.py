"""Counts the Python calls and bytecodes of a run, and checks them against a budget."""
