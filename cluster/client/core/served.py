"""Deduplicate the retained messages that a subscription with initial="valid" receives.

The broker resends all retained messages on each new connection. Each publisher's publications arrive in order, so
two watermarks per publisher identify the new ones: the last retained one received and, if the previous connection
delivered all retained ones, the last live one received on it. Only the PUBLISHERS_KEPT most recent publishers are
tracked, so others can be duplicated.

A retained message may still be in flight. If the connection is then lost, its retransmission reaches the new session as
a live publication. A watermark would also skip earlier ones, so `LiveCopies` lists the last NOTIFICATIONS_KEPT.

A subscription with `$names` receives older publications whenever its context changes, so watermarks do not work for it.
`ServedInContext` instead tracks the last NOTIFICATIONS_KEPT notifications individually.
"""

from collections import OrderedDict, deque

from cluster.wire.sequences import Key, Watermarks

PUBLISHERS_KEPT = 10_000
PAST_PUBLISHERS_KEPT = 100_000
NOTIFICATIONS_KEPT = 10_000


class Served:
    """Tracks the retained messages that one subscription has received."""

    __slots__ = ("_live", "_retained", "complete", "latest")

    def __init__(self) -> None:
        self._retained = Watermarks(PUBLISHERS_KEPT)  # each publisher's last retained message received
        self._live: Watermarks | None = None  # each publisher's last live publication on an earlier connection
        self.latest: deque[tuple[Key, int]] = deque(maxlen=NOTIFICATIONS_KEPT)  # (publisher, sequence)
        self.complete = False
        """Whether all retained messages have arrived on the current connection."""

    def take(self, publisher: Key, sequence: int) -> bool:
        """Record a retained message, and return whether it is new to the subscription."""
        if self._live is not None and sequence <= self._live.upto(publisher):
            return False
        if is_new := self._retained.raise_to(publisher, sequence):
            self.latest.append((publisher, sequence))
        return is_new

    def connecting(self, live: Watermarks) -> None:
        """Prepare for the broker to resend the retained messages after a reconnect.

        `live` holds the last sequence number received from each publisher.
        """
        if self.complete:  # otherwise a live publication may have overtaken a retained one that is still due
            self._live = live
        self.complete = False


class LiveCopies:
    """The retained messages of earlier connections that may still arrive as live publications."""

    def __init__(self, served: dict[int, Served], live: Watermarks) -> None:
        self.by_publisher: dict[Key, dict[int, set[int]]] = {}
        """The numbers of the subscriptions that have each message, by its publisher and sequence."""
        for number, one in served.items():
            for publisher, sequence in one.latest:
                if sequence > live.upto(publisher):
                    self.by_publisher.setdefault(publisher, {}).setdefault(sequence, set()).add(number)
        self._last = {publisher: max(listed) for publisher, listed in self.by_publisher.items()}

    def take(self, publisher: Key, sequence: int) -> set[int]:
        """Record a live publication, and return the subscriptions that have received it as a retained message."""
        numbers = self.by_publisher[publisher].pop(sequence, set())
        if sequence >= self._last[publisher]:
            del self.by_publisher[publisher]
        return numbers


class ServedPast:
    """The position of a subscription with `since` in a session that is not durable.

    After a reconnect, the broker continues at the cursor, and so repeats the notifications that followed it.
    """

    def __init__(self) -> None:
        self.cursor = b""
        self.marks = Watermarks(PAST_PUBLISHERS_KEPT)
        self.is_caught_up = False


class ServedInContext:
    """A duplicate filter for subscriptions that request retained messages and whose filters contain variables."""

    def __init__(self) -> None:
        self.numbers: set[int] = set()
        self._had: OrderedDict[tuple[int, Key, int], None] = OrderedDict()

    def take(self, number: int, publisher: Key, sequence: int) -> bool:
        """Record a retained or live notification, and return False if the subscription has already received it."""
        if number not in self.numbers:
            return True
        key = number, publisher, sequence
        is_new = key not in self._had
        self._had[key] = None
        if len(self._had) > NOTIFICATIONS_KEPT:
            self._had.popitem(last=False)
        return is_new
