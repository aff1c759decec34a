"""What the files in deploy/ make systemd and Kubernetes do when something fails."""

import configparser
import contextlib
import http.server
import os
import re
import select
import socket
import ssl
import subprocess
import sys
import threading

import pytest
import yaml

from tests.docs.pages import ROOT
from tocsin._imports.kubernetes_worker import manifests
from tocsin_node.security import certs
from tocsin_node.shards.process import folders

DEPLOY = ROOT / "deploy"
ROLL = DEPLOY / "kubernetes/roll.sh"

# Three pods under a budget of one disruption. Each is a file with its revision and the states of
# shards 0 and 1, or "crashed" if its container is not running. A pod is ready if shard 0 is up.
# A replacement gets the states in $NEW. A shard that is "slow" comes up after eight pauses, and one
# that is "leaderless" once two pods are new. One that is "bare" gets its standbys after eight
# pauses, and one that is "shunned" never does.
KUBECTL = r"""#!/bin/sh
all=$* rest=${all#*tocsin-}
pod=tocsin-${rest%"${rest#?}"}
[ ! -f "$pod" ] || read -r revision home other < "$pod"
replace() { echo "$pod $(cut -d ' ' -f 3 tocsin-? | xargs)" >> replaced; echo "new $NEW" > "$pod"; }
case "$all" in
  *" exec "*) [ "$home" != crashed ] && [ -z "$NO_EXEC" ] || exit 1
    printf '0 %s\n1 %s\n' "$home" "$other" |
      sed -E 's/bare|shunned/up awaiting/; /up/!s/ .*/ down/' ;;
  *statefulsets*) echo "${SETS-tocsin}" ;;
  *eneration*) echo 2 ;;
  *updateRevision*) echo new ;;
  *replicas*) echo 3 ;;
  *revision-hash*) echo "$revision" ;;
  *Ready*) [ "$home" = up ] && echo True || echo False ;;
  *state.running*) [ "$home" = crashed ] || echo 2026-01-01T00:00:00Z ;;
  "create --raw /api/v1/namespaces/tocsin/pods/$pod/eviction -f -")
    grep -q "\"name\": \"$pod\"" || exit 2
    grep -LE '^... up' tocsin-? | grep -qv "$pod" && exit 1
    replace ;;
  "-n tocsin delete pod $pod --wait=false") [ "$home" != up ] && replace ;;
  *) exit 2 ;;
esac
"""
SLEEP = """#!/bin/sh
echo >> pauses
[ $(($(wc -l < pauses) % 8)) != 0 ] || sed -Ei 's/slow|bare/up/g' tocsin-?
[ "$(cat tocsin-? | grep -c new)" -lt 2 ] || sed -i s/leaderless/up/g tocsin-?
sed -i s/electing/up/g tocsin-?
"""
OLD, NEW = "old up up", "new up up"


def unit(kind):
    parser = configparser.ConfigParser(interpolation=None)
    parser.read(DEPLOY / f"systemd/tocsin-{kind}@.service")
    return parser


def test_a_node_that_cannot_start_stays_failed():
    node = unit("node")
    pause_s = int(node["Service"]["RestartSec"])
    burst, interval_s = (int(node["Unit"][f"StartLimit{key}"]) for key in ("Burst", "IntervalSec"))
    assert burst * (pause_s + 120) < interval_s  # even if each start loads data for two minutes
    assert node["Service"]["Restart"] == "on-failure"  # a removed node exits with 0


def test_a_recycled_worker_restarts_and_a_revoked_one_does_not():
    service = unit("worker")["Service"]
    assert service["Restart"] == "always"
    assert service["RestartPreventExitStatus"].split() == ["2", "6"]


@pytest.mark.parametrize("kind", ["node", "worker"])
def test_a_child_that_runs_out_of_memory_does_not_stop_the_unit(kind):
    assert unit(kind)["Service"]["OOMPolicy"] == "continue"


