"""Adds the marks from which an uplink learns the key and the lifetime of a retained message (`wire/retention.py`).

A live copy is marked when it is accepted, because the publisher's connection point does not know who will receive it.
The store keeps the publication as it was sent, so a search result is marked only when it is given to an uplink.
"""

from msgspec.structs import replace

from cluster.config import Config
from cluster.messages import RetainedPublication
from cluster.users.names import service_of
from cluster.wire.frames import UNTIL_UNPUBLISHED
from cluster.wire.retention import marked


class UplinkMarks:
    """Applies the setting `valid.forwarded`."""

    def __init__(self, config: Config) -> None:
        self._forwarded = config.valid.forwarded
        self._limits = config.client_limits

    def apply_to(self, publisher: str) -> bool:
        """Return whether a client's retained messages are marked."""
        if self._forwarded is None:  # the results of conditions and the state of services cross no link
            return service_of(publisher) not in ("condition", "cluster")
        return self._forwarded

    def marked(self, publication: bytes, valid_for_ms: int, key: str) -> bytes:
        limits = self._limits
        return marked(
            publication, valid_for_ms, key, attributes_max=limits.attributes, string_bytes=limits.string_bytes
        )

    def for_subscriber(self, results: list[RetainedPublication], *, is_forwarder: bool) -> list[RetainedPublication]:
        """Return the search results with marks for an uplink or link. With `true`, every subscriber gets marks."""
        if not (is_forwarder or self._forwarded):
            return results
        return [self._marked_result(one) if self.apply_to(one.publisher) else one for one in results]

    def _marked_result(self, one: RetainedPublication) -> RetainedPublication:
        valid_for_ms = UNTIL_UNPUBLISHED if one.until_us is None else (one.until_us - one.time_us) // 1000
        return replace(one, payload=self.marked(one.payload, valid_for_ms, one.key))
