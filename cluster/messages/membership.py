"""Messages with which a process joins the cluster, starts serving and leaves. See also `transition.py`."""

from __future__ import annotations

import msgspec

from cluster.messages.base import Message
from cluster.messages.ids import Peer


class Join(Message, frozen=True, array_like=True, tag=20, gc=False):
    """A slice's first message to the coordinator, with the host and port at which other slices can connect to it."""

    incarnation: int
    host: str
    port: int
    client_address: str
    """The address for SDK clients. Empty except for connection points."""
    pid: int
    metrics_address: str = ""
    """The `host:port` of the metrics endpoint, or ""."""
    mqtt_address: str = ""
    """The `host:port` for MQTT clients, or ""."""


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A slice in the view, with its current incarnation and listening address."""

    layer: str
    slot: int
    incarnation: int
    host: str
    port: int

    @property
    def peer(self) -> Peer:
        return Peer(self.layer, self.slot)


class Install(Message, frozen=True, array_like=True, tag=21, gc=False):
    """Coordinator to all slices: serve this view."""

    epoch: int
    members: list[Member]
    owners: bytes
    """uint16 per matcher copy and key group: the slot of the matcher that owns the group."""


class Installed(Message, frozen=True, array_like=True, tag=22, gc=False):
    """Slice to coordinator: all lanes of this epoch are connected, and the slice is serving."""

    epoch: int


class Serve(Message, frozen=True, array_like=True, tag=23, gc=False):
    """Coordinator to connection points: all slices are serving this epoch, so start accepting clients."""

    epoch: int


class Left(Message, frozen=True, array_like=True, tag=60, gc=False):
    """Removed slice to coordinator: all its messages are delivered, so it can be stopped."""


class Gone(Message, frozen=True, array_like=True, tag=61, gc=False):
    """Coordinator to all slices: this process has exited, so close the lane to it."""

    member: Member


class MoveClients(Message, frozen=True, array_like=True, tag=62, gc=False):
    """Coordinator to a departing connection point: refuse new clients, and redirect existing ones to `addresses`."""

    addresses: list[str]
    number: int
    """The request id, echoed in replies. Serve cancels the request, so replies to an older one can arrive late."""


class Emptied(Message, frozen=True, array_like=True, tag=63, gc=False):
    """Connection point to coordinator, after MoveClients: no clients remain."""

    number: int


class ClientsMoved(Message, frozen=True, array_like=True, tag=66, gc=False):
    """Connection point to coordinator: a client has resubscribed elsewhere and awaits its in-flight notifications."""

    number: int


class Drain(Message, frozen=True, array_like=True, tag=30, gc=False):
    """Coordinator to connection points: the cluster is shutting down, so send Bye to all clients."""


MembershipMessage = Join | Install | Installed | Serve | Left | Gone | MoveClients | Emptied | ClientsMoved | Drain
