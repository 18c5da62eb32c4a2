"""Messages that proxy an MQTT client to the connection point that stores its durable session (its home).

MQTT clients cannot be redirected, so the connection point that accepted the client forwards frames in both directions.
Each chunk travels in a Relay and has a sequence number `place`, from 0. If an access point fails and a chunk is lost,
the connection is closed and the client reconnects.
"""

from __future__ import annotations

import msgspec


class ClientSaid(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=19, gc=False):
    """Frames forwarded from a client to the connection point that stores its durable session."""

    client: int
    """The connection's id at the forwarding connection point."""
    place: int
    data: bytes
    ended: bool = False
    """Whether this is the last chunk."""
    address: str = ""
    """With `certificate_name`, as in ClientConnected. Both are set only in the first chunk."""
    certificate_name: str = ""


class ClientTold(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=20, gc=False):
    """Frames to forward to the client of a ClientSaid stream. `ended` closes the connection."""

    client: int
    place: int
    data: bytes
    ended: bool = False


AboutClient = ClientSaid | ClientTold
