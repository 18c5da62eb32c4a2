"""Messages that proxy a client to the connection point that stores its durable session (its home).

MQTT clients, and SDK clients on shared ports, cannot be redirected. The connection point that accepted such a client
forwards its frames in both directions.
"""

import msgspec

from cluster.messages.users import ClientCertificate


class FromClient(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=19, gc=False):
    """Frames forwarded from a client to the connection point that stores its durable session."""

    client: int
    """The connection's id at the forwarding connection point."""
    data: bytes
    """A msgpack list of frames. An SDK client's frames are still encoded."""
    ended: bool = False  # whether the client's connection has closed
    identity: tuple[str, str, str, ClientCertificate | None] | None = None
    """The client's address, certificate name, listener and certificate. Only a connection's first message has them."""
    is_sdk: bool = False  # false for an MQTT client
    is_full: bool | None = None
    """If not None, the message has no frames, and reports whether the write buffer of the client's socket is full."""
    is_barrier: bool = False
    """Whether this only answers a ToClient barrier."""
    login_us: int = 0  # the login's time, in the first message
    is_busy: bool = False  # the forwarder's `Tick.is_busy`
    will: bytes = b""  # the encoded `LoginWill`, in an MQTT client's first message
    is_unread: bool = False
    """Whether this only reports that the forwarder holds the client's bytes back, so that its silence means nothing."""


class ToClient(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=20, gc=False):
    """Frames for a client that another connection point proxies, to be passed on. `ended` closes the connection."""

    client: int  # as in FromClient
    data: bytes
    """For an MQTT client, a msgpack list of frames. For an SDK client, the bytes to write. May be empty."""
    ended: bool = False
    taken: int = 0
    """Acknowledges this many more bytes of an SDK client's `FromClient.data`."""
    is_barrier: bool = False
    """Whether this only asks for a FromClient barrier, behind all that the client's socket has received so far."""
    is_awaited: bool = False
    """Whether this only answers `is_unread`: the client must be read, because its acknowledgements are needed."""


AboutClient = FromClient | ToClient
