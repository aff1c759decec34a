"""Detects changes to a folder."""

import hashlib


def fingerprint(folder):
    """The content and modification time of every file in it."""
    return {
        path: (hashlib.sha256(path.read_bytes()).digest(), path.stat().st_mtime_ns)
        for path in folder.rglob("*")
        if path.is_file()
    }
