"""Keeps a session with each shard's leader: connects, takes runs, renews leases and reports.

It decides when an attempt starts and when it must stop. Start with `_session.py`.
"""
