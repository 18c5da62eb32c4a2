"""The event log of a run. A seed produces the same lines, and so the same hash, on any computer."""

import hashlib

TAIL_LINES = 120


class Trace:
    """The event log of one run. Its line numbers, called stamps, are the checker's logical clock."""

    def __init__(self) -> None:
        self.lines: list[str] = []
        self._hash = hashlib.sha256()

    @property
    def stamp(self) -> int:
        """The number of the most recent line."""
        return len(self.lines)

    def note(self, now_ms: int, text: str) -> int:
        """Add a line; return its stamp."""
        line = f"{len(self.lines) + 1:6d} {now_ms:7d} ms  {text}"
        self.lines.append(line)
        self._hash.update(line.encode())
        self._hash.update(b"\n")
        return len(self.lines)

    def digest(self) -> str:
        """Return the hash of all lines so far."""
        return self._hash.hexdigest()

    def tail(self, mentions: str = "") -> str:
        """Return the last TAIL_LINES lines, preceded by any earlier lines that contain `mentions`."""
        cut = max(0, len(self.lines) - TAIL_LINES)
        early = [line for line in self.lines[:cut] if mentions and mentions in line]
        return "\n".join([*early, *self.lines[cut:]])