def test_applying_the_manifests_restarts_no_node():
    text = (DEPLOY / "kubernetes/nodes.yaml").read_text()
    specs = {each["kind"]: each["spec"] for each in yaml.safe_load_all(text)}
    assert specs["StatefulSet"]["updateStrategy"] == {"type": "OnDelete"}
    budget = specs["PodDisruptionBudget"]
    assert (budget["maxUnavailable"], budget["selector"]) == (1, specs["StatefulSet"]["selector"])


@pytest.mark.parametrize("folder", ["kubernetes", "kubernetes-worker"])
def test_the_cluster_autoscaler_leaves_workers_running(folder):
    *_, worker = yaml.safe_load_all((DEPLOY / folder / "worker.yaml").read_text())
    annotations = worker["spec"]["template"]["metadata"]["annotations"]
    assert annotations["cluster-autoscaler.kubernetes.io/safe-to-evict"] == "false"


@pytest.mark.parametrize("folder", ["kubernetes", "kubernetes-worker", "imported"])
def test_a_worker_that_fails_a_probe_is_not_given_its_whole_drain(folder):
    text = (
        manifests({}, 1) if folder == "imported" else (DEPLOY / folder / "worker.yaml").read_text()
    )
    *_, worker = yaml.safe_load_all(text)
    (container,) = worker["spec"]["template"]["spec"]["containers"]
    for probe in "startupProbe", "livenessProbe":
        assert container[probe]["terminationGracePeriodSeconds"] == 60


@pytest.mark.slow
@pytest.mark.parametrize("service", ["n1", "worker"])
def test_a_compose_health_check_uses_no_proxy(service):
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    _, *command, url = services[service]["healthcheck"]["test"]
    with (
        socket.create_server(("127.0.0.1", 0)) as own,
        socket.create_server(("127.0.0.1", 0)) as proxy,
    ):
        url = re.sub(r":\d+", f":{own.getsockname()[1]}", url)
        env = {"PATH": os.defpath, "ALL_PROXY": f"http://127.0.0.1:{proxy.getsockname()[1]}"}
        with subprocess.Popen([*command, url], env=env) as check:
            reached = select.select([own, proxy], [], [], 60)[0]
            check.kill()
        assert reached == [own]


@pytest.mark.parametrize(("root", "size"), [("/", ""), ("/var/local-path/pvc-1", "1GiB")])
def test_a_claims_size_applies_only_to_a_part_of_a_file_system(tmp_path, root, size):
    script = (DEPLOY / "helm/tocsin/files/node.sh").read_text()
    (line,) = (each for each in script.splitlines() if "mountinfo" in each)
    assert line in (DEPLOY / "kubernetes/nodes.yaml").read_text()
    (tmp_path / "mountinfo").write_text(
        f"36 35 8:1 {root} /var/lib/tocsin rw - ext4 /dev/sda1 rw\n"
    )
    script = line.replace("/proc/self/", "") + '\nprintf %s "$TOCSIN_VOLUME_SIZE"'
    env = {"PATH": os.defpath, "TOCSIN_VOLUME_SIZE": "1GiB"}
    assert subprocess.check_output(["sh", "-c", script], cwd=tmp_path, env=env, text=True) == size


def roll(folder, pods, new="up up", shell=(), **variables):
    """The exit code, and by replaced pod the states of shard 1 at that time."""
    for name, text in (("kubectl", KUBECTL), ("sleep", SLEEP), ("replaced", "")):
        (folder / name).write_text(text)
        (folder / name).chmod(0o755)
    for number, state in enumerate(pods):
        (folder / f"tocsin-{number}").write_text(f"{state}\n")
    env = {"PATH": f"{folder}:{os.defpath}", "TRIES": "10", "NEW": new, "NO_EXEC": "", **variables}
    done = subprocess.run([*shell, ROLL], cwd=folder, env=env, timeout=120, check=False)
    lines = (folder / "replaced").read_text().replace("tocsin-", "").splitlines()
    return done.returncode, dict(line.split(" ", 1) for line in lines)


