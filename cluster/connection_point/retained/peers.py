"""The connection points that exchange requests about retained messages."""

from collections.abc import Callable

from cluster.messages import AboutRetained
from cluster.messages.ids import first_number

type SendTo = Callable[[int, AboutRetained], None]


class RetainedPeers:
    """Numbers the requests about retained messages, and sends them unless a recovery is in progress."""

    def __init__(self, slot: int, incarnation: int, send: SendTo) -> None:
        self.slot = slot
        self.slots: tuple[int, ...] = ()
        """The connection points to query, including this one, in ascending order."""
        self.is_silent = False
        """True during a recovery, when nothing is sent."""
        self.last_number = first_number(incarnation)
        self._send = send

    @property
    def others(self) -> list[int]:
        return [slot for slot in self.slots if slot != self.slot]

    def new_number(self) -> int:
        self.last_number += 1
        return self.last_number

    def send_all(self, slots: list[int], content: AboutRetained) -> None:
        for slot in () if self.is_silent else slots:
            self._send(slot, content)
