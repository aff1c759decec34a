"""Describes the public interface of the Tocsin on the import path, and compares two descriptions.

Run as a script under the released code, it prints the description that the tests compare with.
"""

import dataclasses
import dis
import enum
import importlib
import inspect
import json
import pkgutil
import re
import sys
from datetime import timedelta
from pathlib import Path

import click

import tocsin
from tocsin.cli import cli
from tocsin_node import config
from tocsin_node.web import openapi

BARE_NODE = '{id: n1, raft: "127.0.0.1:7101", api: "127.0.0.1:7201"}'
SECTIONS = ("raft", "scheduler", "leases", "retry", "limits", "log", "metrics", "web")
POSITIONAL = ("POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD")
PROTOCOLS = {
    f"__{name}__"
    for name in (
        "enter",
        "exit",
        "aenter",
        "aexit",
        "iter",
        "aiter",
        "next",
        "anext",
        "call",
        "len",
        "getitem",
        "await",
    )
}


def public_names():
    """Every public `module:name`. Commands and protos have their own checks."""
    yield from (
        "tocsin.cli:main",
        "tocsin_node.schedule:next_fires",
        "tocsin_node.pytest_plugin:tocsin_cluster",
    )
    for name in [
        "tocsin",
        *(each.name for each in pkgutil.walk_packages(tocsin.__path__, "tocsin.")),
    ]:
        if re.search(r"\.(_|cli\b|v1\b|django\.)", name):
            continue
        module = importlib.import_module(name)
        defined = re.findall(
            r"^(?:class |def |async def |(?=\w+(?::.+)? = ))([A-Za-z]\w*)",
            inspect.getsource(module),
            re.MULTILINE,
        )
        own = {each for each in defined if hasattr(module, each)} - {"log", "logger"}
        yield from (f"{name}:{each}" for each in sorted(getattr(module, "__all__", own)))


def python_interface(names):
    """Describes the names that exist, and the members of those that are classes."""
    found = {}
    for name in names:
        try:
            value = pkgutil.resolve_name(name)
        except ImportError, AttributeError:
            continue
        found[name] = describe(value)
        if inspect.isclass(value):
            found |= {f"{name}.{member}": each for member, each in _members(value)}
    return found


def _members(cls):
    names = set(getattr(cls, "__members__", ()))
    for base in cls.__mro__:
        if base.__module__.startswith("tocsin"):
            names |= {*vars(base), *inspect.get_annotations(base)}
            if inspect.isfunction(
                init := vars(base).get("__init__")
            ) and not dataclasses.is_dataclass(base):
                names |= {
                    each.argval
                    for each in dis.get_instructions(init)
                    if each.opname == "STORE_ATTR"
                }
    for name in sorted(names):
        if not name.startswith("_") or name in PROTOCOLS:
            yield name, describe(getattr(cls, name, None))


def describe(value):
    if isinstance(value, enum.Enum):
        return {"value": value.value}
    if inspect.isclass(value):
        bases = [
            base.__name__
            for base in value.__mro__[1:-1]
            if not base.__name__.startswith("_")
            and (base.__module__ == "builtins" or base.__name__ in tocsin.__all__)
        ]
        has_init = inspect.isfunction(value.__init__) and not issubclass(value, enum.Enum)
        return (describe(value.__init__) if has_init else {}) | {"bases": bases}
    if not (inspect.isfunction(value) or inspect.ismethod(value)):
        return {}
    return {
        "async": inspect.iscoroutinefunction(value),
        "parameters": [
            [each.name, each.kind.name, _default(each.default)]
            for each in inspect.signature(value).parameters.values()
        ],
    }


def _default(value):
    """None for a required parameter; otherwise text that is the same in every process."""
    if value is inspect.Parameter.empty:
        return None
    stable = str | bytes | int | float | tuple | enum.Enum | timedelta | None
    return repr(value) if isinstance(value, stable) else "..."


