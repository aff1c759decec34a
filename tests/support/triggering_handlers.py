"""Handlers that trigger from other processes, which must be able to import them."""

import os
import warnings

from tocsin import Client


def _trigger(label):
    with Client() as client:
        client.trigger("receipt", args={"label": label})


def in_process(ctx):
    _trigger("process")
    ctx.save_checkpoint(b"1")
    _trigger("process")
    if ctx.attempt == 1:
        ctx.save_checkpoint(b"")
        raise ConnectionError


def forking(ctx):
    """Each child would count from 1."""
    for _ in range(2):
        with warnings.catch_warnings(action="ignore"):  # The process has a listening thread.
            pid = os.fork()
        if not pid:
            try:
                _trigger("fork")
            finally:
                os._exit(0)
        os.waitpid(pid, 0)
