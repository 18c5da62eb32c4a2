"""Messages that proxy an MQTT client to the connection point that stores its durable session (its home).

MQTT clients cannot be redirected, so the connection point that accepted the client forwards frames in both directions.
"""

from __future__ import annotations

import msgspec


class FromClient(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=19, gc=False):
    """Frames forwarded from a client to the connection point that stores its durable session."""

    client: int
    """The connection's id at the forwarding connection point."""
    data: bytes
    ended: bool = False
    identity: tuple[str, str, str] | None = None
    """The client's address, certificate name and listener. Only a forwarded connection's first message has them."""


class ToClient(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=20, gc=False):
    """Frames for a client that another connection point proxies, to be passed on. `ended` closes the connection."""

    client: int
    data: bytes
    ended: bool = False


AboutClient = FromClient | ToClient
