"""Data written by a release loads whole.

States are compared in their stored form, so class names and the layout of `State` do not matter.
A later release may add sections and trailing fields. The comparison runs without a leader's loops
or a clock, so retention never applies.
"""

import enum
import json
import shutil

import msgspec
import pytest

from tests.release.single_node import single_node
from tests.support.raft import FAST_ALONE, until
from tests.support.released import RELEASES, V0_1, each_release
from tocsin_node import config
from tocsin_node.clock import ClusterClock, HostClock
from tocsin_node.raft.engine import Engine
from tocsin_node.raft.storage.snapshot import SnapshotStore
from tocsin_node.replica import Replica
from tocsin_node.security.provision import secure_in_place

CONTENT = {each: json.loads((each.data / "content.json").read_text()) for each in RELEASES}
# (released type, released field) -> current name, for a field renamed without a change of meaning.
RENAMED_FIELDS = {}
# The enums that are stored as numbers, and the fields that store them.
NUMBERED_ENUMS = {"Extra": "extra", "KeyState": "key_state", "Disposal": "disposal"}
NUMBERED_ENUMS |= {"Ending": "ending", "Misfit": "misfit"}


def differences(records, expected, actual, path=""):
    """Yields where decoded MessagePack differs from the recorded content."""
    if isinstance(expected, dict) and isinstance(actual, list):
        ((name, values),) = expected.items()
        if len(actual) < len(values):
            yield f"{path}: {name} lost fields"
        for field, value, found in zip(records[name]["fields"], values, actual, strict=False):
            if field != "snapshot_version":
                yield from differences(records, value, found, f"{path}.{field}")
    elif isinstance(expected, list) and isinstance(actual, list) and len(expected) == len(actual):
        for place, pair in enumerate(zip(expected, actual, strict=True)):
            yield from differences(records, *pair, f"{path}[{place}]")
    elif expected != (f"0x{actual.hex()}" if isinstance(actual, bytes) else actual):
        yield f"{path}: expected {expected!r:.300}, got {actual!r:.300}"


def assert_content(replica, release, part, rewritten=()):
    expected, records = CONTENT[release][part], CONTENT[release]["formats"]["records"]
    captured = replica.capture()
    while captured.copy_on():
        pass
    head, *chunks = map(msgspec.msgpack.decode, captured.chunks())
    sections = {"head": head}
    for name, rows in chunks:
        sections.setdefault(name, []).append(rows)
    found = [
        line
        for name in expected.keys() - rewritten
        for line in differences(records, expected[name], sections.get(name), name)
    ]
    assert not found, "\n".join(found)


