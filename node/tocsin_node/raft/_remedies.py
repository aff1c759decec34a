"""What an operator must do about a refusal of a peer that does not end by itself."""

_RESTORE_AGAIN = "restore all nodes from one file, with one --incarnation"
_COPY_CERTIFICATES = "copy valid certificates to it; tocsin certs renew reissues them"
_SAME_FILE = "give every node the same cluster file"
UPGRADE_AT_ONCE = "stop all nodes, install the newer release on each, and then start them"
REMEDIES = {
    "OTHER_INCARNATION": _RESTORE_AGAIN,
    "OTHER_BACKUP": _RESTORE_AGAIN,
    "OTHER_START": "restore all nodes with one --at, or give them one raft.first_index",
    "OTHER_MEMBERS": _SAME_FILE,
    "WRONG_CLUSTER": _SAME_FILE,
    "WRONG_SHARD": _SAME_FILE,
    "WRONG_NODE": _SAME_FILE,
    "PLAINTEXT": _SAME_FILE,
    "UNEXPECTED_TLS": _SAME_FILE,
    "WRONG_PROTOCOL": UPGRADE_AT_ONCE,
    "CERTIFICATE_EXPIRED": _COPY_CERTIFICATES,
    "CERTIFICATE_NOT_YET_VALID": "run a time service on both hosts",
    "CERTIFICATE_FOREIGN": _COPY_CERTIFICATES,
    "CERTIFICATE_WRONG_NODE": _COPY_CERTIFICATES,
}
