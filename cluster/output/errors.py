"""Exceptions of the matched output log."""

from cluster.errors import KittiwakeError


class OutputError(KittiwakeError):
    """The matched output log is corrupt or cannot be accessed.

    Args:
        file: The affected file, relative to the log.
        expected: The expected value, if the error is a mismatch.
        found: The actual value, if the error is a mismatch.
    """

    code = "output"

    def __init__(self, reason: str, *, file: str = "", expected: object = None, found: object = None) -> None:
        self.reason = reason
        self.file = file
        self.expected = expected
        self.found = found
        super().__init__(f"{file}: {reason}" if file else reason)


class OffsetsGoneError(OutputError):
    """The requested rows were deleted by retention. `first` is the oldest offset left in that exit point's log."""

    code = "offsets_gone"

    def __init__(self, slot: int, asked: int, first: int) -> None:
        self.slot = slot
        self.asked = asked
        self.first = first
        super().__init__(
            f"slot {slot}: offset {asked} is gone, retention has deleted the offsets before {first}",
            expected=first,
            found=asked,
        )


class FencedError(OutputError):
    """A newer process has taken over this exit point's log, so this writer must stop."""

    code = "fenced"


class ObjectStorageError(OSError):
    """Object storage is unreachable or has refused a request. A failed write may still take effect later."""
