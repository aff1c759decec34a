"""The public type that `read_log` yields."""

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class LogChunk:
    """A piece of a run's log. `bytes(chunk)` is its data, or a line that marks what is missing.

    Attributes:
        offset: Its position in the attempt's output, in bytes.
        data: The output, which may end in the middle of a line or character.
        missing: The length of a gap at this offset. A gap has no data.
        excerpt: No log is available, and `data` is the excerpt from the run's record.
        cut_off: The end of the log never arrived, so more output may have followed.
        problem: For an excerpt, why no log could be looked up. Empty if the nodes found none.
    """

    offset: int
    data: bytes = b""
    missing: int = 0
    excerpt: bool = False
    cut_off: bool = False
    problem: str = field(default="", compare=False)

    def __bytes__(self) -> bytes:
        if self.missing:
            return f"\n[... {self.missing} bytes missing ...]\n".encode()
        return b"\n[... the end of the log is missing ...]\n" if self.cut_off else self.data
