"""Loads the imports that must not stay lazy.

Lazy imports let a command or an application start quickly. A node or worker must not import while
it serves: that stalls its event loop, and after an upgrade in place it would load a file of the
newer release. So each resolves them all first.
"""

import codecs
import sys
from collections.abc import Collection
from types import LazyImportType, ModuleType

_OWN_PACKAGES = "tocsin", "tocsin_node"
_REQUIRED = "tocsin", "google", "grpc"  # without a part of these, the installation is broken
# A command has read its options and files by the time that it starts a node or worker.
_COMMANDS = "tocsin.cli.", "tocsin_node.cli."
# Tracing is used only in a program that has loaded OpenTelemetry itself.
_TRACING, _OPENTELEMETRY = "tocsin._tracing.", "opentelemetry.trace"


def load_for_worker() -> None:
    """Includes the public names and the client, which handlers may use."""
    _load_all(skipped=())


def load_for_node() -> None:
    """Leaves out the public names, through which a node would load the client and the worker."""
    sys.set_lazy_imports("normal")  # The server's libraries do not work with every import lazy.
    _load_all(skipped=("tocsin",))


def _load_all(skipped: Collection[str]) -> None:
    """Resolves the lazy imports of Tocsin's loaded modules, and of those that they load."""
    codecs.lookup("idna")  # The first lookup of a host name would load it.
    seen = set(skipped)
    while names := [name for name in list(sys.modules) if name not in seen and _may_run(name)]:
        seen.update(names)
        for name in names:
            _resolve(sys.modules[name])


def _may_run(name: str) -> bool:
    if name.startswith(_TRACING):
        return _OPENTELEMETRY in sys.modules
    is_own = name.partition(".")[0] in _OWN_PACKAGES
    return is_own and not f"{name}.".startswith(_COMMANDS)


def _resolve(module: ModuleType) -> None:
    for name, value in list(vars(module).items()):
        if type(value) is LazyImportType:  # `isinstance` would evaluate Django's lazy settings.
            try:
                getattr(module, name)
            except ModuleNotFoundError as error:
                # The code that needs a missing extra reports that when it is used.
                if (error.name or "").partition(".")[0] in _REQUIRED:
                    raise


def exempt_dependencies() -> None:
    """Keeps PYTHON_LAZY_IMPORTS=all from the client's dependencies that it would break."""
    earlier = sys.get_lazy_imports_filter()

    def may_be_lazy(importer: str | None, imported: str, names: tuple[str, ...] | None) -> bool:
        if importer is not None and _needs_eager_imports(importer):
            return False
        return earlier is None or earlier(importer, imported, names)

    sys.set_lazy_imports_filter(may_be_lazy)


def _needs_eager_imports(module: str) -> bool:
    # Protobuf's generated modules import each other for the side effect of registering a file.
    # httpcore changes its public names through `locals()`, which does not resolve them.
    return module.endswith("_pb2") or module == "httpcore"
