"""The private folder of a cluster with `auth: local`, whose nodes share one machine and user.

It holds the certificates and the credential of the only root admin. Each node completes it when it
starts. Deleting the credential file makes the next start issue a new one.
"""

from pathlib import Path

from tocsin._durable import make_folder, write_files, write_private
from tocsin._platform.files import lock
from tocsin._transport import credentials
from tocsin._transport.dev_folder import is_own, local_credentials
from tocsin.errors import ConfigError
from tocsin_node.config import Config
from tocsin_node.runtime.paths import exists
from tocsin_node.security import certs


class FolderUnusable(Exception):
    """The node must not start."""


def credential_file(config: Config) -> Path:
    return local_credentials(config.path, config.cluster_id)


def admin_hashes(config: Config) -> frozenset[bytes]:
    """Raises ConfigError if the credential file cannot be read."""
    return frozenset({credentials.token_hash(credentials.read(credential_file(config)).token)})


def prepare(config: Config, node_id: str) -> None:
    """Creates what the folder lacks, and renews the node's certificate. Raises FolderUnusable."""
    folder = config.certs_dir
    try:
        make_folder(folder, 0o700)
        if not is_own(folder):
            raise FolderUnusable(f"{folder} belongs to another user")
        folder.chmod(0o700)
        with (folder / certs.LOCK).open("w") as file:
            lock(file.fileno())  # Nodes that start together wait for the first.
            write_files({folder / ".gitignore": b"*\n"})
            _prepare_certificates(config, node_id)
            _prepare_credential(config)
    except OSError as error:
        raise FolderUnusable(f"cannot write {folder}: {error.strerror}") from error
    except (certs.CertificateError, ConfigError) as error:
        raise FolderUnusable(f"{error}; stop the nodes, and delete {folder}") from error


def _prepare_certificates(config: Config, node_id: str) -> None:
    folder, hosts = config.certs_dir, config.hosts()
    if all(exists(certs.node_files(folder, each).cert) for each in config.node_ids):
        path = certs.node_files(folder, node_id).cert
        renewed = certs.Authority(folder).reissue(path, days=certs.DAYS, hosts=hosts[node_id])
        write_private(path, renewed, replace=True)
        return
    # An interrupted start, or a file with other nodes, may have left some files.
    for path in (*folder.glob("*.crt"), *folder.glob("*.key")):
        path.unlink()
    certs.create(folder, config.cluster_id, config.node_ids, hosts=hosts)


def _prepare_credential(config: Config) -> None:
    """Keeps the token, and follows the addresses in the cluster file."""
    path = credential_file(config)
    old = credentials.read(path) if exists(path) else None
    new = credentials.Credentials(
        cluster_id=config.cluster_id,
        endpoints=config.api_addresses(),
        ca=(config.certs_dir / certs.CA_CERT).read_text(),
        token=old.token if old else credentials.new_token(),
        web=tuple(config.web_urls().values()),
    )
    if new != old:
        credentials.write(path, new, replace=True)
