"""Records a release's fixtures: python -m scripts.save_release_fixtures VERSION [PART...]

Run it for a new release, or to extend the fixtures. It takes the source from git, never from the
working tree.
"""

import contextlib
import json
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

from scripts.write_release_archive import write_archive
from scripts.write_release_billing import write_billing
from scripts.write_release_blocked import write_blocked
from scripts.write_release_cluster import write_cluster
from scripts.write_release_crash import write_crash
from scripts.write_release_depot import write_depot
from scripts.write_release_shards import write_shards
from scripts.write_release_shop import write_shop
from scripts.write_release_turns import write_turns
from scripts.write_release_unswitched import write_unswitched

from tests.release.single_node import metrics_after_use, single_node
from tests.support.cron_jobs import cron_job, manifest
from tests.support.released import (
    RELEASES,
    ROOT,
    V0_1,
    V0_4,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    V0_10,
    Release,
    extract,
    python,
)


def lines(value: Any, depth: int = 3) -> str:
    """JSON with one line for each value at the given depth."""
    if depth and isinstance(value, dict):
        items = (f"{json.dumps(key)}: {lines(each, depth - 1)}" for key, each in value.items())
        return "{\n" + ",\n".join(items) + "\n}"
    if depth and isinstance(value, list):
        return "[\n" + ",\n".join(map(json.dumps, value)) + "\n]"
    return json.dumps(value)


def save_interface(release: Release, released: dict[str, str], folder: Path) -> None:
    data = release.data
    interface = json.loads(
        python(released, ROOT / "tests/release/interface.py", data / "cluster.yaml")
    )
    interface["metrics"] = metrics_after_use(folder, released)
    (data / "interface.json").write_text(lines(interface, 2) + "\n")
    python(released, ROOT / "scripts/save_released_protos.py", data / "protos.binpb")


def save_data(release: Release, released: dict[str, str], folder: Path) -> None:
    with single_node(folder) as cluster:
        content = python(
            released, ROOT / "scripts/write_release_data.py", cluster.scratch.config, release.data
        )
    (release.data / "content.json").write_text(lines(json.loads(content)) + "\n")


def save_cluster(release: Release, released: dict[str, str], folder: Path) -> None:
    if release != V0_1:  # which had no authentication
        write_cluster(release.data / "secured.tar.gz", released, folder)


def save_shards(release: Release, released: dict[str, str], folder: Path) -> None:
    if release.schema >= 6:
        write_shards(release.data / "sharded.tar.gz", released, folder)


def save_crash(release: Release, released: dict[str, str], folder: Path) -> None:
    if release == V0_4:
        write_crash(release.data / "crashed.tar.gz", released, folder)
    elif release == V0_6:
        write_turns(release.data, released, folder)


def save_handover(release: Release, released: dict[str, str], folder: Path) -> None:
    if release.schema >= 7:
        folder.mkdir()
        (folder / "all.json").write_text(manifest(cron_job()))
        command = "import", "kubernetes", "all.json", "--start", "2090-01-01T03:00:30Z"
        with contextlib.chdir(folder):
            python(released, "-m", "tocsin", *command)
        shutil.copytree(folder / "imported", release.data / "imported", dirs_exist_ok=True)


def save_archive(release: Release, released: dict[str, str], folder: Path) -> None:
    if release.schema >= 8:
        write_archive(release.data / "archived.tar.gz", released, folder, release.schema - 1)


def save_blocked(release: Release, released: dict[str, str], folder: Path) -> None:
    if release == V0_7:
        write_blocked(release.data / "blocked.tar.gz", released, folder)


def save_billing(release: Release, released: dict[str, str], folder: Path) -> None:
    if release == V0_8:
        write_billing(release.data / "billing.tar.gz", released, folder)


def save_shop(release: Release, released: dict[str, str], folder: Path) -> None:
    if release == V0_9:
        write_shop(release.data / "shop.tar.gz", released, folder)


def save_unswitched(release: Release, released: dict[str, str], folder: Path) -> None:
    if release == V0_9:
        write_unswitched(release, released, folder)


def save_depot(release: Release, released: dict[str, str], folder: Path) -> None:
    if release == V0_10:
        write_depot(release.data / "depot.tar.gz", released, folder)


PARTS = {
    "interface": save_interface,
    "data": save_data,
    "cluster": save_cluster,
    "shards": save_shards,
    "crash": save_crash,
    "handover": save_handover,
    "archive": save_archive,
    "blocked": save_blocked,
    "billing": save_billing,
    "shop": save_shop,
    "unswitched": save_unswitched,
    "depot": save_depot,
}


def main(version: str, *parts: str) -> None:
    (release,) = (each for each in RELEASES if each.version == version)
    with tempfile.TemporaryDirectory() as temporary:
        released = extract(Path(temporary), release.commit)
        for part in parts or PARTS:
            PARTS[part](release, released, Path(temporary, part))


if __name__ == "__main__":
    main(*sys.argv[1:])