@pytest.mark.parametrize(
    ("pods", "new", "code", "replaced"),
    [
        ([OLD] * 3, "up up", 0, "210"),
        (["old crashed -", OLD, OLD], "up up", 0, "021"),
        (["old crashed -", OLD, OLD], "crashed -", 1, "0"),
        (["new crashed -", OLD, OLD], "up up", 1, ""),
        ([OLD] * 3, "crashed -", 1, "2"),
        ([OLD, NEW, NEW], "up up", 0, "0"),
        ([NEW] * 3, "up up", 0, ""),
        # The same for a shard other than home, on which a pod's readiness does not depend.
        ([OLD] * 3, "up down", 1, "2"),
        (["old up down", OLD, OLD], "up up", 0, "021"),
        (["new up down", OLD, OLD], "up up", 1, ""),
        (["old down up", "old up down", OLD], "up up", 1, ""),
        (["new up down", NEW, NEW], "up up", 1, ""),  # what a drain waits for
        # An election makes every pod unready for a moment.
        (["new crashed -", *["old electing electing"] * 2], "up up", 1, ""),
    ],
)
@pytest.mark.slow
def test_a_rollout_never_takes_down_a_second_node(tmp_path, pods, new, code, replaced):
    returned, found = roll(tmp_path, pods, new)
    assert (returned, "".join(found)) == (code, replaced)


@pytest.mark.slow
def test_a_rollout_waits_for_every_shard_of_a_replaced_pod(tmp_path):
    assert roll(tmp_path, [OLD] * 3, "up slow") == (0, dict.fromkeys("210", "up up up"))


@pytest.mark.slow
def test_a_rollout_waits_for_the_standbys_of_a_replaced_pod(tmp_path):
    assert roll(tmp_path, [OLD] * 3, "up bare") == (0, dict.fromkeys("210", "up up up"))
    assert (tmp_path / "tocsin-0").read_text() == f"{NEW}\n"


@pytest.mark.slow
def test_a_rollout_finishes_although_standbys_never_return(tmp_path):
    code, replaced = roll(tmp_path, [OLD] * 3, "up shunned")
    assert (code, "".join(replaced)) == (0, "210")


@pytest.mark.slow
def test_a_rollout_repairs_home_without_a_leader_and_keeps_the_other_shards(tmp_path):
    pods = ["old leaderless up"] * 3
    assert roll(tmp_path, pods, "leaderless slow", TRIES="20") == (
        0,
        dict.fromkeys("210", "up up up"),
    )


@pytest.mark.slow
def test_a_rollout_repairs_another_shard_without_a_leader(tmp_path):
    code, replaced = roll(tmp_path, ["old up leaderless"] * 3, "up leaderless")
    assert (code, "".join(replaced)) == (0, "210")


def test_a_rollout_replaces_nothing_if_it_cannot_ask_the_pods(tmp_path):
    assert roll(tmp_path, [OLD] * 3, NO_EXEC="1") == (1, {})


def test_a_rollout_fails_in_a_namespace_without_nodes(tmp_path):
    assert roll(tmp_path, [OLD] * 3, SETS="") == (1, {})


def test_the_rollout_probes_each_active_shard_on_its_own_port(tmp_path):
    own = certs.create(tmp_path / "certs", "c", ["n1"])["n1"]
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(own.cert, own.key)

    def serve(stack, status, standbys=404):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                self.send_response({"/readyz": status, "/standbyz": standbys}[self.path])
                self.end_headers()

        server = stack.enter_context(http.server.HTTPServer(("127.0.0.1", 0), Handler))
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        return server.server_port

    def probe():
        program = re.search(r"(?s)probe='(.*?)'", ROLL.read_text())[1]
        command = [sys.executable, "-c", program, home, str(port)]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout

    home = folders.shard_folder(tmp_path, "n1", 0)
    home.mkdir()
    with contextlib.ExitStack() as stack:
        port = serve(stack, 200)
        assert probe() == "0 up\n"
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        ports = {1: serve(stack, 200), 2: serve(stack, 503), 3: closed.getsockname()[1], 5: port}
        ports |= {6: serve(stack, 200, 503), 7: serve(stack, 200, 200)}
        for shard, other in ports.items():
            (folder := folders.shard_folder(tmp_path, "n1", shard)).mkdir()
            folders.write_plan(folder, folders.Plan(shard, other - port))
        folders.write_roster(home, folders.Roster(active=(1, 2, 3, 4, 6, 7), removed=(5,)))
        assert probe() == "0 up\n1 up\n2 down\n3 down\n4 down\n6 up awaiting\n7 up\n"


