"""Each node's SQLite file of ended runs and job definitions; see docs/internals/archive.md.

No rule reads it, so a slow, full or damaged archive delays no run.
"""
