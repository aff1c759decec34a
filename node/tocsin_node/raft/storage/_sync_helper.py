"""A helper process that calls fdatasync, so that the node's event loop does not block.

The node runs this file as a script, in Python's isolated mode, with one end of a socket pair as its
standard input. Each message and each answer is one byte:

    D   with two descriptors attached: the file to sync from now on, and its folder to sync once
    S   sync; answered by 0 when everything written before is durable, else by the errno

The helper exits when the node closes its end of the socket or dies. Its last argument is the path
of tocsin/_platform/files.py, the only part of the project that it loads.
"""

import contextlib
import os
import runpy
import signal
import socket
import sys


def main() -> None:
    # Ignore these signals, which may be sent to the whole process group, as Ctrl-C is. The helper
    # must keep syncing until the node closes the socket.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    platform = runpy.run_path(sys.argv[-1])
    link = socket.socket(fileno=0)
    file = folder = -1
    while True:
        message, descriptors, _, _ = socket.recv_fds(link, 1, 2)
        if not message:
            return
        if message == b"D":
            for fd in (file, folder):
                if fd >= 0:
                    os.close(fd)
            file, folder = descriptors
            continue
        try:
            platform["datasync"](file)
            if folder >= 0:
                platform["sync"](folder)
                os.close(folder)
                folder = -1
        except OSError as error:
            link.send(bytes([min(error.errno or 255, 255)]))
        else:
            link.send(b"\0")


if __name__ == "__main__":
    with contextlib.suppress(ConnectionError):
        main()
