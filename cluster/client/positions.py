"""The acknowledgements of a durable session: which notifications have come, and which the application is done with.

Each notification has a position. From its arrival until it is settled it is *outstanding*:

    lying     in an inbox; a copy that a new connection brings is passed over
    taken     handed out, to be acknowledged by the application; a copy is handed out again, flagged
    refused   the application wants it again. It stays outstanding until it has come again and is settled, or until
              the broker says that it will not come; so no cumulative report covers it

Reports are cumulative up to the first outstanding position, and name single positions above that. A connection that
ends may have lost reports, so the next one begins with all of them. Therefore nothing that the application was done
with comes twice to the same program.

Reports also name the outstanding notifications that the application has seen, once for each time that it got them.
Only these count towards `max_deliver`. A lost report is not repeated, as counting too few is the safe error.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Callable, Iterable
from copy import copy
from typing import Literal

from cluster.errors import KittiwakeError
from cluster.wire.codec import encode_frame
from cluster.wire.frames import Consumed, Settle

State = Literal["lying", "taken", "refused"]


class Positions:
    """The positions of one durable session, over all connections that resume it.

    manual:  only `acknowledge` settles a notification; else taking it does.
    changed: called when the application has acknowledged or refused something, which is to be reported.
    over:    the error for whoever acknowledges after the session or the client has ended; else None.
    """

    def __init__(self, *, manual: bool, changed: Callable[[], None] = lambda: None) -> None:
        self.manual = manual
        self.changed = changed
        self.over: KittiwakeError | None = None
        self._outstanding: OrderedDict[int, State] = OrderedDict()  # ascending
        self._highest = 0  # that has arrived
        self._above: set[int] = set()  # settled, above what was the first outstanding position at the last report
        self._singles: list[int] = []  # of them, not reported on this connection
        self._refused: list[int] = []  # not reported
        self._seen: set[int] = set()  # outstanding, and handed to the application since their last arrival
        self._handed: set[int] = set()  # outstanding, seen, and not reported as seen
        self._reported = 0
        self.lying = 0
        """Notifications in the state of that name."""

    @property
    def outstanding(self) -> int:
        """Notifications that have come and are not settled."""
        return len(self._outstanding)

    def unsettled(self) -> list[int]:
        """Return the positions of the notifications that have come and are not settled."""
        return list(self._outstanding)

    @property
    def upto(self) -> int:
        """The position up to which nothing is outstanding."""
        return next(iter(self._outstanding)) - 1 if self._outstanding else self._highest

    @property
    def at_rest(self) -> bool:
        """Whether nothing lies here unread and nothing is to be reported, until more comes."""
        return not (self.lying or self._singles or self._refused or self._handed or self.upto > self._reported)

    def connecting(self) -> None:
        """Begin a connection: whatever was reported may have been lost."""
        self._reported = 0
        self._tidy()
        self._singles = sorted(self._above)
        self._refused.clear()  # what is outstanding comes again as it is

    def arrived(self, position: int) -> bool:
        """Take note of a notification; return whether it is to be handed out."""
        state = self._outstanding.get(position)
        if state is not None:
            self._set(position, "lying")
            if state != "lying":
                self._seen.discard(position)
            return state != "lying"
        if position <= self._highest:
            if position > self.upto:
                self._singles.append(position)
            else:
                self._reported = 0  # the report was lost, or is on its way
            return False
        self._highest = position
        self._outstanding[position] = "lying"
        self.lying += 1
        return True

    def _set(self, position: int, state: State) -> None:
        self.lying += (state == "lying") - (self._outstanding[position] == "lying")
        self._outstanding[position] = state

    def hand(self, position: int) -> None:
        """Record that the application gets a notification. Getting it from several streams counts once."""
        if position in self._outstanding and position not in self._seen:
            self._seen.add(position)
            self._handed.add(position)

    def took(self, position: int, *, again: bool = False) -> None:
        """Note that the application has taken a notification; settles it, unless acknowledging is manual.

        again: it was thrown away unseen and is to come again on the next connection.
        """
        if self._outstanding.get(position) == "lying":
            if self.manual or again:
                self._set(position, "taken")
            else:
                self._settle(position)

    def pass_over(self, position: int) -> None:
        """Settle a notification that no stream wants."""
        self._settle(position)

    def acknowledge(self, position: int, *, upto: bool) -> None:
        """Settle a notification, or all up to it; does nothing for what is settled already."""
        self._check()
        if upto:
            while self._outstanding:
                first = next(iter(self._outstanding))
                if first > position:
                    break
                self._settle(first)
        else:
            self._settle(position)
        self.changed()

    def refuse(self, position: int) -> None:
        """Have the broker bring a notification again; does nothing if it is settled, or refused already."""
        self._check()
        if self._outstanding.get(position) in ("taken", "lying"):
            self._set(position, "refused")
            self.hand(position)
            self._refused.append(position)
            self.changed()

    def _check(self) -> None:
        if self.over is not None:
            raise copy(self.over)  # one exception raised again and again would collect all the tracebacks

    def gone(self, positions: Iterable[int]) -> None:
        """Forget refused notifications that the broker will not bring again."""
        for position in positions:
            if self._outstanding.get(position) != "lying":
                self._remove(position)

    def _remove(self, position: int) -> State | None:
        self._seen.discard(position)
        self._handed.discard(position)
        return self._outstanding.pop(position, None)

    def _settle(self, position: int) -> None:
        state = self._remove(position)
        if state is None:
            return
        self.lying -= state == "lying"
        if position > self.upto:
            self._above.add(position)
            self._singles.append(position)

    def _tidy(self) -> None:
        upto = self.upto
        if self._above:
            self._above = {one for one in self._above if one > upto}

    def report(self) -> list[bytes]:
        """Return the frames that report what this connection has not reported yet."""
        frames = []
        upto = self.upto
        self._tidy()
        if upto > self._reported:
            self._reported = upto
            frames.append(encode_frame(Consumed(upto)))
        singles = [one for one in self._singles if one > upto]
        self._singles = []
        refused, self._refused = self._refused, []
        handed, self._handed = sorted(self._handed), set()
        if singles or refused or handed:
            frames.append(encode_frame(Settle(_column(singles), _column(refused), _column(handed))))
        return frames

    def check(self) -> None:
        """Assert every invariant; costly, for tests."""
        assert list(self._outstanding) == sorted(self._outstanding)
        assert self.lying == list(self._outstanding.values()).count("lying")
        assert all(one <= self._highest for one in self._above)
        assert self._handed | self._seen <= self._outstanding.keys()
        assert not self._above & self._outstanding.keys()
        assert set(self._singles) - self._above <= set(range(self.upto + 1))


def _column(positions: list[int]) -> bytes:
    return struct.pack(f"<{len(positions)}Q", *positions)
