"""Runs one secured node with a release's own processes, and leaves each team's work waiting.

Each namespace is named after its situation. The incidents are open, and their `blocked` events are
not delivered yet.
"""

import json
import tarfile
import time
from pathlib import Path

from scripts.write_release_archive import ArchiveWriter
from scripts.write_release_cluster import until

TEAMS = ("talking", "paused", "held", "busy", "returned")
JOBS = """
import sys, tocsin
with tocsin.Client(timeout=60) as client:
    for team in sys.argv[1:]:
        # A command that ends within a second uploads no log.
        command = 'echo "$WORD"; sleep 2; echo "$TOCSIN_RUN" >> "${EFFECTS:-/dev/null}"'
        client.apply_job(f"{team}/job", command=command, queue=team, overlap="allow")
    for name, word in ("short", "größer"), ("middle", "m" * 3_000), ("long", "l" * 4_000):
        client.trigger("talking/job", env={"WORD": word}, request_id=name).wait(60, check=True)
"""
# A worker that hands back one run three times, one four times, and one until it has failed.
RELEASES = """
import queue, grpc, tocsin
from tocsin._transport.credentials import SERVER_NAME, read
from tocsin.v1 import worker_pb2, worker_pb2_grpc
own = read("busy-worker.cred")
channel = grpc.secure_channel(
    own.endpoints["n1"],
    grpc.ssl_channel_credentials(own.ca.encode()),
    [("grpc.default_authority", SERVER_NAME)],
)
def release(instance):
    frames = queue.Queue()
    stream = worker_pb2_grpc.WorkerServiceStub(channel).Session(
        iter(frames.get, None), metadata=[("authorization", f"Bearer {own.token}")]
    )
    def exchange(answer, **frame):
        frames.put(worker_pb2.SessionRequest(**frame))
        return next(getattr(each, answer) for each in stream if each.HasField(answer))
    hello = {"queues": ["busy"], "handlers": ["shell"], "slots": 1}
    exchange("welcome", hello=hello | {"worker_id": instance, "instance_id": instance})
    lease = exchange("assignments", credit={"slots": 1}).items[0].lease
    exchange("completion_acks", completions={"items": [{"lease": lease, "released": True}]})
    frames.put(None)
    stream.cancel()
    return lease.run
with tocsin.Client(timeout=60) as client:
    for count in 6, 4, 3:
        # The newest run has the highest priority, so the worker gets only that one.
        client.update_job("busy/job", priority=7 - count)
        run = client.trigger("busy/job", request_id=f"released-{count}")
        for number in range(count):
            if number > 3:
                client.reschedule_run(run.name, delay=0)  # ends the backoff
            assert release(f"busy-{count}-{number}") == run.name
"""
INCIDENTS = """
import tocsin
from tocsin.access import AccessPolicy, NamespacePolicy
with tocsin.Client(timeout=60) as client:
    client.trigger("returned/job", key="k", delay="1h", request_id="timer")
    for queues in (), ("returned",):
        policy = NamespacePolicy("returned", queues)
        client.apply_access(AccessPolicy(namespaces=[policy]))
    client.pause_queue("paused", "migration", "NAMESPACE", team=True)
    client.trigger("paused/job", request_id="in-pause")
    client.trigger("held/job", delay="5s", request_id="in-hold")
    client.pause_job("held/job", hold=True)
    notify = tocsin.Notify(("BLOCKED", "UNBLOCKED"), all_namespaces=True)
    client.apply_job(tocsin.Job(name="admin/all", handler="receive", queue="admin", notify=notify))
"""
ARCHIVED = ("fixture", "paused-editor.cred", "expected.json")


class BlockedWriter(ArchiveWriter):
    def write_blocked(self) -> None:
        self.init_node()
        self.run_node("--new-cluster")
        for team in TEAMS:
            self.tocsin("--timeout", "30s", "access", "onboard", team)
        self.tocsin("access", "grant", "admin", "--queue", "admin")
        served = (f"--queue={team}" for team in TEAMS if team != "busy")
        self.start("worker", "worker", "shell", *served)
        self.python(JOBS, *TEAMS)
        self.python(RELEASES)
        self.python(INCIDENTS)
        time.sleep(60)  # An incident opens only after this long.
        until(lambda: len(self.tocsin("run", "list", "admin/all", "-o", "name").split()) >= 3)
        expected = {"jobs": self.tocsin("job", "export"), "runs": self.listed("run", "list")}
        (self.folder / "expected.json").write_text(json.dumps(expected | {"time": time.time()}))
        self.scratch.kill("n1")


def write_blocked(archive: Path, released: dict[str, str], folder: Path) -> None:
    writer = BlockedWriter(folder, released)
    try:
        writer.write_blocked()
    finally:
        writer.scratch.stop()
    with tarfile.open(archive, "w:gz") as tar:
        for name in ARCHIVED:
            tar.add(folder / name, name)
