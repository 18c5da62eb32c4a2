"""The cluster's lifecycle states, and the coordinator's record of each slice."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from cluster.messages import Join, Member, Peer, Report


class State(Enum):
    """The cluster's lifecycle state; `machine.py` describes each value."""

    GATHERING = "gathering"
    INSTALLING = "installing"
    RESUMING = "resuming"
    SERVING = "serving"
    STOPPING = "stopping"


@dataclass(slots=True)
class SliceRecord:
    """The coordinator's record of the process in one slot."""

    incarnation: int
    heard_ms: int
    """When the last message arrived; initially, when the process was requested."""
    join: Join | None = None
    connected: bool = True
    view_sent: bool = False
    installed: bool = False
    asked: int = 0
    """The number of the active MoveClients request, or 0 if the slice's clients need not migrate."""
    moved: bool = False
    """Whether a migrated client is waiting for notifications still in flight to this connection point."""
    emptied: bool = False
    """Whether the last client has left since the MoveClients request."""
    left: bool = False
    """Whether the slice has delivered all its messages and can be stopped."""
    dead: bool = False
    """Whether the slice died while the coordinator was resuming, and still needs a replacement."""
    accepts_clients: bool = False
    users_sent: int = 0
    users_version: int = 0
    """The user list version that the slice has applied; `users_sent` is the latest version sent to it."""
    conditions_sent: int = 0
    conditions_version: int = 0
    counters: dict[str, int] = field(default_factory=dict)
    measured: Report | None = None
    measured_before: Report | None = None

    @property
    def moving(self) -> bool:
        """Whether the slice's clients have been asked to migrate to other connection points."""
        return self.asked > 0

    def member(self, peer: Peer) -> Member:
        """Return the slice's entry for a view."""
        assert self.join is not None, f"{peer} has not joined"
        return Member(peer.layer, peer.slot, self.join.incarnation, self.join.host, self.join.port)
