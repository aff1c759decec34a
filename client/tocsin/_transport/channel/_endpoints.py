"""Finds a cluster's addresses and credentials in arguments, the environment and files."""

import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from tocsin._transport import dev_folder
from tocsin._transport.credentials import VARIABLE as CREDENTIALS_VARIABLE
from tocsin._transport.credentials import CredentialFile, saved_login
from tocsin.errors import ConfigError
lazy from tocsin._transport import cluster_file

ENDPOINTS_VARIABLE = "TOCSIN_ENDPOINTS"
ENDPOINTS_FILE = "cluster.yaml"  # the default, in the working directory


def resolve(
    endpoints: str | Path | Sequence[str] | None, credentials: str | Path | None = None
) -> Nodes:
    """Finds the API address of each node ID. Where IDs are unknown, addresses serve as IDs.

    Args:
        endpoints: path of a cluster.yaml; addresses, as a list or separated by commas; or None for
            $TOCSIN_ENDPOINTS, else those of the credential file, else the node of `tocsin dev`
            in this directory, else ./cluster.yaml.
        credentials: path of a credential file, or "" for none. None means $TOCSIN_CREDENTIALS,
            unless the endpoints are a cluster file without `auth:`, or with `auth: local`, which
            has its own. Failing all that, the credential that `tocsin login` saved is used.

    Raises:
        ConfigError: there is no such file, or nothing usable in it.
    """
    path = os.environ.get(CREDENTIALS_VARIABLE) if credentials is None else credentials
    if endpoints is None:
        endpoints = os.environ.get(ENDPOINTS_VARIABLE) or None
    if endpoints is None and credentials is None and not path:
        path = dev_folder.find(only_if_running=Path(ENDPOINTS_FILE).is_file())
        if not (path or Path(ENDPOINTS_FILE).is_file()):
            path = saved_login()
    if endpoints is None and path:
        file = CredentialFile(path)
        own = file.current()
        return Nodes(own.endpoints, cluster_id=own.cluster_id, credentials=file)

    if endpoints is None:
        endpoints = _default_file()
    if not isinstance(endpoints, str | Path):
        endpoints = ",".join(endpoints)
    try:
        found = cluster_file.endpoints(endpoints)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    if found.local_credentials is not None and credentials is None:
        path = _own_credentials(found.local_credentials, otherwise=path)
    if found.secured and not path and credentials is None:
        path = saved_login(found.cluster_id)
    if found.secured and not path:
        raise ConfigError(
            f"cluster {found.cluster_id} requires credentials: set ${CREDENTIALS_VARIABLE} to the "
            "path of a credential file"
        )
    if not path or (found.secured is False and credentials is None):
        return Nodes(found.api, cluster_id=found.cluster_id)
    file = CredentialFile(path)
    cluster_id = file.current().cluster_id
    if found.cluster_id not in (None, cluster_id):
        raise ConfigError(
            f"{path} is for cluster {cluster_id}, but {endpoints} describes {found.cluster_id}"
        )
    return Nodes(found.api, cluster_id=cluster_id, credentials=file)


class Nodes(dict[str, str]):
    """API address by node id, with the cluster's id and the credentials if there are any."""

    def __init__(
        self,
        nodes: Mapping[str, str],
        *,
        cluster_id: str | None = None,
        credentials: CredentialFile | None = None,
    ) -> None:
        super().__init__(nodes)
        self.cluster_id = cluster_id
        self.credentials = credentials


def _own_credentials(path: Path, *, otherwise: str | Path | None) -> str | Path:
    if dev_folder.is_own(path.parent) and dev_folder.is_own(path):
        return path
    if otherwise:
        return otherwise
    raise ConfigError(
        f"this cluster needs the credential of the user who started it, and {path} is missing or "
        "belongs to another user; tocsin up creates it"
    )


def _default_file() -> Path:
    path = Path(ENDPOINTS_FILE)
    if not path.is_file():
        raise ConfigError(
            f"no cluster is configured: set ${CREDENTIALS_VARIABLE} to a credential file, set "
            f"${ENDPOINTS_VARIABLE} to host:port,host:port or to a cluster file, pass endpoints, "
            f"or run in a directory that contains {ENDPOINTS_FILE}; tocsin dev starts a local "
            "node, which only commands in its own directory find"
        )
    return path
