"""Answers the PINGREQ that an MQTT client has probably sent behind the bytes that the broker holds back.

Without a reply, the client would reconnect, and send them all again. The broker cannot see that PINGREQ, so it goes by
the time. Most clients ignore a PINGRESP that they have not asked for. With MQTT 5, they get one every half keep-alive.

Paho's Java client for MQTT 3 disconnects instead. So with MQTT 3, the first PINGRESP waits until nothing has been read
for one and a half keep-alives: a client that cannot send has pinged after one, and gives up after two. A further one
follows every keep-alive, and the PINGREQs that were answered in advance get no second reply.
"""

from typing import Final

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import PingrespPacket

PINGRESP: Final = encode(PingrespPacket(), 4)


class UnreadPings:
    """The state of one client with a keep-alive, from when it is held back until `is_over`."""

    __slots__ = "_answered", "_due_ms", "_held_back_ms", "_is_strict", "_keep_alive_ms"

    def __init__(self, keep_alive_s: int, version: int, now_ms: int) -> None:
        self._keep_alive_ms = 1000 * keep_alive_s
        self._is_strict = version < 5
        self._held_back_ms = now_ms  # when the client was last found to be held back
        self._due_ms = now_ms + self._first_wait_ms
        self._answered = 0  # the PINGREQs of a strict client that have their reply, but have not been read

    @property
    def _first_wait_ms(self) -> int:
        return self._keep_alive_ms * (3 if self._is_strict else 1) // 2

    def held_back(self, now_ms: int) -> bool:
        """Record that the client is still held back, and return whether to send a PINGRESP now."""
        self._held_back_ms = now_ms
        if now_ms < self._due_ms:
            return False
        self._due_ms = now_ms + self._keep_alive_ms // (1 if self._is_strict else 2)
        self._answered += self._is_strict
        return True

    def was_read(self, replies: list[bytes], now_ms: int) -> None:
        """Record that bytes of the client were handled, and delete the repeated PINGRESPs from its unsent packets."""
        if self._is_strict:
            self._due_ms = now_ms + self._first_wait_ms
        while self._answered and PINGRESP in replies:
            replies.remove(PINGRESP)
            self._answered -= 1

    def is_over(self, now_ms: int) -> bool:
        """Return whether a client that is being read has no PINGREQ left from the time when it was held back."""
        return not self._answered or now_ms - self._held_back_ms > self._keep_alive_ms // 2
