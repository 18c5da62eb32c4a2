"""Asks every connection point to delete a device's rule state, and collects their replies.

A request is repeated until all connection points have confirmed it, which is safe because deleting state twice has no
further effect. If a session is migrating, its state can move from a connection point that has not replied to one that
has. The connection points report this as `is_complete=False`, and then all of them are asked again. Requests are not
persisted: after a coordinator restart, a client's connection point sends its request again.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from cluster.messages import Peer, Send
from cluster.messages.conditions import Device, DeviceRetired, RetireDevice
from cluster.messages.erasures import ErasureRequest

ASK_AGAIN_MS = 500
RETIRED_KEPT = 1000
RESULTS_KEPT = 64
"""How many finished requests are kept for operators, who poll for the result."""


@dataclass(slots=True)
class Retirement:
    request: RetireDevice
    done: Callable[[int], None] | None
    """Called with the number of rules that had state for the device."""
    confirmed: set[Peer] = field(default_factory=set)
    rules: int = 0  # how many rules have had state for the device so far
    divided: set[str] = field(default_factory=set)
    """The divided conditions that `rules` includes."""
    asked_ms: int | None = None


class Retirements:
    def __init__(self) -> None:
        self._pending: dict[int, Retirement] = {}
        self._results: dict[int, int] = {}
        self._last_number = 0

    def start(self, device: Device, condition: str, now_ms: int, done: Callable[[int], None] | None = None) -> int:
        """Begin to retire a device in one condition, or in all rules if `condition` is "". Return the request's id."""
        number = self._new_number(now_ms)
        self._pending[number] = Retirement(RetireDevice(number, device, condition), done)
        return number

    def start_erasure(self, erasure: ErasureRequest, now_ms: int, done: Callable[[int], None] | None = None) -> int:
        """Begin to delete the rule state and the retained messages of erased devices. Return the request's id."""
        number = self._new_number(now_ms)
        self._pending[number] = Retirement(RetireDevice(number, {}, "", erasure), done)
        return number

    def _new_number(self, now_ms: int) -> int:
        # Ids follow the clock, so that a reply to an earlier coordinator does not match a new request.
        self._last_number = max(self._last_number + 1, 1000 * now_ms)
        return self._last_number

    @property
    def is_busy(self) -> bool:
        return bool(self._pending)

    def knows(self, number: int) -> bool:
        return number in self._pending or number in self._results

    def result(self, number: int) -> int | None:
        """Return the number of rules that had state for the device, or None while the request is in progress."""
        return self._results.get(number)

    def replied(self, peer: Peer, reply: DeviceRetired) -> None:
        retirement = self._pending.get(reply.number)
        if retirement is None:
            return
        retirement.rules += reply.rules + len(set(reply.divided) - retirement.divided)
        retirement.divided.update(reply.divided)
        if reply.is_complete:
            retirement.confirmed.add(peer)
        else:
            retirement.confirmed.clear()

    def advance(self, connection_points: list[Peer], now_ms: int) -> list[Send]:
        """Complete the requests that are fully confirmed, and return the messages to send for those still pending."""
        out: list[Send] = []
        for number, retirement in list(self._pending.items()):
            missing = [peer for peer in connection_points if peer not in retirement.confirmed]
            if not missing:
                del self._pending[number]
                self._results[number] = retirement.rules
                if len(self._results) > RESULTS_KEPT:
                    del self._results[next(iter(self._results))]
                if retirement.done is not None:
                    retirement.done(retirement.rules)
            elif retirement.asked_ms is None or now_ms - retirement.asked_ms >= ASK_AGAIN_MS:
                retirement.asked_ms = now_ms
                out += [Send(peer, retirement.request) for peer in missing]
        return out
