"""Writes the descriptors of the importable protos to a file. See save_release_fixtures.py."""

import importlib
import pkgutil
import sys
from pathlib import Path

from google.protobuf.descriptor_pb2 import FileDescriptorSet

from tocsin import v1

found = FileDescriptorSet()
for each in pkgutil.iter_modules(v1.__path__, "tocsin.v1."):
    if each.name.endswith("_pb2"):
        importlib.import_module(each.name).DESCRIPTOR.CopyToProto(found.file.add())
Path(sys.argv[1]).write_bytes(found.SerializeToString(deterministic=True))
