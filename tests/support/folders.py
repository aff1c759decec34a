"""Compares and deletes the folders of nodes."""

import hashlib
import shutil

from tests.support.waiting import until


def fingerprint(folder):
    """The content and modification time of every file in it."""
    return {
        path: (hashlib.sha256(path.read_bytes()).digest(), path.stat().st_mtime_ns)
        for path in folder.rglob("*")
        if path.is_file()
    }


def lose_folder(path):
    """Deletes a killed node's folder. Its helper processes can add files for a moment longer."""

    def is_gone():
        shutil.rmtree(path, ignore_errors=True)
        return not path.exists()

    assert path.is_dir(), path
    until(is_gone, f"{path} is deleted")
