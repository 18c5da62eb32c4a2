"""Limits how many topic filters an MQTT connection parses before other clients are served.

One packet or kept session may hold a megabyte of filters, which takes seconds to read. So after each portion the
connection says EndTurn, and reads no further text until that is answered.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.mqtt.link import MqttLink
from cluster.wire.frames import EndTurn

CHUNK_CHARACTERS = 3000
TEXT_CHARACTERS = 25
"""A portion is full with PORTION_CHARACTERS, where each text counts as TEXT_CHARACTERS more. It takes 3 to 6 ms."""
USUAL_CHARACTERS = 100
"""A topic filter longer than this costs the budget for filters a microsecond a character, also if it is refused."""


def chunk_size(lengths: Iterable[int]) -> int:
    """Return how many topic filters to parse in one go, given the lengths of those that wait."""
    count = characters = 0
    for length in lengths:
        count += 1
        characters += TEXT_CHARACTERS + length
        if characters >= CHUNK_CHARACTERS:
            break
    return count


class ParseBudget:
    """Counts what one client's connection has read. _request: the EndTurn that is not answered."""

    __slots__ = ("_characters", "_cost_us", "_link", "_request")

    def __init__(self, link: MqttLink) -> None:
        self._link = link
        self._characters = self._cost_us = 0
        self._request: int | None = None

    @property
    def must_wait(self) -> bool:
        """Whether the connection has to wait for the answer to EndTurn before it parses more topic filters."""
        return self._request is not None

    def count(self, lengths: Iterable[int], *, is_free: bool = False) -> None:
        """Count texts that were read, and end the turn if a portion is full. is_free: they take no budget."""
        for length in lengths:
            self._characters += TEXT_CHARACTERS + length
            if length > USUAL_CHARACTERS and not is_free:
                self._cost_us += length
        if self._characters >= CHUNK_CHARACTERS:
            self._request = self._link.new_request()
            self._link.to_broker.append(EndTurn(self._request, self._cost_us))
            self._characters = self._cost_us = 0

    def done(self, request: int) -> None:
        """Allow the next portion if the answered request is the connection's EndTurn."""
        if request == self._request:
            self._request = None