@pytest.fixture
def compose_up(tmp_path):
    """Runs compose-up.sh for an existing cluster, with programs that only record their calls."""
    deploy = tmp_path / "Ann's clone"
    (deploy / "prod/n1").mkdir(parents=True)
    (deploy / "prod/n1/cluster.yaml").touch()
    (deploy / "compose-up.sh").write_text((DEPLOY / "compose-up.sh").read_text())
    config = """[ "$*" != "compose config" ] || sed 's/=\\(.*\\)/: "\\1"/' .env"""
    for name in ("docker", "tocsin"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "$*" >>../calls\n{config}\n')
        (tmp_path / name).chmod(0o755)

    def run(settings):
        if settings is not None:
            (deploy / ".env").write_text(settings)
        done = subprocess.run(
            ["sh", deploy / "compose-up.sh"],
            env={"PATH": f"{tmp_path}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            check=False,
        )
        return done, "compose up" in (tmp_path / "calls").read_text()

    return run


@pytest.mark.parametrize(
    ("wrong", "error", "corrected"),
    [
        (None, ".env is missing", ""),
        ("TOCSIN_DRAIN_TIMEOUT=90", "needs a unit", "TOCSIN_DRAIN_TIMEOUT=90s"),
    ],
)
def test_compose_up_touches_no_container_until_the_settings_are_right(
    compose_up, wrong, error, corrected
):
    done, started = compose_up(wrong)
    assert (done.returncode, error in done.stderr, started) == (1, True, False)
    done, started = compose_up(corrected)
    assert (done.returncode, started) == (0, True)


@pytest.mark.slow
@pytest.mark.parametrize(("needed", "pauses"), [(0, 0), (3, 3), (1_000, 200)])
@pytest.mark.parametrize("answer", ["""echo '"awaitsStandbys": true'""", "exit 8"])
def test_compose_up_waits_a_bounded_time_for_standbys(compose_up, tmp_path, needed, pauses, answer):
    programs = {
        "docker": """echo "$*" >>../calls
            case "$*" in *--services) printf 'n1\\nn2\\n' ;; *"600 n"?) : >../pauses ;; esac""",
        "tocsin": f"""[ "$4" = json ] && [ $(wc -l <../pauses) -lt {needed} ] || exit 0
            {answer}""",
        "sleep": "echo >>../pauses; echo pause >>../calls",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    assert compose_up("")[0].returncode == 0
    after_each = (tmp_path / "calls").read_text().split("600 n")[1:]
    assert [calls.count("pause") for calls in after_each] == [pauses] * 2


def test_compose_up_prints_a_command_that_works_in_any_folder(compose_up):
    done, _ = compose_up("")
    advice = re.search("run: (.*)", done.stdout)[1]
    subprocess.run(["sh", "-ec", f'{advice}; [ "$TOCSIN_CREDENTIALS" ]'], cwd="/", check=True)


def test_compose_workers_have_secrets_and_a_home_and_stop_before_the_nodes():
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for name in ("worker", "http"):
        assert services[name]["depends_on"] == ["n1", "n2", "n3"]
        assert "--secrets-dir /etc/tocsin-worker/secrets" in services[name]["command"]
    worker = services["worker"]
    assert f"worker:{worker['environment']['HOME']}" in worker["volumes"]
