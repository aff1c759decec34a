"""cluster.yaml and the environment, read once into one frozen Config; every default and limit.

The same file serves every node and every client; which node a process is, its flags say. Reading
is strict: text never turns into a number by itself, every duration and size carries its unit,
unknown and repeated keys are refused, and all faults are reported at once, each with its path, what
was found and what was expected. Nothing here opens a port, makes a folder, or resolves a name.

    raft.election_timeout   500ms 1.5s 2m 1h 30d     becomes whole milliseconds, names end in _ms
    limits.payload          100B 16KiB 1MiB 1GiB     becomes bytes, names end in _bytes

An environment variable can override data_dir and every setting in a section. Its name is the path
in capitals, with two underscores for a dot: TOCSIN_RAFT__PROFILE=wan,
TOCSIN_DATA_DIR=/var/lib/tocsin, TOCSIN_RAFT__ELECTION_TIMEOUT='[1s, 2s]'. The cluster's identity
(cluster_id, nodes, auth) cannot be overridden, because clients read it from the same file.
"""

from tocsin_node.config._errors import ConfigError, UnknownNode
from tocsin_node.config._issuers import IssuerConfig
from tocsin_node.config._loading import REQUIRED_KEYS, ignored_variables, load, load_auth, parse
from tocsin_node.config._model import Config
from tocsin_node.config._nodes import parse_node
from tocsin_node.config._sections import (
    PROFILES,
    SECTIONS,
    AuthConfig,
    LeasesConfig,
    LimitsConfig,
    LogConfig,
    NodeConfig,
    RaftConfig,
    RetryConfig,
    SchedulerConfig,
    WebConfig,
)
from tocsin_node.config._values import Bounded, duration_ms, size_bytes, whole_number

__all__ = [
    "PROFILES",
    "REQUIRED_KEYS",
    "SECTIONS",
    "AuthConfig",
    "Bounded",
    "Config",
    "ConfigError",
    "IssuerConfig",
    "LeasesConfig",
    "LimitsConfig",
    "LogConfig",
    "NodeConfig",
    "RaftConfig",
    "RetryConfig",
    "SchedulerConfig",
    "UnknownNode",
    "WebConfig",
    "duration_ms",
    "ignored_variables",
    "load",
    "load_auth",
    "parse",
    "parse_node",
    "size_bytes",
    "whole_number",
]
