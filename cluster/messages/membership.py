"""Messages with which a process joins the cluster, starts serving and leaves. See also `transition.py`."""

from typing import NamedTuple

import msgspec

from cluster.messages.base import Message
from cluster.messages.erasures import ErasureRequest
from cluster.messages.ids import Peer
from cluster.messages.past import StoredSince


class Join(Message, frozen=True, array_like=True, tag=20, gc=False):
    """A broker process's first message to the coordinator, with the host and port at which its peers can connect."""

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
    shared_client_address: str = ""
    """The SDK address that the machine's connection points share, or "". It may equal `client_address`."""
    shared_mqtt_address: str = ""
    """The same for MQTT clients."""

    @property
    def client_addresses(self) -> str:
        """The addresses that the next incarnation listens on again, separated by single spaces."""
        shared = f"{self.shared_client_address} {self.shared_mqtt_address}"
        return f"{self.client_address} {self.mqtt_address} {shared}".rstrip()


class Member(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A broker process in the cluster view, with its incarnation (start number) and listening address."""

    layer: str
    slot: int
    incarnation: int
    host: str
    port: int

    @property
    def peer(self) -> Peer:
        return Peer(self.layer, self.slot)


class Install(Message, frozen=True, array_like=True, tag=21, gc=False):
    """Coordinator to all broker processes: adopt this cluster view (the members, and who owns which subscriptions)."""

    epoch: int
    members: list[Member]
    owners: bytes
    """The slot of the matcher that owns each key group (hash bucket), as uint16, for each replica set in turn."""


class Installed(Message, frozen=True, array_like=True, tag=22, gc=False):
    """Broker process to coordinator: it has adopted cluster view `epoch`, and is connected to its peers."""

    epoch: int


class Serve(Message, frozen=True, array_like=True, tag=23, gc=False):
    """Coordinator to connection points: all processes have adopted cluster view `epoch`, so accept clients."""

    epoch: int
    cluster: str = ""
    """The cluster's id, which clients receive when they log in."""
    stored: StoredSince | None = None
    """Since when every publication has been stored, or None without `output.all`."""
    holds_publishers: bool = False
    """Whether publishers get no credit until AdmitPublishers."""
    lineage: str = ""
    """`StoredState.lineage`, which clients receive too."""
    erasures: tuple[ErasureRequest, ...] = ()
    """The requests that restored rules must apply before they continue (`coordinator/start_erasures.py`)."""


class AdmitPublishers(Message, frozen=True, array_like=True, tag=68, gc=False):
    """Coordinator to connection points: the sinks, conditions and uplink of a starting cluster can receive."""


class Left(Message, frozen=True, array_like=True, tag=60, gc=False):
    """Removed broker process to coordinator: all its messages are delivered, so it can be stopped."""


class Gone(Message, frozen=True, array_like=True, tag=61, gc=False):
    """Coordinator to all broker processes: this process has exited, so close the link to it."""

    member: Member


class FormerPeers(Message, frozen=True, array_like=True, tag=78, gc=False):
    """Broker process to coordinator, after Join: it has had no Gone for these processes, which are not in its view.

    A coordinator may crash after it has deleted a process from its state, and before it has sent Gone.
    """

    members: list[Member]


class MoveClients(Message, frozen=True, array_like=True, tag=62, gc=False):
    """Coordinator to a departing connection point: refuse new clients, and redirect existing ones to `addresses`."""

    addresses: list[str]
    number: int
    """The request id, echoed in replies, so that late replies to a cancelled migration request can be ignored."""
    staying: tuple[int, ...] = ()
    """The slots of the connection points that stay."""
    spares_subscribers: bool = False
    """Whether to reply ClientsStay instead of disconnecting a subscriber that would miss messages."""


class ClientsStay(Message, frozen=True, array_like=True, tag=77, gc=False):
    """Connection point to coordinator: a subscriber would miss messages if the request `number` were completed."""

    number: int


class Emptied(Message, frozen=True, array_like=True, tag=63, gc=False):
    """Connection point to coordinator: all its clients have migrated away, as the request `number` asked."""

    number: int


class ClientsMoved(Message, frozen=True, array_like=True, tag=66, gc=False):
    """Connection point to coordinator: asks for a barrier, which flushes the notifications in flight to the sender."""

    number: int
    """The number of the MoveClients request, or 0 if the sender is not leaving."""
    epoch: int | None = None
    """The latest view that the sender knows. A later view change serves as the barrier."""


class DisconnectClients(Message, frozen=True, array_like=True, tag=30, gc=False):
    """Coordinator to connection points: the cluster is shutting down, so disconnect all clients with a Bye frame."""

    only_this_one: bool = False
    """Whether only the receiver stops, because its clients have not moved in time. They are expected back."""


class ClientsClosed(Message, frozen=True, array_like=True, tag=69, gc=False):
    """The reply to DisconnectClients: all that the next start needs has been passed to the store."""


class Witnesses(Message, frozen=True, array_like=True, tag=67, gc=False):
    """Coordinator to connection points, with a store: the machines to probe when the store does not answer."""

    addresses: list[tuple[str, int]]
    """The IP address and raylet port of each machine on which a replacement could run."""
    unfenced_ms: int = 0
    """For how much longer a replaced connection point may acknowledge publications (`membership/fence.py`)."""


class Evict(Message, frozen=True, array_like=True, tag=121, gc=False):
    """Coordinator to a connection point that it will replace: send clients nothing more, and say so in a heartbeat."""


MembershipMessage = (
    Join
    | Install
    | Installed
    | Serve
    | AdmitPublishers
    | Left
    | Gone
    | FormerPeers
    | MoveClients
    | ClientsStay
    | Emptied
    | ClientsMoved
    | DisconnectClients
    | ClientsClosed
    | Witnesses
    | Evict
)


class Node(NamedTuple):
    """A machine that Ray lists as alive."""

    id: str
    address: str
    port: int
    """The port of the node's raylet, which probes connect to."""
    cpus: float
    free: int
    """The number of further processes that the node's unreserved CPUs allow."""
    is_local: bool = False
    """Whether the coordinator runs on this node."""
    spares: int = 0
    """The number of fully loaded spare processes on the node."""
    answered: bool | None = None
    """Whether the node accepted (True) or refused (False) a probe since the last report. None means no answer."""
    is_head: bool = False
