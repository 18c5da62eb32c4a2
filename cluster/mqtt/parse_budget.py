"""Limits how many topic filters an MQTT connection parses before other clients are served.

One packet or persistent session may hold a megabyte of filters, which takes seconds to parse. So the connection sends
EndTurn after each chunk, and waits for the reply before it parses more.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.mqtt.link import MqttLink
from cluster.wire.frames import EndTurn

CHUNK_CHARACTERS = 3000
TEXT_CHARACTERS = 25
"""Other clients run after CHUNK_CHARACTERS are parsed (3 to 6 ms). Each topic filter counts TEXT_CHARACTERS extra."""
USUAL_CHARACTERS = 100
"""Topic filters longer than this cost the client 1 µs of its parsing time quota per character, even if refused."""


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
        self._request: int | None = None

    @property
    def must_wait(self) -> bool:
        """Whether the connection has yielded to other clients, and must wait before it parses more topic filters."""
        return self._request is not None

    def count(self, lengths: Iterable[int], *, is_free: bool = False) -> None:
        """Count parsed topic filters, and yield to other clients when due. Long ones cost quota unless `is_free`."""
        for length in lengths:
            self._characters += TEXT_CHARACTERS + length
            if length > USUAL_CHARACTERS and not is_free:
                self._cost_us += length
        if self._characters >= CHUNK_CHARACTERS:
            self._request = self._link.new_request()
            self._link.to_broker.append(EndTurn(self._request, self._cost_us))
            self._characters = self._cost_us = 0

    def done(self, request: int) -> None:
        """Let parsing continue if `request` is the one with which the connection yielded to other clients."""
        if request == self._request:
            self._request = None
