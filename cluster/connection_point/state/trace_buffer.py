"""The bounded buffer of one client's trace. See `traces.py`."""

from typing import Any

import msgspec

from cluster.connection_point.state.clock import Clock
from cluster.users.names import client_name
from cluster.wire.content import take_content
from cluster.wire.split import READINGS

ENTRIES_MAX = 500
"""Maximum number of entries between two polls. Further entries are only counted."""
DETAIL_MAX = 500
"""Maximum length of an entry's text in characters."""
DECODED_BYTES_MAX = 1 << 16
"""Only the size of a larger publication is recorded."""


class Trace:
    """The entries that one `kittiwake trace` has not collected yet."""

    def __init__(self, client_id: str, clock: Clock) -> None:
        self.client_id = client_id
        self._clock = clock
        self.polled_ms = clock.now_ms
        self.entries: list[dict[str, Any]] = []
        self.omitted = 0

    def follows(self, client_id: str) -> bool:
        """Return whether this is the traced client id, with or without its user prefix."""
        return self.client_id in (client_id, client_name(client_id))

    def add(self, client_id: str, event: str, detail: str, publication: bytes | None = None) -> None:
        """Record an entry. `publication` is decoded and appended to the text, if there is space for the entry."""
        if len(self.entries) >= ENTRIES_MAX:
            self.omitted += 1
            return
        text = detail if publication is None else f"{detail}: {_shown(publication)}"
        text = text if len(text) <= DETAIL_MAX else f"{text[:DETAIL_MAX]}..."
        self.entries.append({"time_us": self._clock.time_us, "client_id": client_id, "event": event, "detail": text})


def _shown(publication: bytes) -> str:
    """Return a publication's attributes as JSON, followed by the raw payload of an MQTT message."""
    if len(publication) > DECODED_BYTES_MAX:
        return f"{len(publication)} bytes"
    try:
        attributes = msgspec.msgpack.decode(publication, type=dict[str, bool | int | float | str | None])
    except ValueError, msgspec.DecodeError:
        return f"{len(publication)} malformed bytes"
    content = take_content(attributes)
    attributes.pop(READINGS, None)
    raw = "" if content is None else f" QoS {content.qos} payload {content.payload[:DETAIL_MAX]!r}"
    return msgspec.json.encode(attributes).decode() + raw
