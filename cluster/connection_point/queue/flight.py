"""Flow control towards a client: how many notifications may be sent now.

A notification is in flight from when it is sent until the client reports it consumed. The client's receive window
limits their number, and a byte limit their size. One notification may exceed the byte limit.
"""


class Flight:
    """The notifications in flight to one client. `sent` and `consumed` count from the start of the session."""

    def __init__(self, window: int, limit_bytes: int) -> None:
        self.window = window
        self._limit_bytes = limit_bytes
        self.sent = 0
        self.consumed = 0
        self._batches: list[tuple[int, int]] = []  # (`sent` after the batch, bytes); a deque would cost 760 bytes
        self._bytes = 0
        self._bypassed = 0  # notifications that the client's reports do not count

    @property
    def credit(self) -> int:
        """The number of further notifications that may be sent; 0 while the byte limit is reached."""
        if self._batches and self._bytes >= self._limit_bytes:
            return 0
        return max(self.window - (self.sent - self.consumed), 0)

    @property
    def free_bytes(self) -> int:
        """The bytes left under the in-flight limit; negative if it is exceeded."""
        return self._limit_bytes - self._bytes

    def add(self, count: int, size: int) -> None:
        """Record that `count` notifications with a total of `size` bytes were sent."""
        self.sent += count
        self._batches.append((self.sent, size))
        self._bytes += size

    def widen(self) -> None:
        """Raise the limits by what is in flight, so that a whole window can be sent without another report."""
        self.window += self.sent - self.consumed
        self._limit_bytes += self._bytes

    def bypass(self, count: int) -> None:
        """Count notifications as both sent and consumed, because the client will not acknowledge them.

        No other notification may be in flight.
        """
        self._bypassed += count
        self.sent = self.consumed = self.sent + count

    def consume(self, count: int) -> bool:
        """Record that the client has consumed `count` notifications in total. Return False if that is out of range."""
        count += self._bypassed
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
