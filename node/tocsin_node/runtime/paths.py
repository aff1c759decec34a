"""Looks for files without mistaking a failed read for their absence.

`Path.exists`, `Path.is_dir` and `Path.glob` ignore every OSError. Use these functions instead
where a missing file leads to deleting or replacing something.
"""

from pathlib import Path


def exists(path: Path) -> bool:
    """Raises OSError if the answer is unknown."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def files_in(folder: Path, suffix: str = "") -> list[Path]:
    """The sorted entries whose names end with `suffix`. A missing folder has none.

    Raises:
        OSError: the folder cannot be listed.
    """
    try:
        return sorted(path for path in folder.iterdir() if path.name.endswith(suffix))
    except FileNotFoundError, NotADirectoryError:
        return []
