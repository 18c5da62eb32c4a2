"""A client's credit: how many notifications may be written to it now.

What was sent and not yet consumed is in flight. It is limited by the window that the client has asked for, and in
bytes; one notification may go over the limit of bytes.
"""

from __future__ import annotations


class Flight:
    """What is in flight to one client.

    sent, consumed: notifications since the session began, as the client counts them too.
    _batches:      what is in flight: how many were sent up to and with each portion, and its bytes.
    """

    def __init__(self, window: int, limit_bytes: int) -> None:
        self._window = window
        self._limit_bytes = limit_bytes
        self.sent = 0
        self.consumed = 0
        self._batches: list[tuple[int, int]] = []  # an empty deque would take 760 bytes of each connection
        self._bytes = 0

    @property
    def credit(self) -> int:
        """How many more may be in flight; 0 while their bytes are at the limit."""
        if self._batches and self._bytes >= self._limit_bytes:
            return 0
        return max(self._window - (self.sent - self.consumed), 0)

    @property
    def free_bytes(self) -> int:
        """How many more bytes fit within the limit; negative if it is exceeded."""
        return self._limit_bytes - self._bytes

    def add(self, count: int, size: int) -> None:
        """Count notifications as sent. size: their bytes."""
        self.sent += count
        self._batches.append((self.sent, size))
        self._bytes += size

    def consume(self, count: int) -> bool:
        """The client has taken `count` notifications in all. Returns False if that is impossible."""
        if not self.consumed <= count <= self.sent:
            return False
        self.consumed = count
        done = 0
        for upto, size in self._batches:
            if upto > count:
                break
            self._bytes -= size
            done += 1
        del self._batches[:done]
        return True
