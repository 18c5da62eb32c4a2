"""Remembers which valid publications a subscription with initial="valid" has been given, so that none comes twice.

On each new connection the broker sends everything that is valid then, as the client may have missed something. Each
publisher's publications come in order on every connection. So two numbers for each publisher tell what is new: the last
one that was given as valid, and, if everything valid had been given before the last connection ended, the last one that
came live on it.

Bounded: remembers the PUBLISHERS_KEPT publishers heard last; what comes from others may be given again.

A subscription with `$names` is given older publications whenever the context changes, so their order tells nothing.
For these, the last NOTIFICATIONS_KEPT notifications are remembered one by one (`ServedInContext`).
"""

from __future__ import annotations

from collections import OrderedDict

from cluster.wire.sequences import Key, Watermarks

PUBLISHERS_KEPT = 10_000
NOTIFICATIONS_KEPT = 10_000


class Served:
    """What one subscription was given. complete: all that is valid has come on the present connection."""

    __slots__ = ("_given", "_live", "_whole", "complete")

    def __init__(self) -> None:
        self._given = Watermarks(PUBLISHERS_KEPT)
        self._live: Watermarks | None = None
        self._whole = False
        self.complete = False

    def take(self, publisher: Key, sequence: int) -> bool:
        """Note a valid publication; return whether it is new."""
        if self._live is not None and sequence <= self._live.upto(publisher):
            return False
        return self._given.raise_to(publisher, sequence)

    def connecting(self, live: Watermarks) -> None:
        """Begin another connection. live: the last sequence of each publisher that came on the one before."""
        self._whole = self.complete
        self.complete = False
        self.came(live)

    def came(self, live: Watermarks) -> None:
        """Note how far the last connection got with live publications; `live` is a copy for this object."""
        if self._whole:
            self._live = live


class ServedInContext:
    """What a client's subscriptions with `$names` and initial="valid" have had. numbers: these subscriptions."""

    def __init__(self) -> None:
        self.numbers: set[int] = set()
        self._had: OrderedDict[tuple[int, Key, int], None] = OrderedDict()

    def take(self, number: int, publisher: Key, sequence: int) -> bool:
        """Note a notification for any subscription, valid or live; return False if it is known to have had it."""
        if number not in self.numbers:
            return True
        key = number, publisher, sequence
        is_new = key not in self._had
        self._had[key] = None
        if len(self._had) > NOTIFICATIONS_KEPT:
            self._had.popitem(last=False)
        return is_new
