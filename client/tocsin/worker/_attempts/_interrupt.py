"""Raises an exception in the thread of a handler that must stop but does not check for that.

The exception is raised between two bytecode instructions, so a blocking system call or C function
returns first. It is raised at most once, and never after `close`.
"""

import ctypes
import threading

from tocsin.context import Control
from tocsin.errors import ControlFlow

raise_in = ctypes.pythonapi.PyThreadState_SetAsyncExc
raise_in.argtypes = (ctypes.c_ulong, ctypes.py_object)
_NO_EXCEPTION: ctypes.py_object[object] = ctypes.py_object()  # NULL, which clears a pending one


class Interrupt:
    """Raises an exception in the creating thread if the attempt must stop before `close`."""

    def __init__(self, control: Control) -> None:
        self._control = control
        self._thread = threading.get_ident()
        self._lock = threading.Lock()
        self._open = True
        self._forget = control.on_stop(self._raise)

    def _raise(self, cause: ControlFlow) -> None:
        with self._lock:
            if self._open and threading.get_ident() != self._thread:
                self._open = False
                self._control.notice()
                raise_in(self._thread, type(cause))

    def close(self) -> None:
        """Prevents further interrupts, and discards one that is pending but not raised yet."""
        with self._lock:
            was_raised, self._open = not self._open, False
        if was_raised:
            raise_in(self._thread, _NO_EXCEPTION)
        self._forget()
