"""Runs one attempt in a task, thread or process, stops it on request, and builds its report.

It does not know about connections or sessions. Start with `_attempt.py`.
"""
