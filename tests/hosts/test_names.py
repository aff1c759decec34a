"""Name resolution and listening on real interfaces, which loopback tests cannot cover."""

import shlex
import time

from tests.support.hosts import healthy_leader, until

# Reports each change in whether the node answers, on one long-lived client.
WATCHER = """
import time, tocsin
client, last = tocsin.Client(timeout=1), None
while True:
    try:
        up = bool(client.cluster_status())
    except tocsin.ApiError:
        up = False
    if up != last:
        print("answers:", up, flush=True)
    last = up
    time.sleep(0.1)
"""


def start_node(host, node):
    """Starts a node whose /etc/hosts is the file `hosts` in its home folder."""
    command = (
        f"mount --bind hosts /etc/hosts; exec tocsin node -c tocsin/cluster.yaml --node {node}"
    )
    return host.start(f"sh -ec {shlex.quote(command)}")


def init(network, members):
    client = network.add("client.example")
    client.run(f"tocsin cluster init prod {members}")
    client.env["TOCSIN_CREDENTIALS"] = "prod/admin.cred"
    return client


def test_a_cluster_forms_despite_awkward_names_and_mixed_ip_versions(network):
    a, b, c = (network.add(f"{name}.example") for name in "abc")
    client = init(network, "n1=a.example n2=2001:db8::2 n3=c.example")
    for number, host in enumerate((a, b, c, client), 1):
        host.run(f"ip address add 2001:db8::{number}/64 dev eth0 nodad")
    names = {
        a: f"127.0.1.1 a.example\n{c.address} c.example\n",  # as Debian installs it
        # The IPv6 record of a.example is dead.
        b: f"2001:db8::99 a.example\n{a.address} a.example\n{c.address} c.example\n",
        c: "",  # knows neither its own name nor its peer's
    }
    for number, (host, text) in enumerate(names.items(), 1):
        network.copy(client.home / f"prod/n{number}", f"{host.name}:tocsin")
        (host.home / "hosts").write_text(text)

    # Once a cluster has formed, n1 would also dial n3. Without n2 it cannot form.
    start_node(a, "n1")
    start_node(c, "n3")
    until("n3 warns", lambda: "n1 at a.example:7101: cannot resolve" in c.log.read_text())
    until("n1 warns", lambda: "n3 at c.example:7101: its port accepts" in a.log.read_text())
    (c.home / "hosts").write_text(f"{a.address} a.example\n")
    until("n3 reaches n1", lambda: "connected to node n1" in c.log.read_text())
    start_node(b, "n2")
    until("n2 reaches n1", lambda: "connected to node n1" in b.log.read_text())
    assert healthy_leader(client) in ("n1", "n2", "n3")


def test_a_running_client_follows_a_name_to_another_host(network):
    old, new = network.add("a.example"), network.add("spare.example")
    client = init(network, "n1=a.example")
    command = "tocsin node -c tocsin/cluster.yaml --node n1"
    network.copy(client.home / "prod/n1", "a.example:tocsin")
    node = old.start(f"{command} --new-cluster")
    client.start(f"python -c {shlex.quote(WATCHER)}")

    def answers(expected):
        until(f"answers: {expected}", lambda: client.log.read_text().endswith(f"{expected}\n"))

    answers(True)
    node.terminate()
    assert node.wait(60) == 0
    answers(False)
    network.copy(old.home / "tocsin", "spare.example:tocsin")
    new.start(command)
    (network.folder / "hosts").write_text(f"{new.address} a.example\n")
    until("the node is up", lambda: "ready:" in new.log.read_text())
    moved = time.monotonic()
    answers(True)
    assert time.monotonic() - moved < 15, "gRPC's default keeps a stale address for 30 s"