def cli_interface(command=cli, path="tocsin"):
    """Describes each command, each spelling of its options, and its arguments by position."""
    found, required = {}, []
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for each in command.params:
        names = (
            [f"<{arguments.index(each) + 1}>"]
            if each in arguments
            else [*each.opts, *each.secondary_opts]
        )
        required += [max(names, key=len)] * each.required
        facts = {"flag": getattr(each, "is_flag", False)}
        if each.multiple or each.nargs == -1:
            facts["repeatable"] = True
        if isinstance(each.type, click.Choice):
            facts["choices"] = list(each.type.choices)
        if isinstance(each.default, str | int | float) and each.default:
            facts["default"] = each.default
        if each.envvar:
            facts["envvar"] = each.envvar
        found |= {f"{path} {name}": facts for name in names}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            found |= cli_interface(command.get_command(context, name), f"{path} {name}")
    return {path: {"required": required}} | found


def config_interface(file):
    """Describes each key by the value read from the file and by its default."""
    full = config.load(file, {})
    head = f"version: 1\ncluster_id: bare\ndata_dir: data\nnodes: [{BARE_NODE}]"
    bare = config.parse(head, path=file, env={})
    found = {
        "cluster_id": {"value": full.cluster_id},
        "data_dir": {"value": str(full.data_dir.relative_to(file.parent))},
    }
    for node in reversed(full.nodes):  # The first node that sets a key gives its value.
        for key, value in node.model_dump(by_alias=True, exclude_none=True).items():
            found[f"nodes.{key}"] = {"value": value}
    if getattr(full, "auth", None):
        found["auth.admins"] = {"value": list(full.auth.admins)}
    for issuer in getattr(full, "issuers", ()):
        for key, value in issuer.model_dump(mode="json", by_alias=True).items():
            found[f"issuers.{key}"] = {"value": value}
    for section in filter(lambda name: hasattr(full, name), SECTIONS):
        values, defaults = (
            getattr(each, section).model_dump(mode="json", by_alias=True) for each in (full, bare)
        )
        found |= {
            f"{section}.{key}": {"value": values[key], "default": defaults[key]} for key in values
        }
    return found


def http_interface():
    """Describes each route by its query parameters. The protos describe the bodies."""
    return {
        f"{verb.upper()} {path}": {
            "choices": [each["name"] for each in route.get("parameters", ())]
        }
        for path, routes in openapi.document()["paths"].items()
        for verb, route in routes.items()
    }


def breaks(old, new):
    """Lists what a user of the old interface can no longer rely on. Additions are allowed."""
    return [f"{name} is gone" for name in old if name not in new] + [
        f"{name}: {fact} was {before}, is {new[name].get(fact)}"
        for name in old
        if name in new
        for fact, before in old[name].items()
        if fact not in new[name] or not _compatible(fact, before, new[name][fact])
    ]


def _compatible(fact, old, new):
    if fact == "parameters":
        return _accepts_old_calls(old, new)
    if fact in ("bases", "choices", "labels"):
        return set(old) <= set(new)
    return set(new) <= set(old) if fact == "required" else old == new


def _accepts_old_calls(old, new):
    unmatched = {
        _identity(place, name, kind): (place, kind, default)
        for place, (name, kind, default) in enumerate(new)
    }
    for place, (name, kind, default) in enumerate(old):
        if (match := unmatched.pop(_identity(place, name, kind), None)) is None:
            return False
        new_place, new_kind, new_default = match
        if kind in (*POSITIONAL, "VAR_POSITIONAL") and (new_place, new_kind) != (place, kind):
            return False
        if default not in (None, new_default):
            return False
    return all(default or kind.startswith("VAR_") for _, kind, default in unmatched.values())


def _identity(place, name, kind):
    """What a caller identifies a parameter by."""
    if kind == "POSITIONAL_ONLY":
        return place
    return kind if kind.startswith("VAR_") else name


if __name__ == "__main__":
    json.dump(
        {
            "python": python_interface(public_names()),
            "cli": cli_interface(),
            "http": http_interface(),
            "config": config_interface(Path(sys.argv[1])),
        },
        sys.stdout,
    )
