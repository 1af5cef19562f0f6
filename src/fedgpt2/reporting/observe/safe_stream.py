"""A text stream that ignores write errors, so that a closed pipe or a full disk does not end a run."""

import contextlib
from collections.abc import Iterator
from typing import TextIO


class SafeStream:
    """A text stream that writes to another one and ignores errors, such as a closed pipe or a full disk.

    Text that cannot be written is dropped; the first time, a line on `complaints` says so.
    """

    def __init__(self, stream: TextIO, complaints: TextIO) -> None:
        self._stream = stream
        self._complaints = complaints
        self._complained = False

    @property
    def encoding(self) -> str:
        """Encoding of the stream."""
        return self._stream.encoding

    def isatty(self) -> bool:
        """Whether the stream is a terminal."""
        return self._stream.isatty()

    def say(self, line: str) -> None:
        """Write a line in a single `write`, so that the lines of two threads do not mix."""
        self.write(f"{line}\n")
        self.flush()

    def write(self, text: str) -> int:
        """Write `text`; on an error, drop it."""
        with self._ignoring_errors():
            self._stream.write(text)
        return len(text)

    def flush(self) -> None:
        """Flush the stream."""
        with self._ignoring_errors():
            self._stream.flush()

    @contextlib.contextmanager
    def _ignoring_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if not self._complained:
                self._complained = True
                with contextlib.suppress(OSError):
                    reason = error.strerror or error
                    print(f"output lost ({reason}); the program goes on without it", file=self._complaints, flush=True)
