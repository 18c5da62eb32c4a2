"""What the coordinator knows of each slice's process, and the states of the cluster."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from cluster.messages import Join, Member, Peer, Report


class State(Enum):
    """What the cluster is doing; `machine.py` explains each."""

    GATHERING = "gathering"
    INSTALLING = "installing"
    RESUMING = "resuming"
    SERVING = "serving"
    STOPPING = "stopping"


@dataclass(slots=True)
class SliceRecord:
    """What the coordinator knows of the process that plays a slot.

    incarnation:  its number.
    heard_ms:     when its last message came; before the first, when it was asked to start.
    join:         what it said of itself when it joined, None before.
    connected:    whether the lane to it is up.
    told:         a newcomer was sent the view.
    installed:    it has its lanes, and serves the view.
    asked:        of a connection point: the number of the MoveClients that holds, 0 if its clients need not move.
    moved:        since then a client has moved, and waits for the notifications that are still on their way here.
    emptied:      since then the last client has gone.
    left:         it owes nobody anything, and can be stopped.
    dead:         it died while the coordinator was still resuming, and is to be replaced after that.
    lets_in:      of a connection point: it was told to let clients in, by this coordinator or an earlier one.
    users_sent:   the version of the users that it was sent last, 0 for none; users_version: the one that holds there.
    conditions_sent, conditions_version: the same for the list of conditions.
    counters:     those of its last Heartbeat.
    measured, measured_before: its last Report, and the one before.
    """

    incarnation: int
    heard_ms: int
    join: Join | None = None
    connected: bool = True
    told: bool = False
    installed: bool = False
    asked: int = 0
    moved: bool = False
    emptied: bool = False
    left: bool = False
    dead: bool = False
    lets_in: bool = False
    users_sent: int = 0
    users_version: int = 0
    conditions_sent: int = 0
    conditions_version: int = 0
    counters: dict[str, int] = field(default_factory=dict)
    measured: Report | None = None
    measured_before: Report | None = None

    @property
    def moving(self) -> bool:
        """Whether its clients have been asked to move to other connection points."""
        return self.asked > 0

    def member(self, peer: Peer) -> Member:
        """Return the role as a view names it."""
        assert self.join is not None, f"{peer} has not joined"
        return Member(peer.layer, peer.slot, self.join.incarnation, self.join.host, self.join.port)
