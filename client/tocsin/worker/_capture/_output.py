"""Keeps an excerpt of the output of an attempt's processes, for the attempt's report.

Callers mask secrets in each chunk before they pass it to `Output.add`.
"""

import json
from collections.abc import Callable
from typing import Any

from tocsin._display import STACK_CHARS_MAX, with_error_last
from tocsin.types import AttemptDetails, ProcessExit

RESULT_BYTES_MAX = 16 * 1024
HEAD_BYTES = RESULT_BYTES_MAX // 2
TAIL_BYTES = RESULT_BYTES_MAX // 2
LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


class Output:
    """Keeps the start and end of the output in bounded memory.

    All of the output is also passed to the `log` callback.
    """

    def __init__(
        self,
        head_bytes: int = HEAD_BYTES,
        tail_bytes: int = TAIL_BYTES,
        *,
        log: Callable[[bytes], object] = lambda data: None,
    ) -> None:
        self._log = log
        self.size = 0
        self._head = bytearray()
        self._tail = bytearray()
        self._head_bytes = head_bytes
        self._tail_bytes = tail_bytes
        self._recent = bytearray()  # a longer tail, in which to find the error above a stack

    def add(self, data: bytes) -> None:
        self._log(data)
        self.size += len(data)
        self._recent += data
        del self._recent[:-STACK_CHARS_MAX]
        room = self._head_bytes - len(self._head)
        if room > 0:
            self._head += data[:room]
            data = data[room:]
        self._tail += data
        if len(self._tail) > self._tail_bytes:
            del self._tail[: -self._tail_bytes]

    def tail(self, limit: int) -> str:
        """Returns the last `limit` bytes as text, with a note if earlier output is left out.

        If that cuts an error from the top of its stack, the error follows the stack.
        """
        kept = bytes(self._tail[-limit:])
        if len(kept) < limit and self.size == len(self._head) + len(self._tail):
            kept = bytes(self._head[-(limit - len(kept)) :]) + kept
        text = kept.decode("utf-8", "replace").strip()
        left_out = self.size - len(kept)
        if not left_out:
            return text
        recent = self._recent.decode("utf-8", "replace")
        return with_error_last(f"[... {left_out} bytes left out ...]\n{text}", recent)

    def details(self, process: ProcessExit | None) -> AttemptDetails:
        """Returns the output excerpt and exit status to report for an unsuccessful attempt."""
        text, left_out = self._text(len(self._head), len(self._tail))
        return AttemptDetails(output=text, output_truncated_bytes=left_out, process=process)

    def result(self, *, exit_code: int, **facts: object) -> dict[str, Any]:
        """Builds a command's result, with the output truncated to fit the result size limit.

        JSON escapes can make text six times larger, so it is cut repeatedly until it fits.
        """
        head, tail = len(self._head), len(self._tail)
        while True:
            text, left_out = self._text(head, tail)
            result = {
                "exit_code": exit_code,
                "output": text,
                "output_truncated_bytes": left_out,
                **facts,
            }
            size = len(json.dumps(result, ensure_ascii=False).encode())
            if size <= RESULT_BYTES_MAX:
                return result
            excess = max(64, (size - RESULT_BYTES_MAX) // 6)
            cut = min(head, excess // 2 + 1)
            head, tail = head - cut, max(0, tail - (excess - cut))

    def _text(self, head: int, tail: int) -> tuple[str, int]:
        kept_head = bytes(self._head[:head])
        kept_tail = bytes(self._tail[len(self._tail) - tail :])
        left_out = self.size - len(kept_head) - len(kept_tail)
        if not left_out:
            return (kept_head + kept_tail).decode("utf-8", "replace"), 0
        first = kept_head.decode("utf-8", "replace")
        last = kept_tail.decode("utf-8", "replace")
        return f"{first}\n[... {left_out} bytes left out ...]\n{last}", left_out