def words(value):
    """Yields every type name and string in recorded content."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for each in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from words(each)


def stored_in(value, records, field):
    """Yields the value of a field in every record of recorded content."""
    if isinstance(value, dict):
        for name, values in value.items():
            if name in records and field in records[name]["fields"]:
                yield values[records[name]["fields"].index(field)]
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from stored_in(each, records, field)


def final_jobs(release):
    """The uid of each job that exists at the end."""
    (chunk,) = CONTENT[release]["final"]["jobs"]
    ((record, columns),) = chunk.items()
    fields = CONTENT[release]["formats"]["records"][record]["fields"]
    rows = zip(*(columns[fields.index(each)] for each in ("name", "uid", "deleted")), strict=True)
    return {name: uid for name, uid, deleted in rows if not deleted}


@pytest.fixture
def cluster(tmp_path):
    with single_node(tmp_path) as made:
        yield made


def install(cluster, release, source):
    if source == "folder":
        shutil.copytree(release.data / "data", cluster.scratch.folder / "data")
    else:
        done = cluster.tocsin("restore", str(release.data / "backup.snapshot"), "--no-paused")
        assert done.returncode == 0, done.stderr


def new_replica(cluster):
    return Replica(config.load(cluster.scratch.config, {}), ClusterClock(HostClock()))


@each_release
def test_the_fixtures_cover_every_command_record_section_and_enum_value(release):
    content, formats = CONTENT[release], CONTENT[release]["formats"]
    in_journal, in_snapshot = set(words(content["journal"])), set(words(content["snapshot"]))
    assert set(formats["commands"]) - in_journal == set()
    assert set(formats["records"]) - in_journal - in_snapshot == set()
    # Only the shards in `sharded.tar.gz` have an id, and the home shard relays nothing.
    elsewhere = {"shard", "relay_copies", "relay_outbox", "relay_dropped"}
    assert set(formats["sections"]) - set(content["snapshot"]) <= elsewhere
    enums = dict(formats["enums"])
    for name in enums.keys() & NUMBERED_ENUMS:
        found = stored_in(content["snapshot"], formats["records"], NUMBERED_ENUMS[name])
        assert set(found) == set(enums.pop(name))
    values = {value for each in enums.values() for value in each}
    unused = {"job", "key"}  # scopes that are never stored
    if release.schema >= 6:  # A state keeps only its newest move, in one step.
        unused |= {"founding", "running", "copying", "installing", "discarded", "purged"}
        unused |= {"move", "shard removal"}
    # Readers compute these kinds of undone work.
    values -= {"stuck", "retrying", "failing", "dropped", "retried", "held", "removed"}
    assert values - in_journal - in_snapshot == unused


@each_release
def test_enums_keep_their_values(release):
    enums = [enum.Enum]
    for each in enums:
        enums.extend(each.__subclasses__())
    current = [
        {member.value for member in each}
        for each in enums
        if each.__module__.startswith("tocsin_node.core")
    ]
    for name, values in CONTENT[release]["formats"]["enums"].items():
        assert any(each.issuperset(values) for each in current), f"{name} has lost a value"


@each_release
def test_the_journal_covers_every_record_type(release):
    types = set()
    for segment in (release.data / "data/n1/journal").glob("[0-9]*"):
        data = segment.read_bytes()
        while any(data[:32]):  # a 32-byte header holds the payload length at 8 and the type at 12
            types.add(data[12])
            data = data[32 + int.from_bytes(data[8:12], "little") :]
    assert types == {1, 2, 3, 4}  # segment, term, entry, truncation


@each_release
def test_records_keep_their_tags_and_field_order(release):
    """Two swapped fields of one type would load and save unnoticed, with the wrong meaning."""
    structs = [msgspec.Struct]
    for each in structs:
        structs.extend(each.__subclasses__())
    for name, record in CONTENT[release]["formats"]["records"].items():
        fields = tuple(RENAMED_FIELDS.get((name, field), field) for field in record["fields"])
        assert any(
            each.__struct_config__.tag == record["tag"]
            and each.__struct_fields__[: len(fields)] == fields
            for each in structs
        ), f"no current type has the layout of {name}: {record}"


@each_release
def test_the_snapshot_loads_whole(release, cluster):
    (file,) = (release.data / "data/n1/snapshots").iterdir()
    store, replica = SnapshotStore(file.parent, cluster_id="fixture"), new_replica(cluster)
    replica.restore(store.read(store.inspect(file)))()
    assert_content(replica, release, "snapshot")


@pytest.mark.parametrize("source", ["folder", "backup"])
@each_release
async def test_released_data_loads_whole_and_again_after_a_restart(release, cluster, source):
    install(cluster, release, source)
    # A restore decides again which shard owns each namespace. See `test_sharded_cluster.py`.
    rewritten = {"directory", "ownership", "exclusive"} if source == "backup" else ()
    for _ in range(2):
        assert_content(await replay(new_replica(cluster)), release, "final", rewritten)


async def replay(replica):
    settings, fatal = replica.config, []
    engine = Engine(
        node_id="n1",
        peers=settings.raft_addresses(),
        data_dir=settings.node_data_dir("n1"),
        cluster_id=settings.cluster_id,
        apply=replica.apply,
        stamp=lambda: 0,
        options=FAST_ALONE,
        on_fatal=fatal.append,
        snapshot=replica,
        first_index=settings.raft.first_index,
    )
    await engine.start()
    try:
        await until(lambda: engine.is_serving or fatal)
    finally:
        await engine.stop()
    assert not fatal
    return replica


@pytest.mark.parametrize("source", ["folder", "backup"])
@each_release
async def test_a_node_serves_released_data(release, cluster, source):
    install(cluster, release, source)
    if release != V0_1:  # Its history enables authentication.
        cluster.scratch.credentials = secure_in_place(cluster.scratch.config)
    cluster.scratch.start("n1", ["-m", "tocsin_node", "--node", "n1", "-c", cluster.scratch.config])
    expected = final_jobs(release)
    async with cluster.client() as client:
        await cluster.leader(client)
        async for job in client.list_jobs():
            assert job.uid == expected.pop(job.name)
        for namespace in ("first", "second"):
            job = await client.get_job(f"{namespace}/runs")
            assert (job.payload, job.priority, job.labels) == (b"\x00\xff", 7, {"team": "data"})
            # Retention applies to finished runs only.
            events = [run async for run in client.list_runs(f"{namespace}/subscription")]
            # Older releases dropped the last event. Newer ones send no `recovered` for this job.
            count = 7 if 6 <= release.schema <= 12 else 6
            assert [run.state.name for run in events] == ["PENDING"] * count
            assert (await client.trigger(job.name)).state.name == "PENDING"
    assert not expected


def test_the_comparison_allows_only_added_fields():
    records, expected = {"Span": {"fields": "abc"}}, [{"Span": [1, 2, 3]}]
    assert not list(differences(records, expected, [[1, 2, 3, "added"]]))
    for changed in ([[1, 2, 4]], [[1, 2]], [], [[1, 2, 3]] * 2, None):
        assert list(differences(records, expected, changed))
