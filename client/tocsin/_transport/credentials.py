"""The credential file: everything a client needs to reach a secured cluster, as one JSON object.

A connection file is the same without a token. It is what `tocsin login` starts from.

Errors and reprs never quote the file, because any part of it may be a misplaced token. Unknown keys
are ignored, so an older client can read a newer file.
"""

import hashlib
import json
import logging
import os
import re
import secrets
import ssl
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tocsin._durable import write_private
from tocsin._transport.addresses import is_address
from tocsin.errors import ConfigError

VARIABLE = "TOCSIN_CREDENTIALS"
VERSION = 1
# Every node certificate has this name, so a client can verify a node at any address.
SERVER_NAME = "node.tocsin.invalid"
PREFIX = "tocsin_"  # of generated tokens, so that secret scanners can find them
POLL_S = 1.0
FILE_BYTES_MAX = 1024 * 1024
PATH_SHOWN_MAX = 400  # characters; a credential is longer in any encoding

_HEADER_VALUE = re.compile(r"[!-~]{1,512}")
# A generated token, one in Base64, the start of a JSON object in Base64, or a file's content.
_SECRET_TEXT = re.compile(PREFIX + r'[\w-]{43}|dG9jc2luX|(?<!\w)(eyJ|ewo)[\w+-]{20}|"token"')
_SERVER_NAME = re.compile(r"[A-Za-z0-9._-]{1,253}")
_HASH = re.compile(r"sha256:([0-9a-fA-F]{64})")

log = logging.getLogger("tocsin")


@dataclass(frozen=True)
class Credentials:
    """The content of a credential file.

    Attributes:
        endpoints: API address by node id. An address without a node, such as a load balancer's,
            is its own id.
        ca: the certificates of the trusted authorities, in PEM.
        web: URLs of the web endpoints.
        server_name: the TLS name to send to the API and to verify, if not SERVER_NAME.
        issuers: the OpenID Connect providers, each with the fields of `oidc.App`.
        shards: API addresses of a few shards, by shard and then by node id, so that a client can
            start while home is down.
    """

    cluster_id: str
    endpoints: Mapping[str, str]
    ca: str = field(repr=False)
    token: str = field(repr=False)
    web: tuple[str, ...] = ()
    server_name: str = ""
    issuers: tuple[Mapping[str, Any], ...] = ()
    shards: Mapping[int, Mapping[str, str]] = field(default_factory=dict)


class CredentialFile:
    """A credential file that is read again while in use. An invalid update is logged and ignored.

    Raises:
        ConfigError: the first read failed.
    """

    def __init__(self, path: str | Path) -> None:
        self.path = Path(path).absolute()
        self._content = _content(self.path)
        self._current = _parse(self._content, self.path)
        self._read_at = time.monotonic()
        self._is_pipe = not self.path.is_file()  # which can be read only once
        self._problem = ""

    def current(self) -> Credentials:
        """The latest valid content, at most POLL_S old."""
        now = time.monotonic()
        if now - self._read_at >= POLL_S and not self._is_pipe:
            self._read_at = now
            try:
                self._reload()
                self._problem = ""
            except ConfigError as error:
                if str(error) != self._problem:
                    log.warning("%s; still using the previous credentials", error)
                self._problem = str(error)
        return self._current

    def _reload(self) -> None:
        content = _content(self.path)
        if content == self._content:
            return
        found = _parse(content, self.path)
        if found.cluster_id != self._current.cluster_id:
            raise _invalid(self.path, "it now belongs to another cluster")
        self._content, self._current = content, found


def login_path() -> Path:
    """Where `tocsin login` saves its credential."""
    folder = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    return Path(folder, "tocsin", "login.cred")


def saved_login(cluster_id: str | None = None) -> Path | None:
    """The file that `tocsin login` saved, if there is one for this cluster, or for any."""
    path = login_path()
    if not (path.is_absolute() and os.path.isfile(path)):
        return None
    return path if cluster_id is None or read(path).cluster_id == cluster_id else None


def new_token() -> str:
    """A token with 256 random bits."""
    return PREFIX + secrets.token_urlsafe(32)


def token_hash(token: str) -> bytes:
    """The SHA-256 of a token, which is all that nodes store."""
    return hashlib.sha256(token.encode()).digest()


def format_hash(digest: bytes) -> str:
    """A token hash as it is written in files."""
    return f"sha256:{digest.hex()}"


def parse_hash(text: object) -> bytes:
    """The inverse of `format_hash`. Raises ValueError."""
    found = _HASH.fullmatch(text) if isinstance(text, str) else None
    if found is None:
        raise ValueError("expected a token hash: sha256: followed by 64 hex digits")
    return bytes.fromhex(found[1])


