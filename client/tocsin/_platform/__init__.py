"""Operating system calls that are not available everywhere, with their fallbacks.

Every module here imports on every platform, and detects features instead of system names.
"""
