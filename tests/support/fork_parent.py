"""Imports the node once, and forks a node for each request; see `forking.py`.

It runs with `python -c`, so that its import path is that of `python -m tocsin_node`.
"""

import gc
import importlib
import json
import os
import random
import runpy
import socket
import sys


def preload():
    gc.disable()
    importlib.import_module("tocsin_node.__main__")
    del sys.modules["tocsin_node.__main__"]  # each node runs it as its main module
    assert len(os.listdir("/proc/self/task")) == 1, "importing the node starts a thread"
    # Python reseeds only the `random` module's own generator after a fork.
    generators = [each for each in gc.get_objects() if type(each) is random.Random]
    os.register_at_fork(after_in_child=lambda: [each.seed() for each in generators])
    gc.freeze()
    gc.enable()


def serve(link):
    """Returns a request in a new process. The parent exits when the link closes."""
    link.send(b"ready")
    while True:
        request, streams, _, _ = socket.recv_fds(link, 1 << 20, 3)
        if not request:
            os._exit(0)
        if not (middle := os.fork()):
            if os.fork():
                os._exit(0)  # so that the test process adopts the node
            os.setsid()
            for number, stream in enumerate(streams):
                os.dup2(stream, number)
                os.close(stream)
            link.send(b"%d" % os.getpid())
            return json.loads(request)
        os.waitpid(middle, 0)
        for stream in streams:
            os.close(stream)
        link.send(b"0")


def main():
    preload()
    with socket.socket(fileno=int(sys.argv[1])) as link:
        sys.argv[1:], variables = serve(link)
    os.environ.update(variables)
    runpy.run_module("tocsin_node", run_name="__main__", alter_sys=True)
