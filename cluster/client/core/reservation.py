"""Let other threads number publications that need no acknowledgement, without waiting for the event loop.

The event loop reserves the free part of the publish window. Any thread adds publications to the reservation, and the
event loop closes it before it numbers or sends anything else.

There is no lock, because a signal handler may interrupt its holder and then wait for the event loop, as in `close`.
Instead, a thread claims the next slot with one atomic `dict.setdefault`, so an interrupt cannot leave a gap either.
"""

_CLOSED = (-1, None)


class Reservation[T]:
    """Space for `count` publications of `size` bytes in total, which are numbered from `first_sequence`."""

    def __init__(self, first_sequence: int, count: int, size: int) -> None:
        self._last_before = first_sequence - 1
        self._count = count
        self._slots: dict[int, tuple[int, T | None]] = {0: (size, None)}
        """The bytes that are free after each publication, and the publication. The keys are consecutive."""
        self.is_flush_due = False
        """Whether a thread has already asked the event loop to send these publications."""

    @property
    def last_sequence(self) -> int:
        """The sequence number of the latest publication, also if that precedes the reservation."""
        index = len(self._slots) - 1
        return self._last_before + index - (self._slots[index] is _CLOSED)

    def add(self, publication: T, size: int) -> int:
        """Return the publication's sequence number, or 0 if it does not fit or the reservation is closed."""
        slots = self._slots
        while (index := len(slots)) <= self._count and (free := slots[index - 1][0] - size) >= 0:
            slot = free, publication
            if slots.setdefault(index, slot) is slot:
                return self._last_before + index
        return 0

    def close(self) -> list[T]:
        """Return the publications in order, and accept no more. Call this only once."""
        slots = self._slots
        while slots.setdefault(len(slots), _CLOSED) is not _CLOSED:
            pass  # another thread has claimed that slot
        return [publication for _, publication in slots.values() if publication is not None]
