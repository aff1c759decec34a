"""The Kubernetes objects that the Helm chart needs, from a folder of `provision.init`."""

from dataclasses import replace
from pathlib import Path

import yaml

from tocsin._durable import write_private
from tocsin._transport import credentials
from tocsin_node.config import Config
from tocsin_node.security.provision import ADMIN_FILE, CERTS_FOLDER, CLUSTER_FILE

ROLES = {"workers": "worker:default", "backup": "backup", "monitor": "monitor"}


def members(namespace: str, count: int) -> tuple[str, ...]:
    """The chart's pods, as `ID=HOST`."""
    return tuple(f"tocsin-{n}-0=tocsin-{n}-0.nodes.{namespace}.svc" for n in "abcde"[:count])


def first_objects(folder: Path, config: Config, namespace: str) -> str:
    """Adds credentials and a kustomization of the lasting Secrets, and returns every object.

    The permission to found the cluster is in no file, so a reinstall cannot create it again.
    """
    admin, principals = credentials.read(folder / ADMIN_FILE), {}
    for name, role in ROLES.items():
        own = replace(admin, token=credentials.new_token())
        credentials.write(folder / f"{name}.cred", own)
        digest = credentials.format_hash(credentials.token_hash(own.token))
        principals[name] = {"roles": [role], "tokens": [{"hash": digest}]}
    write_private(folder / "monitor.token", own.token.encode())
    secrets = {
        "tocsin-cluster": {CLUSTER_FILE: f"{config.node_ids[0]}/{CLUSTER_FILE}"},
        "tocsin-worker": {"default.cred": "workers.cred"},
        "tocsin-backup": {"backup.cred": "backup.cred"},
        "tocsin-monitor": {"token": "monitor.token", "ca.crt": "ca.crt"},
    }
    for node in config.node_ids:
        pair = {f"tls.{kind}": f"{node}/{CERTS_FOLDER}/{node}.{kind}" for kind in ("crt", "key")}
        secrets[node] = {"ca.crt": "ca.crt", **pair}
    generated = [{"name": n, "files": list(map("=".join, s.items()))} for n, s in secrets.items()]
    options = {"namespace": namespace, "generatorOptions": {"disableNameSuffixHash": True}}
    kustomization = yaml.safe_dump({**options, "secretGenerator": generated})
    write_private(folder / "kustomization.yaml", kustomization.encode())

    def item(kind: str, name: str, **fields: object) -> dict[str, object]:
        metadata = {"name": name, "namespace": namespace}
        return {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}

    secrets["tocsin-setup"] = {ADMIN_FILE: ADMIN_FILE}
    data = {n: {k: (folder / f).read_text() for k, f in s.items()} for n, s in secrets.items()}
    data["tocsin-setup"]["access.yaml"] = yaml.safe_dump({"principals": principals})
    objects = [item("Secret", name, stringData=files) for name, files in data.items()]
    permit = item("ConfigMap", "tocsin-founding", data={"found_before": config.raft.found_before})
    return yaml.safe_dump_all([item("Namespace", namespace), *objects, permit])