def is_server_name(name: object) -> bool:
    return isinstance(name, str) and _SERVER_NAME.fullmatch(name) is not None


def read(path: str | Path) -> Credentials:
    """Reads a credential file. Raises ConfigError."""
    return _parse(_content(Path(path)), Path(path))


def write(path: str | Path, credentials: Credentials, *, replace: bool = False) -> None:
    """Writes a credential file with mode 0600.

    Raises:
        ConfigError: it cannot be written, or it exists and `replace` is not set.
    """
    try:
        write_private(Path(path), dumps(credentials).encode(), replace=replace)
    except OSError as error:
        raise _invalid(Path(path), f"cannot be written ({error.strerror})") from error


def dumps(credentials: Credentials) -> str:
    """The text of a credential file."""
    document = {
        "version": VERSION,
        "cluster_id": credentials.cluster_id,
        "endpoints": dict(credentials.endpoints),
        "web": list(credentials.web),
        "token": credentials.token,
        "ca": credentials.ca,
    }
    if credentials.server_name:
        document["server_name"] = credentials.server_name
    if credentials.shards:
        document["shards"] = {str(shard): dict(each) for shard, each in credentials.shards.items()}
    if credentials.issuers:
        document["issuers"] = list(credentials.issuers)
    if not credentials.token and credentials.issuers:
        del document["token"]
    return json.dumps(document, indent=2) + "\n"


def _content(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        name = os.fspath(path)
        if len(name) > PATH_SHOWN_MAX or _SECRET_TEXT.search(name):
            raise ConfigError("expected the path of a credential file, not its content") from None
        raise _invalid(path, f"cannot be read ({error.strerror})") from error
    if len(content) > FILE_BYTES_MAX:
        raise _invalid(path, f"is larger than {FILE_BYTES_MAX} bytes")
    return content


def _parse(content: bytes, path: Path) -> Credentials:
    try:
        document = json.loads(content)
    except json.JSONDecodeError as error:
        raise _invalid(path, f"invalid JSON at line {error.lineno}, column {error.colno}") from None
    except ValueError, RecursionError:
        raise _invalid(path, "invalid JSON") from None
    if not isinstance(document, dict) or document.get("version") != VERSION:
        raise _invalid(path, f'expected a JSON object with "version": {VERSION}')
    issuers = document.get("issuers", [])
    if not isinstance(issuers, list) or not all(isinstance(each, dict) for each in issuers):
        raise _invalid(path, "issuers: expected a list of objects")
    for key in ("cluster_id",) if issuers and "token" not in document else ("cluster_id", "token"):
        if not isinstance(document.get(key), str) or not _HEADER_VALUE.fullmatch(document[key]):
            raise _invalid(path, f"{key}: expected 1 to 512 ASCII characters without spaces")
    endpoints = document.get("endpoints")
    if isinstance(endpoints, list):
        endpoints = {str(address): address for address in endpoints}
    if not (endpoints and isinstance(endpoints, dict) and all(map(is_address, endpoints.values()))):
        raise _invalid(path, "endpoints: expected host:port addresses, by node id or as a list")
    shards = document.get("shards", {})
    if not isinstance(shards, dict) or not all(map(_is_shard, shards, shards.values())):
        raise _invalid(path, "shards: expected host:port addresses, by shard id and by node id")
    web = document.get("web", [])
    if not isinstance(web, list) or not all(isinstance(url, str) for url in web):
        raise _invalid(path, "web: expected a list of URLs")
    if not _is_bundle(document.get("ca")):
        raise _invalid(path, "ca: expected one or more certificates in PEM")
    name = document.get("server_name", "")
    if name != "" and not is_server_name(name):
        raise _invalid(path, "server_name: expected a host name of at most 253 characters")
    return Credentials(
        cluster_id=document["cluster_id"],
        endpoints=endpoints,
        ca=document["ca"],
        token=document.get("token", ""),
        web=tuple(web),
        server_name=name,
        issuers=tuple(issuers),
        shards={int(shard): addresses for shard, addresses in shards.items()},
    )


def _is_shard(shard: str, addresses: Any) -> bool:
    is_id = re.fullmatch("[0-9]{1,6}", shard) is not None
    return is_id and isinstance(addresses, dict) and all(map(is_address, addresses.values()))


def _is_bundle(pem: Any) -> bool:
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except ssl.SSLError, TypeError, ValueError:
        return False
    return True


def _invalid(path: Path, problem: str) -> ConfigError:
    remedy = "; run tocsin login CONNECTION_FILE" if path == login_path() else ""
    return ConfigError(f"credential file {path}: {problem}{remedy}")
