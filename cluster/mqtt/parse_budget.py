"""Limits how many topic filters an MQTT connection parses before other clients are served.

One packet or persistent session may hold a megabyte of filters, which takes seconds to parse. So the connection sends
EndTurn after each chunk, and waits for the reply before it parses more.
"""

from collections.abc import Iterable

from cluster.mqtt.link import MqttLink
from cluster.wire.frames import EndTurn

CHUNK_CHARACTERS = 3000
TEXT_CHARACTERS = 25
"""The fixed cost of parsing one topic filter, expressed in characters.

It is added to the filter's length. Other clients are served after every CHUNK_CHARACTERS, which take 3 to 6 ms.
"""
USUAL_CHARACTERS = 100
"""The length above which a topic filter is charged to the client's parsing time quota.

The charge is 1 µs per character, even if the filter is refused.
"""


def chunk_size(lengths: Iterable[int]) -> int:
    """Return how many of the waiting topic filters, given their lengths, may be parsed before yielding to others."""
    count = characters = 0
    for length in lengths:
        count += 1
        characters += TEXT_CHARACTERS + length
        if characters >= CHUNK_CHARACTERS:
            break
    return count


class ParseBudget:
    """Counts the topic filter text that a connection has parsed since it last yielded to other clients."""

    __slots__ = ("_characters", "_cost_us", "_link", "_request")

    def __init__(self, link: MqttLink) -> None:
        self._link = link
        self._characters = self._cost_us = 0
        self._request: int | None = None  # the number of the unanswered EndTurn

    @property
    def must_wait(self) -> bool:
        """Whether the connection has yielded to other clients, and must wait before it parses more topic filters."""
        return self._request is not None

    def count(self, lengths: Iterable[int], *, is_free: bool = False) -> None:
        """Count parsed topic filters, and let other clients run if this connection has parsed enough.

        Long filters are also charged to the client's parsing time quota, unless `is_free`.
        """
        for length in lengths:
            self._characters += TEXT_CHARACTERS + length
            if length > USUAL_CHARACTERS and not is_free:
                self._cost_us += length
        if self._characters >= CHUNK_CHARACTERS:
            self._request = self._link.new_request()
            self._link.to_broker.append(EndTurn(self._request, self._cost_us))
            self._characters = self._cost_us = 0

    def done(self, request: int) -> None:
        """Resume parsing if the request that the connection point has answered is the pending EndTurn."""
        if request == self._request:
            self._request = None
