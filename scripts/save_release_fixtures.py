"""Writes tests/data/release-0.1.0 with the released code: python -m scripts.save_release_fixtures

Run it only to extend the fixtures. It takes the source from git, never from the working tree.
"""

import json
import tempfile
from pathlib import Path
from typing import Any

from tests.release.single_node import metrics_after_use, single_node
from tests.support.released import DATA, ROOT, extract, python


def lines(value: Any, depth: int = 3) -> str:
    """JSON with one line for each value at the given depth."""
    if depth and isinstance(value, dict):
        items = (f"{json.dumps(key)}: {lines(each, depth - 1)}" for key, each in value.items())
        return "{\n" + ",\n".join(items) + "\n}"
    if depth and isinstance(value, list):
        return "[\n" + ",\n".join(map(json.dumps, value)) + "\n]"
    return json.dumps(value)


def main(folder: Path) -> None:
    released = extract(folder)
    with single_node(folder / "writer") as cluster:
        content = python(
            released, ROOT / "scripts/write_release_data.py", cluster.scratch.config, DATA
        )
    (DATA / "content.json").write_text(lines(json.loads(content)) + "\n")
    interface = json.loads(
        python(released, ROOT / "tests/release/interface.py", DATA / "cluster.yaml")
    )
    interface["metrics"] = metrics_after_use(folder / "metrics", released)
    (DATA / "interface.json").write_text(lines(interface, 2) + "\n")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(temporary))
