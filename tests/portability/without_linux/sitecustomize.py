"""Removes the calls that macOS lacks from every Python process that has this folder on its path."""

import ctypes
import os
import resource
import select
import signal
import socket
import sys
import time

LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise pidfd_open waitid pipe2 eventfd memfd_create "
    "sched_getaffinity setresuid setresgid splice O_DIRECT O_PATH O_TMPFILE",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll",
    signal: "pidfd_send_signal sigtimedwait sigwaitinfo",
    socket: "SOCK_SEQPACKET SOCK_CLOEXEC SO_PEERCRED MSG_CMSG_CLOEXEC MSG_MORE TCP_CORK "
    "TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT",
    time: "CLOCK_BOOTTIME",
}
for module, names in LINUX_ONLY.items():
    for name in names.split():
        vars(module).pop(name, None)
os.process_cpu_count = os.cpu_count  # as `os` defines it without sched_getaffinity
sys.modules.pop("selectors", None)  # it chose epoll when socket imported it


def in_proc(path):
    return str(path).startswith("/proc")


def audit(event, arguments):
    if event in ("open", "os.listdir", "os.scandir") and in_proc(arguments[0]):
        raise FileNotFoundError(arguments[0])
    if event == "ctypes.dlsym" and arguments[1] == "prctl":
        raise AttributeError("prctl")
    if event == "subprocess.Popen" and arguments[0] == sys.executable:
        # Helper processes start with flags that would skip this file.
        arguments[1][:] = [word for word in arguments[1] if word not in ("-I", "-S", "-SP")]


access = os.access
os.access = lambda path, *args, **kwargs: not in_proc(path) and access(path, *args, **kwargs)
sys.addaudithook(audit)
assert not hasattr(ctypes.CDLL(None), "prctl")
